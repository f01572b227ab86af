"""docker/kubernetes.yml and docker/counter, with the image leeky-raft."""

import os
import re
import shutil

import kubernetes_validate
import pytest
from common import REPOSITORY, attempt, run, until
from pods import ALL, MANIFEST, SET, Pods, find, name_of


@pytest.mark.parametrize("version", ["1.25", "1.34"])
def test_the_manifest_fits_the_schema(version):
    for resource in MANIFEST:
        kubernetes_validate.validate(resource, version, strict=True)


def test_kubernetes_would_do_what_the_play_with_docker_does():
    """Docker starts a container without waiting for another, and its names do not depend on readiness."""
    assert SET["spec"]["podManagementPolicy"] == "Parallel"
    service = find("Service", SET["spec"]["serviceName"])["spec"]
    assert service["clusterIP"] == "None" and service["publishNotReadyAddresses"]
    selectors = [it["spec"]["selector"] for it in MANIFEST if it["kind"] == "Service"]
    selectors += [it["spec"]["selector"]["matchLabels"] for it in (SET, find("PodDisruptionBudget"))]
    selectors += [find("NetworkPolicy")["spec"]["podSelector"]["matchLabels"]]
    assert all(it == SET["spec"]["template"]["metadata"]["labels"] for it in selectors)


@pytest.fixture
def pods():
    pods = Pods()
    yield pods
    print(pods.logs())  # pytest shows this if the test has failed
    pods.remove()


def await_votes(pods):
    pods.await_ready(*ALL)
    for pod in ALL:
        pods.client(pod, "health", "--votes")


def test_the_life_of_the_pods(pods):
    """One story, because each new cluster would cost seconds."""
    pods.start(*ALL)
    await_votes(pods)
    pods.client(0, "PUT", "pizza", "cheddar")
    pods.client(0, "snapshot", "save", "state.snapshot")  # needs a writable working directory
    first = pods.status(0)
    ids = {node["node_id"] for node in first["nodes"]}

    # A rolling update, faster than Kubernetes would do it: only the readiness probe holds it back.
    for pod in reversed(ALL):
        pods.delete(pod)
        pods.client((pod + 1) % len(ALL), "PUT", "without", name_of(pod))
        pods.start(pod)
        pods.await_ready(pod)
    await_votes(pods)

    # Without a majority, the last pod gets no clients, and is not restarted. The others find it from new addresses.
    pods.kill(0, 1)
    until("a pod that is not ready", lambda: not pods.passes(2, "readinessProbe"))
    assert pods.passes(2, "livenessProbe")
    pods.start(0, 1)
    await_votes(pods)
    assert {node["node_id"] for node in pods.status(0)["nodes"]} == ids

    # A power cut, which the founder's volume does not survive. It comes back first, and must found nothing.
    pods.kill(*ALL)
    pods.lose_volume(0)
    pods.start(0)
    until("a founder that waits", lambda: "waiting for a second empty node" in str(pods.status(0)))
    assert pods.passes(0, "livenessProbe") and not pods.passes(0, "readinessProbe")
    # The others have new addresses, too, so only the name of the service brings them together.
    pods.start(1, 2)
    await_votes(pods)
    assert pods.status(0)["cluster_id"] == first["cluster_id"]
    assert pods.client(0, "GET", "--stale", "pizza") == "cheddar"
    assert pods.client(0, "GET", "without") == name_of(0)


def test_the_example_for_compose_counts_as_its_page_says():
    section = (REPOSITORY / "docker" / "README.md").read_text().split("## Your own state machine")[1].split("\n## ")[0]
    commands = re.findall(r"^    (docker-compose .*?)(?: +# (.*))?$", section, re.MULTILINE)
    assert any(answer for _, answer in commands)
    compose = "docker-compose" if shutil.which("docker-compose") else "docker compose"
    project = {**os.environ, "COMPOSE_PROJECT_NAME": f"leeky-raft-counter-{os.getpid()}", "RAFT_PORT": "0"}
    options = {"cwd": REPOSITORY / "docker" / "counter", "env": project, "input": ""}
    try:
        for command, answer in commands:
            said = run("sh", "-c", command.replace("docker-compose", compose), **options)
            assert not answer or said == answer, command
    finally:
        attempt(*compose.split(), "down", "--volumes", "--timeout=1", **options)
        attempt("docker", "rmi", "leeky-raft-counter")
