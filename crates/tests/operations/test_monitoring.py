"""docker/monitoring and docker/MONITORING.md, against clusters of `scripts/cluster` that are well or in trouble."""

import contextlib
import copy
import json
import os
import re
import resource
import shutil
import signal
import socket
from pathlib import Path

import pytest
import yaml
from common import REPOSITORY, attempt, get, run, until
from replay import MONITORING, STEP_SECONDS, Phase, Scrape, expect, expect_alarms, targets

PROGRAMS = Path(os.environ.get("BIN_DIR") or REPOSITORY / "target" / "release")
SCRIPT = REPOSITORY / "scripts" / "cluster"
RULES = [rule for group in yaml.safe_load((MONITORING / "alarms.yml").read_text())["groups"] for rule in group["rules"]]
PANELS = json.loads((MONITORING / "dashboard.json").read_text())["panels"]
QUERIES = [target["expr"] for panel in PANELS for target in panel["targets"]]

MINUTE = 60
#: Longer than the `for` of each rule.
LONG = 35 * MINUTE

#: It takes no snapshots, so its log fills up. It is slow or ends when a command says so.
MOODY_PROGRAM = """#!/bin/sh
while read -r kind text; do
  case $text in slow) sleep 1.5 ;; end) exit 1 ;; esac
  echo ok
done
"""


class Cluster:
    """Three nodes on this machine."""

    def __init__(self, folder):
        self.folder, self.has_files = folder, False
        self.network = os.environ.get("CLUSTER_NET") or f"127.84.{os.getpid() % 250}"
        self.environment = {
            **os.environ,
            "BIN_DIR": str(PROGRAMS),
            "CLUSTER_DIR": str(folder),
            "CLUSTER_NET": self.network,
        }

    def run(self, *words):
        return run(SCRIPT, *words, env=self.environment, cwd=self.folder.parent)

    def attempt(self, *words):
        return attempt(SCRIPT, *words, env=self.environment, cwd=self.folder.parent)

    def up(self, *words, **settings):
        """Starts the nodes, and returns a first phase in which all is well."""
        self.environment.update(settings)
        self.has_files = "defish" in words
        self.environment.update(re.findall(r"(AWS_\w+)=(\S+)", self.run("up", 3, *words)))
        return Phase(5 * MINUTE, self.when_well())

    def up_with_moody_program(self, **settings):
        program = self.folder.parent / "moody"
        program.write_text(MOODY_PROGRAM)
        program.chmod(0o755)
        return self.up("--run", program, **settings)

    def start_on_small_disk(self, node, size):
        if attempt("unshare", "--map-root-user", "--mount", "true").returncode != 0:
            pytest.skip("this user may not make a namespace, and so no small disk")
        # Only the node sees the small disk. It covers the data directory, which the shell still reads as `.`.
        move = f'cd "$0" && mount -t tmpfs -o size={size} tmpfs "$0" && cp -a . "$0" && exec "$1" start {node}'
        data = self.folder / f"node-{node}" / "data"
        run("unshare", "--map-root-user", "--mount", "sh", "-c", move, data, SCRIPT, env=self.environment)

    def store_file(self):
        endpoints = {**self.environment, "RAFT_ENDPOINTS": f"{self.network}.1"}
        run(PROGRAMS / "defish", "put", REPOSITORY / "README.md", "pages/README.md", env=endpoints)

    def scrape(self):
        return Scrape(targets(self.network, self.has_files))

    def when(self, what, is_so):
        """The first scrape of which `is_so` is true."""
        return until(what, lambda: is_so(scrape := self.scrape()) and scrape)

    def when_settled(self, what, is_so, without_leader=0):
        """The same, when no entry is on its way and no election runs: a phase would hold that moment for minutes.
        `without_leader` is the number of nodes that run, and know no leader."""

        def is_settled(it):
            return (
                it.all("leeky_raft_applied_index") == it.all("leeky_raft_commit_index")
                and has_committed_all(it)
                and sum(it.all("leeky_raft_is_leader")) == 1
                and it.all("leeky_raft_has_leader").count(0) == without_leader
            )

        return self.when(what, lambda it: is_so(it) and is_settled(it))

    def when_without_alarm(self, what, is_so):
        """The same, when no node has an alarm. A busy machine can raise that of a slow disk, and only writes end it."""

        def is_calm(it):
            if any(it.all("leeky_raft_alarms")):
                self.attempt("client", "entry", "anything")
                return False
            return is_so(it)

        return self.when_settled(what, is_calm)

    def when_well(self):
        def is_well(it):
            ones = it.all("up") + it.all("leeky_raft_has_leader") + it.all("leeky_raft_state_machine_open")
            zeros = it.all("defish_look") + it.all("defish_copies_short")
            return all(ones) and not any(zeros) and it.all("leeky_raft_voters") == [3, 3, 3]

        return self.when_without_alarm("a cluster that is well", is_well)

    def lead_from(self, node):
        until("a hand-over", lambda: self.attempt("client", "transfer", f"node-{node}").returncode == 0)

    def leader(self):
        return int(self.run("client", "leader").removeprefix("node-"))

    def follower(self):
        return self.leader() % 3 + 1


