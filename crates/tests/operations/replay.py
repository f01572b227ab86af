"""Scrapes real nodes as docker/monitoring/prometheus.yml says, and lets `promtool` play the values in simulated time.
So no test waits for the `for` of a rule."""

from __future__ import annotations

import json
import re
import tempfile
from dataclasses import dataclass

import yaml
from common import REPOSITORY, get, run

MONITORING = REPOSITORY / "docker" / "monitoring"
CONFIGURATION = yaml.safe_load((MONITORING / "prometheus.yml").read_text())
STEP_SECONDS = int(CONFIGURATION["global"]["scrape_interval"].removesuffix("s"))

#: How the names begin of the counters that grow while clients write.
WRITES = ("leeky_raft_put_", "leeky_raft_entries_", "defish_refused_")


def targets(network, has_files):
    """Address and labels of each target of the example, with the nodes moved to `network`."""
    for job in CONFIGURATION["scrape_configs"]:
        if has_files or job["job_name"] != "leeky-defish":
            for group in job["static_configs"]:
                for target in group["targets"]:
                    address = target.replace("127.77.0", network)
                    yield address, {**group["labels"], "job": job["job_name"], "instance": address}


class Scrape(dict):
    """What Prometheus would store at one moment: a value for each name with its labels."""

    def __init__(self, targets):
        for address, labels in targets:
            labels = ",".join(f'{name}="{value}"' for name, value in labels.items())
            page = get(address, "/metrics")
            self["up", labels] = int(page is not None)
            for name, own, value in re.findall(r"^(\w+)(?:\{(.*)\})? (\S+)$", page or "", re.MULTILINE):
                self[name, f"{labels},{own}" if own else labels] = float(value)

    def all(self, wanted):
        """The values of this metric, in the order of the nodes."""
        return [value for (name, _), value in self.items() if name == wanted]


@dataclass
class Phase:
    """The cluster stays as in `scrape` for so long. With an `earlier` scrape, clients go on writing: in each step
    as much, and as fast, as they did between the two."""

    seconds: int
    scrape: Scrape
    earlier: Scrape | None = None

    def values(self, series):
        """One series during this phase, as promtool reads it."""
        steps = self.seconds // STEP_SECONDS
        if series not in self.scrape:
            return " ".join(["stale"] * steps)
        value = self.scrape[series]
        grows = self.earlier and series[0].startswith(WRITES)
        growth = value - self.earlier.get(series, 0) if grows else 0
        return f"{value:f}+{growth:f}x{steps - 1}"


def expect(phases, answers):
    """Plays the phases through the rules. At their end, each query of `answers` must have exactly the series with
    these labels, each with the value 1."""
    end = sum(phase.seconds for phase in phases) - STEP_SECONDS
    inputs = [
        {"series": f"{series[0]}{{{series[1]}}}", "values": " ".join(phase.values(series) for phase in phases)}
        for series in {series for phase in phases for series in phase.scrape}
    ]
    queries = [
        {"expr": query, "eval_time": f"{end}s", "exp_samples": [{"labels": it, "value": 1} for it in labels]}
        for query, labels in answers.items()
    ]
    test = {
        "rule_files": [str(MONITORING / name) for name in CONFIGURATION["rule_files"]],
        "evaluation_interval": CONFIGURATION["global"]["evaluation_interval"],
        "tests": [{"interval": f"{STEP_SECONDS}s", "input_series": inputs, "promql_expr_test": queries}],
    }
    with tempfile.NamedTemporaryFile("w") as file:
        json.dump(test, file)
        file.flush()
        run("promtool", "test", "rules", file.name)


def expect_alarms(phases, *names):
    """These alarms fire at the end of the phases, and no other one fires at any time."""
    labels = [f'{{alertname="{name}"}}' for name in names]
    now, ever = 'ALERTS{alertstate="firing"}', 'count_over_time(ALERTS{alertstate="firing"}[1d])'
    expect(phases, {f"group by (alertname) ({query})": labels for query in (now, ever)})
