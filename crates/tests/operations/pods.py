"""Plays the StatefulSet of docker/kubernetes.yml with Docker. Names, variables, user, volumes and probes come from the
manifest. Nothing restarts a container here, so a test notices if one ends by itself."""

import json
import os
from ipaddress import ip_network

import yaml
from common import REPOSITORY, attempt, get, run, until

MANIFEST = list(yaml.safe_load_all((REPOSITORY / "docker" / "kubernetes.yml").read_text()))


def find(kind, name=None):
    (found,) = [it for it in MANIFEST if it["kind"] == kind and name in (None, it["metadata"]["name"])]
    return found


SET = find("StatefulSet")
POD = SET["spec"]["template"]["spec"]
(CONTAINER,) = POD["containers"]
(CLAIM,) = SET["spec"]["volumeClaimTemplates"]
ALL = range(SET["spec"]["replicas"])
PROBES = ("startupProbe", "livenessProbe", "readinessProbe")


def name_of(pod):
    return f"{SET['metadata']['name']}-{pod}"


def options_of(pod, address):
    """What the manifest says about a pod, for `docker run`."""
    user, limits, service = POD["securityContext"], CONTAINER["securityContext"], SET["spec"]["serviceName"]
    options = [f"--hostname={name_of(pod)}", f"--user={user['runAsUser']}:{user['runAsGroup']}"]
    options += [f"--network-alias={service}", f"--network-alias={name_of(pod)}.{service}"]
    options += [f"--group-add={user['fsGroup']}", f"--stop-timeout={POD['terminationGracePeriodSeconds']}"]
    options += [f"--read-only={limits['readOnlyRootFilesystem']}"]
    options += [f"--security-opt=no-new-privileges={not limits['allowPrivilegeEscalation']}"]
    options += [f"--cap-drop={it}" for it in limits["capabilities"]["drop"]]
    options += [f"--ip={address}", f"--workdir={CONTAINER.get('workingDir', '/')}"]
    fields = {"status.podIP": address}
    for variable in CONTAINER["env"]:
        value = variable["value"] if "value" in variable else fields[variable["valueFrom"]["fieldRef"]["fieldPath"]]
        options.append(f"--env={variable['name']}={value}")
    options += [f"--publish=127.0.0.1::{port}" for port in {CONTAINER[it]["httpGet"]["port"] for it in PROBES}]
    return options


class Pods:
    """The pods, on a network of their own. A pod is named by its number."""

    def __init__(self):
        self.network = f"leeky-raft-pods-{os.getpid()}"
        self.volumes, self.ports = set(), {}
        # Docker chooses a subnet that is free. But it lets us choose addresses only in one that we have named.
        run("docker", "network", "create", self.network)
        subnet = run("docker", "network", "inspect", "--format={{(index .IPAM.Config 0).Subnet}}", self.network)
        run("docker", "network", "rm", self.network)
        run("docker", "network", "create", f"--subnet={subnet}", self.network)
        self.addresses = ip_network(subnet).hosts()
        next(self.addresses)  # the gateway

    def remove(self):
        attempt("docker", "rm", "--force", "--volumes", *map(self.id_of, ALL))
        attempt("docker", "volume", "rm", *self.volumes)
        attempt("docker", "network", "rm", self.network)

    def id_of(self, pod):
        """The name of its container, and of its volume."""
        return f"{self.network}-{pod}"

    def claim(self, pod):
        """The volume of a pod. A new one is like a formatted disk to which Kubernetes has applied `fsGroup`."""
        volume = self.id_of(pod)
        if volume not in self.volumes:
            self.volumes.add(volume)
            prepare = f"mkdir /new/lost+found && chown -R 0:{POD['securityContext']['fsGroup']} /new && chmod 2775 /new"
            options = ["--rm", "--network=none", "--user=0", f"--volume={volume}:/new", "--entrypoint=sh"]
            run("docker", "run", *options, CONTAINER["image"], "-c", prepare)
        return volume

    def start(self, *pods):
        """Starts new containers at the same moment, each at an address that none had before."""
        for pod in pods:
            options = [f"--name={self.id_of(pod)}", f"--network={self.network}"]
            options += options_of(pod, next(self.addresses))
            for mount in CONTAINER["volumeMounts"]:
                is_claim, path = mount["name"] == CLAIM["metadata"]["name"], mount["mountPath"]
                options.append(f"--volume={self.claim(pod)}:{path}:nocopy" if is_claim else f"--tmpfs={path}")
            command = CONTAINER.get("command", [])
            options += [f"--entrypoint={program}" for program in command[:1]]
            arguments = command[1:] + CONTAINER.get("args", [])
            run("docker", "create", "--no-healthcheck", *options, CONTAINER["image"], *arguments)
        run("docker", "start", *map(self.id_of, pods))
        for pod in pods:
            ports = run("docker", "inspect", "--format={{json .NetworkSettings.Ports}}", self.id_of(pod))
            self.ports[pod] = json.loads(ports)
            until(f"the start of pod {pod}", lambda pod=pod: self.passes(pod, "startupProbe"))

    def kill(self, *pods):
        run("docker", "rm", "--force", *map(self.id_of, pods))

    def delete(self, pod):
        """As an update does it: SIGTERM, and the grace period."""
        run("docker", "stop", self.id_of(pod))
        assert run("docker", "wait", self.id_of(pod)) == "0"
        self.kill(pod)

    def lose_volume(self, pod):
        run("docker", "volume", "rm", self.id_of(pod))
        self.volumes.remove(self.id_of(pod))

    def passes(self, pod, probe):
        request, seconds = CONTAINER[probe]["httpGet"], CONTAINER[probe].get("timeoutSeconds", 1)
        port = self.ports[pod][f"{request['port']}/tcp"][0]["HostPort"]
        return get(f"127.0.0.1:{port}", request["path"], seconds) is not None

    def await_ready(self, *pods):
        for pod in pods:
            until(f"pod {pod} to be ready", lambda pod=pod: self.passes(pod, "readinessProbe"))

    def client(self, pod, *words):
        return run("docker", "exec", self.id_of(pod), "raft-client", "--timeout=60s", *words)

    def status(self, pod):
        """What `raft-client status` prints there. Its exit code may say that the cluster is not well."""
        return json.loads(attempt("docker", "exec", self.id_of(pod), "raft-client", "status", "--json").stdout)

    def logs(self):
        return "\n".join(attempt("docker", "logs", "--tail=30", self.id_of(pod)).stderr for pod in ALL)