@pytest.fixture
def cluster(tmp_path_factory):
    cluster = Cluster(tmp_path_factory.mktemp("nodes") / "c")
    yield cluster
    print(cluster.attempt("status").stdout)  # pytest shows this if the test has failed
    cluster.run("down")


def has_committed_all(scrape):
    return max(scrape.all("leeky_raft_commit_index"), default=0) == max(scrape.all("leeky_raft_last_index"), default=0)


def two_have_an_alarm(scrape):
    alarms = scrape.all("leeky_raft_alarms")
    return len(alarms) == 2 and all(alarms) and all(scrape.all("leeky_raft_has_leader"))


# ---- the files themselves ----


def test_prometheus_accepts_the_configuration_and_the_rules():
    run("promtool", "check", "config", "--lint-fatal", MONITORING / "prometheus.yml")


def test_each_alarm_says_what_to_do_and_fires_in_a_test_of_this_file():
    for rule in filter(lambda rule: "alert" in rule, RULES):
        assert rule["annotations"]["summary"] and rule["annotations"]["description"]
        assert rule["labels"]["severity"] in ("warning", "critical")
        assert f'"{rule["alert"]}"' in Path(__file__).read_text()


def test_the_table_has_the_metrics_that_are_served_and_the_queries_use_no_others(cluster):
    scrape = cluster.up("--serve", "defish").scrape
    served = {name for name, _ in scrape} - {"up"}
    histograms = {name.removesuffix("_bucket") for name in served if name.endswith("_bucket")}
    parts = {name + end for name in histograms for end in ("_bucket", "_sum", "_count")}
    metric = r"\b(?:leeky_raft|leeky_member|defish)_\w+"
    first_cells = re.findall(r"^\|([^|]*)\|", (MONITORING.parent / "MONITORING.md").read_text(), re.MULTILINE)
    assert sorted(re.findall(metric, " ".join(first_cells))) == sorted(served - parts | histograms)
    used = set(re.findall(metric, " ".join(QUERIES + [rule["expr"] for rule in RULES])))
    assert used and used <= served

    for address, _ in targets(cluster.network, has_files=True):
        findings = attempt("promtool", "check", "metrics", input=get(address, "/metrics")).stderr.splitlines()
        # promtool reads the older format here. In OpenMetrics, the help of a counter has its name without `_total`.
        assert [line for line in findings if not line.endswith("_total no help text")] == []


# ---- no reason to call anybody ----


def test_a_cluster_at_work_has_no_alarm_and_fills_each_panel(cluster):
    well = cluster.up("--serve", "defish")

    def quick_work():
        """On a busy machine writes may really be slow, and then an alarm is right."""
        before = cluster.scrape()
        cluster.store_file()
        after = cluster.when_well()
        seconds = sum(after.all("leeky_raft_put_seconds_sum")) - sum(before.all("leeky_raft_put_seconds_sum"))
        return 0 < seconds < 0.5 and Phase(LONG, after, earlier=before)

    phases = [well, until("quick writes", quick_work)]
    expect_alarms(phases)
    queries = [query.replace("$cluster", "pizza").replace("$__rate_interval", "1m") for query in QUERIES]
    # The comparison drops values that are not a number.
    expect(phases, {f"group(({query}) >= 0)": ["{}"] for query in queries})


