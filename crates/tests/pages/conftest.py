"""Clusters of real nodes, and a Chromium that visits their pages. `run` in this folder installs what is needed."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest
from playwright.sync_api import expect, sync_playwright

REPOSITORY = Path(__file__).resolve().parents[3]
PROGRAMS = Path(os.environ.get("BIN_DIR") or REPOSITORY / "target" / "release")

#: For all that a test waits for. The machine may be busy.
DEADLINE_SECONDS = 60

expect.set_options(timeout=DEADLINE_SECONDS * 1000)


class Cluster:
    """Nodes on this machine, run by `scripts/cluster`. Node K has the address `network`.K."""

    def __init__(self, folder, network):
        self.folder, self.network = folder, network
        self.environment = {
            **os.environ,
            "BIN_DIR": str(PROGRAMS),
            "CLUSTER_DIR": str(folder),
            "CLUSTER_NET": network,
            # A browser can keep the processors busy, and these tests must know who leads.
            "LEEKY_ELECT_TIMEOUT_MIN": "2000",
            "LEEKY_ELECT_TIMEOUT_MAX": "4000",
        }

    def run(self, *words):
        """What `scripts/cluster` prints for these words."""
        command = [REPOSITORY / "scripts" / "cluster", *map(str, words)]
        done = subprocess.run(command, env=self.environment, capture_output=True, text=True, timeout=120)
        assert done.returncode == 0, f"scripts/cluster {words}:\n{done.stdout}{done.stderr}"
        return done.stdout


@pytest.fixture
def cluster(tmp_path_factory):
    """A cluster that is not yet up, on addresses that no other run of these tests has."""
    cluster = Cluster(tmp_path_factory.mktemp("nodes") / "c", f"127.83.{os.getpid() % 250}")
    yield cluster
    cluster.run("down")


@pytest.fixture(scope="session")
def browser():
    with sync_playwright() as playwright:
        yield playwright.chromium.launch(executable_path=shutil.which("chromium") or shutil.which("google-chrome"))


@pytest.fixture
def page(browser):
    """A new tab. The test fails if a script throws, or if the page does what its own policy forbids."""
    context, errors = browser.new_context(), []
    context.set_default_timeout(DEADLINE_SECONDS * 1000)
    page = context.new_page()
    page.on("pageerror", lambda error: errors.append(error))
    page.on("console", lambda line: "Content Security Policy" in line.text and errors.append(line.text))
    yield page
    context.close()
    assert not errors
