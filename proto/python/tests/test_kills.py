"""Programs and nodes are killed at random while callers use an example. What each caller was told must hold.

`scripts/python-test -k kills --minutes 1` does so for a minute with each, behind 100,000 entries.
"""

import asyncio
import os
import random
import signal
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from conftest import EXAMPLES, LINE_EXAMPLES, line_program, load

from leeky import AsyncClient, Client, NotWritten, OutcomeUnknown, Refused

CALLERS = 8
UNKNOWN = object()

#: How long all nodes may take in the end until they are well and have the same state. If a program was killed in
#: its snapshot, its node has an alarm until the next attempt. That comes 30 to 40 s after the program has caught up.
END_SECONDS = 70


class Callers:
    """What the callers of an example do, and what they were told."""

    #: A program in memory starts again from its snapshot and the log.
    in_memory = True

    def __init__(self, example):
        self.lock = threading.Lock()
        self.answers = self.unknown = 0
        self.longest = 0.0
        #: How large the state is, by what the callers know.
        self.least = self.most = 0

    def ask(self, method, *arguments, adds=0):
        """Call until it is known what came of it, or cannot be known. `adds` is by how much that changes the size."""
        begun = time.monotonic()
        answer = None
        try:
            while answer is None:
                try:
                    answer = (method(*arguments),)
                except NotWritten:
                    pass
                except OutcomeUnknown:
                    answer = (UNKNOWN,)
        finally:
            with self.lock:
                self.answers += 1
                self.longest = max(self.longest, time.monotonic() - begun)
                if answer:
                    self.unknown += answer[0] is UNKNOWN
                    self.least += adds if answer[0] is not UNKNOWN else min(adds, 0)
                    self.most += adds if answer[0] is not UNKNOWN else max(adds, 0)
        return answer[0]

    async def fill(self, endpoints, entries):
        """Give the program a past."""
        client, left = self.connect_async(endpoints, timeout=60), iter(range(entries))

        async def caller():
            for _ in left:
                await self.add(client)

        await asyncio.gather(*(caller() for _ in range(64)))
        await client.close()
        self.least = self.most = entries


class Count(Callers):
    """An example that answers each command with a number that it has never given before."""

    connect, connect_async = Client, AsyncClient

    def __init__(self, example):
        super().__init__(example)
        self.command = " ".join(line_program(example))
        self.numbers = set()

    def add(self, client):
        return client.put("anna")

    def turn(self, client, _name):
        number = self.ask(self.add, client, adds=1)
        with self.lock:
            assert number is UNKNOWN or number not in self.numbers, "an acknowledged command was lost"
            self.numbers.add(number)

    def state(self, client):
        return int(client.query("anna"))

    size = staticmethod(int)


class InPython(Callers):
    def __init__(self, example):
        super().__init__(example)
        self.command = f"{sys.executable} {EXAMPLES / example}"
        module = load(EXAMPLES / example)
        program = getattr(module, example.removesuffix(".py").title())
        self.connect, self.connect_async = program.connect, program.connect_async


class Workers(InPython):
    """Each takes a job, finishes it, and adds another one."""

    def __init__(self, example):
        super().__init__(example)
        self.given = set()

    def add(self, jobs):
        return jobs.push("sweep the floor")

    def turn(self, jobs, name):
        job = self.ask(jobs.take, name)
        if job and job is not UNKNOWN:
            with self.lock:
                assert job.number not in self.given, "a job was given to two workers, or again after it was done"
                self.given.add(job.number)
            if self.ask(jobs.done, job.number, name, adds=-1) is UNKNOWN:
                self.given.remove(job.number)  # It may be given to another worker after a minute.
        try:
            self.ask(self.add, jobs, adds=1)
        except Refused as refusal:
            assert "the queue is full" in str(refusal)

    def state(self, jobs):
        return jobs.count()

    def size(self, state):
        return sum(state.values())


class Visitors(InPython):
    """Each books a seat, and gives back every second one."""

    in_memory = False

    def __init__(self, example):
        super().__init__(example)
        self.sold = {}

    def turn(self, seats, name):
        number = random.randint(1, 500)
        try:
            if self.ask(seats.book, number, name, adds=1) is UNKNOWN:
                return
        except Refused:
            return
        with self.lock:
            assert number not in self.sold, "a seat was sold twice"
            self.sold[number] = name
        if len(self.sold) > 250:
            with self.lock:
                del self.sold[number]
            self.ask(seats.cancel, number, name, adds=-1)

    def state(self, seats):
        return seats.sold()

    def size(self, state):
        names = dict(state)
        assert all(names.get(number) == name for number, name in self.sold.items()), "a seat that was sold is free"
        return len(state)


USED_BY = {**dict.fromkeys(LINE_EXAMPLES, Count), "jobs.py": Workers, "seats.py": Visitors}


@pytest.mark.parametrize("example", sorted(path.name for path in EXAMPLES.iterdir() if path.is_file()))
def test_kills(start_cluster, example, request, capsys):
    minutes = request.config.getoption("--minutes")
    seconds, past = (minutes * 60, 100_000) if minutes else (4, 1_000)
    callers = USED_BY[example](example)
    cluster = start_cluster("--serve", callers.command)
    if callers.in_memory:
        asyncio.run(callers.fill(cluster.endpoints, past))
    client = callers.connect(cluster.endpoints)
    # The state machine of a node answers what this node is asked.
    nodes = [callers.connect(endpoint, timeout=60) for endpoint in cluster.endpoints.split(",")]
    ended = threading.Event()

    def call(name):
        while not ended.is_set():
            callers.turn(client, name)

    kills = 0
    with ThreadPoolExecutor(CALLERS) as threads:
        calls = [threads.submit(call, f"caller {number}") for number in range(CALLERS)]
        try:
            until = time.monotonic() + seconds
            while time.monotonic() < until and not any(it.done() for it in calls):
                time.sleep(random.uniform(0, 1))
                node = random.randint(1, 3)
                if random.random() < 0.5:
                    os.kill(cluster.program_of(node), signal.SIGKILL)
                else:
                    cluster.run("kill", str(node))
                    time.sleep(random.uniform(0, 1))
                    cluster.run("start", str(node))
                kills += 1
                callers.state(nodes[node - 1])  # It has caught up, so two of three serve during the next fault.
        finally:
            ended.set()
    for it in calls:
        it.result()

    deadline = time.monotonic() + END_SECONDS
    while "\nOK: 3 of 3 voters live" not in (status := cluster.run("status")):
        assert time.monotonic() < deadline, status
        time.sleep(0.1)
    first, *others = [callers.state(node) for node in nodes]
    assert all(other == first for other in others), "the states differ"
    assert callers.least <= callers.size(first) <= callers.most
    with capsys.disabled():
        print(
            f"\n{example}: {kills} kills in {seconds:.0f} s, {callers.answers} calls, the outcome of {callers.unknown} "
            f"unknown, the longest took {callers.longest:.2f} s"
        )