@pytest.mark.parametrize("end", ["stop", "kill"])
def test_a_rolling_restart_with_its_elections_has_no_alarm(cluster, end):
    phases = [cluster.up("--serve", "defish")]
    cluster.store_file()
    for node in (1, 2, 3):
        cluster.lead_from(node)
        cluster.run(end, node)
        phases.append(Phase(2 * STEP_SECONDS, cluster.scrape()))
        phases.append(Phase(90, cluster.when("a leader", lambda it: any(it.all("leeky_raft_is_leader")))))
        cluster.run("start", node)
        phases.append(Phase(STEP_SECONDS, cluster.scrape()))
        phases.append(Phase(STEP_SECONDS, cluster.when_well()))
    expect_alarms([*phases, Phase(LONG, cluster.when_well())])


# ---- trouble ----


def test_a_dead_node_and_then_no_majority(cluster):
    well = cluster.up()
    cluster.run("kill", 3)
    one_dead = Phase(LONG, cluster.when_settled("an alarm", two_have_an_alarm))
    expect_alarms([well, one_dead], "LeekyDaemonDown", "LeekyStatusHasAlarm")

    cluster.run("kill", 2)
    no_leader = cluster.when("no leader", lambda it: it.all("leeky_raft_has_leader") == [0])
    expect_alarms([well, Phase(2 * MINUTE, no_leader)], "LeekyClusterDown")
    # During an election the nodes look the same, but not for long.
    expect_alarms([well, Phase(45, no_leader), well])

    cluster.run("kill", 1)
    expect_alarms([well, Phase(2 * MINUTE, cluster.scrape())], "LeekyClusterDown")
    expect_alarms([well, Phase(2 * MINUTE, Scrape(targets=[]))], "LeekyClusterDown")


def test_nodes_that_were_stopped_and_stay_away(cluster):
    well = cluster.up()
    cluster.run("stop", 3)
    cluster.run("stop", 2)
    alone = cluster.when_without_alarm("one voter", lambda it: it.all("leeky_raft_voters") == [1])
    expect_alarms([well, Phase(LONG, alone)], "LeekyDaemonDown", "LeekyTooFewVoters")


def test_a_node_that_has_lost_its_log(cluster):
    well = cluster.up(LEEKY_DEAD_SERVER_TIMEOUT="3600000")  # otherwise it soon joins as a new node
    cluster.run("kill", 3)
    shutil.rmtree(cluster.folder / "node-3" / "data" / "raft")
    cluster.attempt("start", 3)
    lost = cluster.when_settled(
        "a node without a leader",
        lambda it: all(it.all("up")) and it.all("leeky_raft_has_leader") == [1, 1, 0],
        without_leader=1,
    )
    expect_alarms([well, Phase(LONG, lost)], "LeekyNodeDoesNotServe", "LeekyStatusHasAlarm")


def test_an_entry_at_which_all_state_machines_end(cluster):
    well = cluster.up_with_moody_program()
    cluster.attempt("client", "entry", "end")

    def is_stuck(it):
        pairs = zip(it.all("leeky_raft_applied_index"), it.all("leeky_raft_commit_index"), strict=True)
        return all(applied < committed for applied, committed in pairs) and has_committed_all(it)

    expect_alarms([well, Phase(3 * MINUTE, cluster.when("stuck nodes", is_stuck))], "LeekyClusterDown")


def test_slow_writes(cluster):
    well = cluster.up_with_moody_program()
    cluster.run("client", "--timeout", "60s", "entry", "slow")
    expect_alarms([well, Phase(LONG, cluster.when_well(), earlier=well.scrape)], "LeekyWritesSlow")


def test_a_full_log(cluster):
    well = cluster.up_with_moody_program(
        LEEKY_MAX_LOG_BYTES="2097152", LEEKY_SEGMENT_BYTES="262144", LEEKY_MAX_ENTRY_BYTES="131072"
    )
    until("a refusal", lambda: "MaxLogBytes" in cluster.attempt("client", "entry", "x" * 100_000).stderr)
    full = cluster.when_settled("an alarm", lambda it: all(it.all("leeky_raft_alarms")))
    expect_alarms([well, Phase(LONG, full)], "LeekyNoRoomForWrites", "LeekyStatusHasAlarm")


@pytest.mark.parametrize("size, further_alarms", [("900m", []), ("120m", ["LeekyNoRoomForWrites"])])
def test_a_leader_with_a_small_disk(cluster, size, further_alarms):
    well = cluster.up()
    cluster.run("stop", 3)
    cluster.start_on_small_disk(3, size)
    cluster.when_well()
    cluster.lead_from(3)
    expect_alarms([well, Phase(LONG, cluster.when_well())], "LeekyDiskNearlyFull", *further_alarms)


def test_a_leader_whose_last_follower_is_full(cluster):
    well = cluster.up()
    cluster.run("kill", 3)
    cluster.start_on_small_disk(3, "120m")
    cluster.when_well()
    cluster.lead_from(1)
    process = (cluster.folder / "node-3/pids/raft").read_text().split()[0]
    attempt("dd", "if=/dev/zero", f"of=/proc/{process}/root{cluster.folder}/node-3/data/filler", "bs=1M", "count=120")
    cluster.run("kill", 2)
    until("a write that fails", lambda: cluster.attempt("client", "PUT", "key", "x" * 100_000).returncode)
    stuck = cluster.when("a leader", lambda it: it.all("leeky_raft_is_leader") == [1, 0])
    expect_alarms([well, Phase(150, stuck)], "LeekyWritesNotCommitted")


def test_a_node_that_starts_again_and_again(cluster):
    phases, node = [cluster.up()], cluster.follower()
    for _ in range(4):
        cluster.run("kill", node)
        cluster.run("start", node)
        phases.append(Phase(2 * MINUTE, cluster.when_well()))
    expect_alarms(phases, "LeekyNodeRestartsOften")


def test_a_state_machine_that_starts_again_and_again(cluster):
    phases = [cluster.up()]
    pid_file = cluster.folder / f"node-{cluster.follower()}/pids/state-machine"

    def epochs(scrape):
        return sum(scrape.all("leeky_raft_epochs_total"))

    for _ in range(4):
        os.kill(int(pid_file.read_text().split()[0]), signal.SIGKILL)
        cluster.when("its return", lambda it: epochs(it) > epochs(phases[-1].scrape))
        phases.append(Phase(2 * MINUTE, cluster.when_well()))
    expect_alarms(phases[:-1])
    expect_alarms(phases, "LeekyStateMachineRestartsOften")


def test_one_leader_after_the_other(cluster):
    phases = [cluster.up()]
    for _ in range(12):
        cluster.lead_from(cluster.follower())
        phases.append(Phase(MINUTE, cluster.when_well()))
    expect_alarms(phases, "LeekyLeaderChangesOften")


def test_a_file_store_with_too_many_connections(cluster):
    well = cluster.up("--serve", "defish")
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    with contextlib.ExitStack() as connections:
        for _ in range(min(2100, files_max * 3 // 4)):
            connections.enter_context(socket.create_connection((f"{cluster.network}.1", 6006), timeout=MINUTE))
        cluster.when("a closed connection", lambda it: any(it.all("defish_refused_total")))
    crowded = cluster.when_well()
    expect_alarms([well, Phase(LONG, crowded, earlier=well.scrape)], "LeekyFileStoreOverloaded")
    # It has happened once.
    expect_alarms([well, Phase(LONG, crowded)])


def test_a_file_that_lacks_a_copy(cluster):
    well = cluster.up("--serve", "defish")
    cluster.store_file()
    cluster.run("kill", 3)

    def is_short(it):
        return two_have_an_alarm(it) and all(it.all("defish_look") + it.all("defish_stores_away"))

    short = cluster.when_settled("a copy short", is_short)
    names = "LeekyCopiesShort", "LeekyFileStoreHasAdvice", "LeekyDaemonDown", "LeekyStatusHasAlarm"
    expect_alarms([well, Phase(LONG, short)], *names)
    # A disk that has failed is named for five minutes, and then tried again.
    advice = copy.copy(well.scrape)
    advice.update({series: value for series, value in short.items() if series[0] == "defish_look"})
    expect_alarms([well, Phase(5 * MINUTE - STEP_SECONDS, advice)], "LeekyFileStoreHasAdvice")


def test_a_file_store_that_has_only_one_node_left(cluster):
    well = cluster.up("--serve", "defish")
    cluster.run("stop", 3)
    cluster.run("stop", 2)
    alone = cluster.when_settled("no uploads", lambda it: it.all("defish_uploads_refused") == [1])
    expect_alarms([well, Phase(2 * MINUTE + 2 * STEP_SECONDS, alone)], "LeekyUploadsRefused")


def test_a_file_without_a_good_copy(cluster):
    """Real nodes need minutes to find that out, so this changes the value that they serve."""
    well = cluster.up("--serve", "defish")
    damaged = copy.copy(well.scrape)
    damaged.update({series: 1 for series in damaged if series[0] == "defish_damaged_parts"})
    expect_alarms([well, Phase(3 * MINUTE, damaged)], "LeekyFilesDamaged")
