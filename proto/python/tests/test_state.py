"""The state in memory: taking commands back, and snapshots."""

import collections
import contextlib
import copy
import dataclasses
import functools
import heapq
import io
import json
import logging
import os
import random
import re
import subprocess
import sys
import time
import types
import uuid
from datetime import datetime, timedelta, timezone
from heapq import heappop, heappush
from pathlib import Path
from typing import Any
from zoneinfo import ZoneInfo

import pytest

from leeky import Refused, Replicated, ReplicatedSQLite, command, machine, query, replicated, state, values
from leeky.client import Remote
from leeky.machine import OK, REJECTED, Committed, Memory


@dataclasses.dataclass
class Job:
    text: str
    tags: list = dataclasses.field(default_factory=list)
    owner: Any = None


@dataclasses.dataclass(frozen=True)
class Key:
    name: str
    number: int


class Program(Replicated):
    """Runs what a test tells it."""

    in_the_class = ["a"]
    total = 0

    def __init__(self) -> None:
        self.list, self.dict, self.set, self.job = [3, 1, 2], {"a": 1, "b": [1]}, {"x", "y"}, Job("first")

    @command
    def run(self, name):
        return STEPS[name](self)

    @query
    def ask(self, name):
        return STEPS[name](self)


STEPS: dict[str, Any] = {}


class Runner:
    def __init__(self) -> None:
        self.machine = Memory(Program)
        self.index = 0

    def run(self, step, kind="run"):
        STEPS["it"] = step
        if kind == "ask":
            return self.machine.query(b'["ask","it"]')
        self.index += 1
        (outcome,) = self.machine.execute([Committed(self.index, 1, self.index * 10, b'["run","it"]')], 0)
        return outcome.kind, outcome.data

    def state(self):
        attributes = {name: value for name, value in vars(self.machine.program).items() if name[0] != "_"}
        return b"".join(state.write(attributes))

    def snapshot(self):
        return b"".join(self.machine.snapshot())

    def plain(self):
        return {name: copy.deepcopy(value) for name, value in vars(self.machine.program).items() if name[0] != "_"}


#: For each method that changes a container: how the tests call it. A method that is missing here fails the test.
CALLS = {
    list: {
        "__delitem__": [(0,), (-1,), (slice(0, 2),)],
        "__iadd__": [([7, [8]],)],
        "__imul__": [(2,), (0,)],
        "__setitem__": [(0, [1]), (-1, 5), (slice(1, 2), [9, [9]])],
        "append": [(4,), ([4],)],
        "clear": [()],
        "copy": [()],
        "extend": [([4, [5]],)],
        "insert": [(0, 1), (-1, [1]), (99, 7), (-99, 7)],
        "pop": [(), (0,), (-2,)],
        "remove": [(1,)],
        "reverse": [()],
        "sort": [()],
    },
    dict: {
        "__delitem__": [("b",)],
        "__ior__": [({"b": 3, "z": [1]},)],
        "__setitem__": [("a", [1]), ("new", 2), (Key("k", 1), 3)],
        "clear": [()],
        "copy": [()],
        "fromkeys": [("ab",)],
        "get": [("a",)],
        "items": [()],
        "keys": [()],
        "pop": [("b",), ("none", 1)],
        "popitem": [()],
        "setdefault": [("a", 5), ("c", [])],
        "update": [({"a": 5, "c": 1},)],
        "values": [()],
    },
    set: {
        "__iand__": [({"x"},)],
        "__ior__": [({"z"},)],
        "__isub__": [({"x"},)],
        "__ixor__": [({"x", "z"},)],
        "add": [("z",), ("x",)],
        "clear": [()],
        "difference_update": [({"x"}, {"q"})],
        "discard": [("x",), ("none",)],
        "intersection_update": [({"x"}, {"x", "y"})],
        "pop": [()],
        "remove": [("x",)],
        "symmetric_difference_update": [({"x", "z"},)],
        "update": [({"z"}, {"v"})],
    },
}


@pytest.mark.parametrize("kind", CALLS, ids=lambda kind: kind.__name__)
def test_each_change_of_a_container_is_right_and_is_taken_back(kind):
    immutable = {list: tuple, dict: object, set: frozenset}[kind]
    for name in sorted(set(dir(kind)) - set(dir(immutable)) | {"pop"}):
        if name in (
            "__class_getitem__",
            "__reversed__",
            "__contains__",
            "__getitem__",
            "__iter__",
            "__len__",
            "__or__",
            "__ror__",
        ):
            continue
        for arguments in CALLS[kind][name]:
            runner = Runner()
            before, expected = (
                runner.state(),
                copy.deepcopy({list: [3, 1, 2], dict: {"a": 1, "b": [1]}, set: {"x", "y"}}[kind]),
            )

            def change(program, name=name, arguments=arguments):
                return getattr(getattr(program, kind.__name__), name)(*copy.deepcopy(arguments)) and None

            def change_and_fail(program, change=change):
                change(program)
                raise KeyError

            assert runner.run(change_and_fail)[0] == REJECTED
            assert runner.state() == before, (name, arguments)
            assert runner.run(change)[0] == OK, (name, arguments)
            if name != "pop" or kind is not set:
                getattr(expected, name)(*copy.deepcopy(arguments))
                assert runner.plain()[kind.__name__] == expected, (name, arguments)


def test_random_commands_and_their_ends():
    """A state that has lived through failures equals an ordinary one that has not, and its snapshot equals both."""
    for seed in range(300):
        runner, chance, model = Runner(), random.Random(seed), Program()
        for _ in range(12):
            choices = [chance.choice(_RANDOM_STEPS) for _ in range(chance.randrange(1, 5))]
            numbers = [chance.randrange(5) for _ in choices]
            fails = chance.random() < 0.5

            def step(program, choices=choices, numbers=numbers, fails=fails):
                for choice, number in zip(choices, numbers):
                    choice(program, number)
                if fails:
                    raise Refused("it fails at its end")

            trial = copy.deepcopy(vars(model))
            try:
                step(model)
                expected = OK
            except Exception:
                expected = REJECTED
                vars(model).clear()
                vars(model).update(trial)
            before = runner.state()
            assert runner.run(step)[0] == expected
            assert expected == OK or runner.state() == before, seed
            found = runner.plain()
            assert found == {name: value for name, value in vars(model).items()}, seed
            assert state.read(runner.state(), runner.machine.methods.resolve) == found, seed


def _share(program, number):
    program.dict["shared"] = program.list[-1:] and program.list[-1]


_RANDOM_STEPS = [
    lambda program, n: program.list.append([n]),
    lambda program, n: program.list.append(Job("new", [n])),
    lambda program, n: program.list.insert(n, {"n": [n]}),
    lambda program, n: program.list.pop(n),
    lambda program, n: program.list.reverse(),
    lambda program, n: program.dict.pop("shared"),
    lambda program, n: program.dict.setdefault(n, []).append(n),
    lambda program, n: program.dict["shared"].append(program.job),
    lambda program, n: program.set.symmetric_difference_update({n, str(n)}),
    lambda program, n: setattr(program.job, "tags", (n, [n])),
    lambda program, n: program.job.tags[1].append(n),
    lambda program, n: setattr(program.job, "owner", program.set),
    lambda program, n: setattr(program, "total", program.total + n),
    lambda program, n: program.in_the_class.append(n),
    lambda program, n: setattr(program, "list", program.list[n:] + [n]),
    _share,
]


def test_what_two_places_share_is_one_thing_before_and_after_a_snapshot():
    runner = Runner()

    def share(program):
        job = {"tries": 0}
        program.list.append(job)
        program.dict["job"] = job
        job["tries"] += 1

    runner.run(share)
    for _ in range(2):
        runner.run(lambda program: program.dict["job"].update(tries=program.dict["job"]["tries"] + 1))
        assert runner.machine.program.list[-1]["tries"] == runner.machine.program.dict["job"]["tries"]
        new = Runner()
        new.machine.switch(new.machine.read(io.BytesIO(runner.snapshot())), runner.index, 1)
        new.index = runner.index
        runner = new
    assert runner.machine.program.list[-1] == {"tries": 3}


def test_what_is_no_number_is_found_before_and_after_a_snapshot():
    class Numbers(Replicated):
        def __init__(self):
            self.last, self.all = 0, []

        @command
        def put(self, number):
            self.last = number
            self.all.append(number)
            return [number in self.all[:-1], self.last in self.all]

    found = []
    for restart in (False, True):
        machine = Memory(Numbers)
        for index in (1, 2):
            (outcome,) = machine.execute([Committed(index, 1, 1, b'["put",NaN]')], 0)
            if restart and index == 1:
                new = Memory(Numbers)
                new.switch(new.read(io.BytesIO(b"".join(machine.snapshot()))), 1, 1)
                machine = new
        found.append(outcome.data)
    assert found == [b"[true,true]"] * 2


@pytest.mark.parametrize("kind", ["list", "dict", "set"])
def test_a_change_with_wrong_arguments_is_taken_back(kind):
    runner = Runner()
    before = runner.state()
    for name in CALLS[{"list": list, "dict": dict, "set": set}[kind]]:
        for wrong in (1.0, float("nan"), None, "a", [[]], 1 << 70):
            for arguments in ((wrong,), (wrong, wrong)):

                def change(program, name=name, arguments=arguments):
                    getattr(getattr(program, kind), name)(*arguments)
                    raise Refused("no")

                assert runner.run(change)[0] == REJECTED
                assert runner.state() == before, (name, arguments)


def test_a_copy_by_asdict_becomes_a_part_of_the_state_like_any_other_value():
    runner = Runner()
    runner.run(lambda program: setattr(program, "job", Job("a", [Job("b")], {"c": Job("d")})))
    assert runner.run(lambda program: program.list.append(dataclasses.asdict(program.job)))[0] == OK
    before = runner.snapshot()

    def change(program):
        program.list[-1]["tags"][0]["text"] = program.list[-1]["owner"]["c"]["text"] = "changed"
        raise Refused("no")

    assert runner.run(change) == (REJECTED, b"no")
    assert b'"d"' in before and b"changed" not in runner.snapshot()


def test_heaps_are_taken_back_too():
    def heap(program):
        heapq.heapify(program.list)
        heappush(program.list, 0)
        return heappop(program.list), program.list[0]

    def heap_and_fail(program):
        heap(program)
        raise ValueError

    runner = Runner()
    before = runner.state()
    assert runner.run(heap_and_fail)[0] == REJECTED
    assert runner.state() == before
    assert runner.run(heap) == (OK, b"[0,1]")


def test_what_cannot_be_in_a_state_is_refused_with_the_command(capfd):
    @dataclasses.dataclass
    class Hidden:
        x: int = 0

    for value in (object(), Hidden(), {1: [random.Random()]}, (1, {frozenset()}), Runner):
        runner = Runner()
        before = runner.state()
        kind, text = runner.run(lambda program, value=value: program.list.append(value))
        assert (kind, runner.state()) == (REJECTED, before)
        assert text.endswith(b"Error at entry 1; its log has the traceback. Nothing was changed")
        assert ("knows no dataclass" if type(value) is Hidden else "cannot be in the state") in capfd.readouterr().err
    Runner().run(lambda program: program.dict.update(price=object()))
    assert "It was put at 'price'" in capfd.readouterr().err


def test_a_state_changes_only_in_commands():
    runner = Runner()
    before = runner.state()
    kind, text = runner.run(lambda program: program.list.append(1), "ask")
    assert (kind, runner.state()) == (REJECTED, before) and b"@command" in text
    assert runner.run(lambda program: Job(str(len(program.set | {"z"}))).text, "ask") == (OK, b'"3"')
    with pytest.raises(RuntimeError):
        runner.machine.program.list.append(1)
    with pytest.raises(TypeError):
        del runner.machine.program.list
    # As a thread that the author has started would do it.
    with pytest.raises(RuntimeError, match="only while a command runs"):
        runner.machine.program.total = 1
    assert runner.state() == before


def test_large_states_do_not_make_failures_slow():
    runner = Runner()
    runner.run(lambda program: program.list.extend(range(1_000_000)))

    def push_and_fail(program):
        program.list.append(1)
        program.dict[1] = 1
        raise Refused("no")

    begun = time.perf_counter()
    for _ in range(1000):
        runner.run(push_and_fail)
    assert time.perf_counter() - begun < 5


def test_deep_states_and_huge_numbers_have_snapshots():
    runner = Runner()

    def deepen(program):
        for _ in range(10):
            program.list = [program.list]

    for _ in range(300):
        assert runner.run(deepen)[0] == OK
    runner.run(lambda program: setattr(program, "total", 7**20_000))
    copied = state.read(runner.state(), runner.machine.methods.resolve)
    assert copied["total"] == 7**20_000
    depth = 0
    while copied["list"] and isinstance(copied["list"][0], list):
        copied["list"], depth = copied["list"][0], depth + 1
    assert depth == 3000


def test_dates_are_in_snapshots_and_in_utc():
    runner = Runner()
    here = timezone(timedelta(hours=1))
    dates = [datetime(2026, 12, 24, 18, 0, tzinfo=zone) for zone in (here, timezone.utc, None)]
    assert runner.run(lambda program: setattr(program, "list", list(dates)))[0] == OK
    copied = state.read(runner.state(), runner.machine.methods.resolve)
    for found in (copied["list"], runner.machine.program.list):
        assert found == dates
        assert [date.tzinfo for date in found] == [timezone.utc, timezone.utc, None]


@pytest.mark.parametrize(
    "key",
    [
        "\ud83d" + "\ude00",  # the halves of an emoji, as two characters
        datetime(2026, 10, 25, 2, 30, fold=1),
        datetime(2026, 10, 25, 2, 30, tzinfo=ZoneInfo("Europe/Berlin")),  # an hour that comes twice
        ("room", datetime(2026, 10, 25, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin"))),
    ],
)
def test_a_snapshot_does_not_change_keys(key):
    runner = Runner()
    assert runner.run(lambda program: setattr(program, "dict", {key: {key}}))[0] == OK
    copied = state.read(runner.state(), runner.machine.methods.resolve)["dict"]
    assert key in copied[key]
    assert repr(copied) == repr(runner.machine.program.dict)


@pytest.mark.parametrize("zone", [b"Nowhere", b"London"])
def test_a_date_keeps_its_moment_on_a_machine_with_other_time_zones(zone):
    date = datetime(2026, 12, 24, tzinfo=ZoneInfo("Europe/Berlin"))
    text = b"".join(state.write({"date": date})).replace(b"Berlin", zone)
    assert state.read(text, Runner().machine.methods.resolve) == {"date": date}


@dataclasses.dataclass
class Task:
    is_done: bool = dataclasses.field(default=False, init=False)


def test_a_snapshot_adds_no_attribute_to_an_object():
    copied = state.read(b"".join(state.write({"task": Task()})), lambda _name: Task)
    assert vars(copied["task"]) == vars(Task())


def test_a_refusal_may_name_an_object_that_is_taken_back():
    def refuse(_program):
        raise Refused(Job("second"))

    assert Runner().run(refuse)[0] == REJECTED


def test_a_damaged_snapshot_raises_and_changes_nothing():
    runner = Runner()
    text = runner.state()
    chance = random.Random(1)
    for _ in range(500):
        at = chance.randrange(len(text))
        damaged = text[:at] + bytes([chance.randrange(32, 127)]) + text[at + 1 :]
        try:
            state.read(damaged, runner.machine.methods.resolve)
        except Exception as error:
            assert not isinstance(error, (MemoryError, RecursionError))
    assert runner.state() == text


def test_values_survive_the_journey():
    resolve = Memory(Program).methods.resolve
    for value in (
        None,
        True,
        1.5,
        "ü\n",
        [1, [2]],
        {"a": 1},
        {1: 2, "$x": (1,)},
        b"\0\xff",
        datetime(2026, 12, 24, 18, 0, 0, 5, timezone.utc),
        {1, 2},
        Key("a", 1),
        Job("a", [Key("b", 2)]),
        {(1, (2, "x")): "x", Key(("a", 1), 2): 1, frozenset({1}): 2},
        {(1, 2), frozenset({(3,)})},
    ):
        found = values.read(values.write(value, resolve), resolve)
        assert found == value or found == {1: 2, "$x": [1]}
    assert values.write({"b", "a", "c"}, resolve) == b'{"$set":["a","b","c"]}'
    for text in (
        b"[" * 200 + b"]" * 200,
        b"[" * 100_000,
        b'"\\"' * 100_000 + b"[" * 101,
        b'{"$type":"Job","x":1}',
        b'{"$type":"os"}',
        b"\xff",
    ):
        with pytest.raises(ValueError):
            values.read(text, resolve)
    assert values.read(b'["' + b"[" * 1000 + b'"]', resolve) == ["[" * 1000]


def test_the_end_of_the_stack_is_an_answer_and_leaves_the_state_whole(capfd):
    """Wherever the stack ends, also within a change of the state."""

    def at_the_end(change):
        def fall(program, spare):
            if spare:
                return fall(program, spare - 1)
            return change(program)

        return fall

    def deepest(program):
        try:
            return 1 + deepest(program)
        except RecursionError:
            return 1

    changes = [
        lambda program: program.list.append([1]),
        lambda program: program.list.extend([[1], [2]]),
        lambda program: program.list.insert(1, [1]),
        lambda program: program.list.pop(0),
        lambda program: program.list.sort(),
        lambda program: program.dict.pop("a"),
        lambda program: program.dict.update(c=[1]),
        lambda program: program.set.update({1, 2}),
        lambda program: setattr(program.job, "text", [1]),
        lambda program: setattr(program, "total", [1]),
    ]
    runner = Runner()
    runner.run(lambda program: program.dict.pop("b"))
    before = runner.state()
    (depth,) = json.loads(runner.run(lambda program: [deepest(program)], "ask")[1])
    for change in changes:
        ends = set()
        for spare in range(depth - 25, depth + 2):

            def step(program, change=change, spare=spare):
                try:
                    at_the_end(change)(program, spare)
                    end = "changed"
                except RecursionError:
                    end = "no stack"
                raise Refused(end)

            def go_on(program, change=change, spare=spare):
                with contextlib.suppress(RecursionError):
                    at_the_end(change)(program, spare)

            ends.add(runner.run(step))
            assert runner.state() == before, spare
            other = Runner()
            other.run(go_on)
            assert other.state(), "it has only what can be in a state"
        assert ends == {(REJECTED, b"changed"), (REJECTED, b"no stack")}


def test_tuples_within_tuples_have_a_limit_that_is_no_stack():
    runner = Runner()

    def push(program):
        program.list = (1, program.list)

    kinds = [runner.run(push)[0] for _ in range(150)]
    assert kinds == [OK] * state.TUPLE_DEPTH_MAX + [REJECTED] * 50
    assert state.read(runner.state(), runner.machine.methods.resolve)["list"] == runner.machine.program.list


def test_trouble_of_one_node_is_no_answer_whatever_the_author_makes_of_it():
    def hide(program):
        program.list.append(1)
        try:
            raise MemoryError
        except Exception:
            try:
                raise ValueError from None
            except ValueError as error:
                raise Refused("a bad number") from error

    for kind in ("run", "ask"):
        with pytest.raises(MemoryError):
            Runner().run(hide if kind == "run" else lambda program: [][bytes(1 << 60) and 0], kind)


def test_results_in_memory_have_a_limit(monkeypatch):
    monkeypatch.setattr(machine, "OUTCOMES_BYTES_MAX", 10_000)
    runner = Runner()
    for _ in range(50):
        runner.run(lambda program: "x" * 800)
    kept = [index for index in range(1, 51) if runner.machine.outcome(index)]
    assert kept == list(range(42, 51)) and runner.machine.floor == 41


def test_a_snapshot_is_of_its_moment_and_a_reader_may_leave_it():
    runner = Runner()
    runner.run(lambda program: program.list.extend([n] for n in range(100_000)))
    before = runner.state()
    pieces = runner.machine.snapshot()
    assert next(pieces) == b""
    runner.run(lambda program: program.list.clear())
    restored = runner.machine.read(io.BytesIO(b"".join(pieces)))[0]
    assert list(restored.list) == state.read(before, runner.machine.methods.resolve)["list"]
    pieces = runner.machine.snapshot()
    next(pieces)
    pieces.close()
    with pytest.raises(ChildProcessError):
        os.waitpid(-1, os.WNOHANG)
    vars(runner.machine.program)["odd"] = object()
    with pytest.raises(RuntimeError, match="has failed"):
        list(runner.machine.snapshot())


def test_a_result_that_would_not_arrive_is_refused_with_the_command(capfd):
    nested = {1: 1}
    for _ in range(60):
        nested = {1: nested}
    other = Job("it has a field that the class does not have")
    other.more = 1

    @dataclasses.dataclass
    class Hidden:
        x: int = 0

    for result in (nested, other, Hidden(), object()):
        runner = Runner()
        before = runner.state()
        assert runner.run(lambda program, result=result: program.list.append(1) or result)[0] == REJECTED
        assert runner.state() == before


def test_a_query_is_refused_before_it_touches_anything():
    runner = Runner()
    runner.run(lambda program: program.dict.update(job=program.job, tuple=(1, [Job("in a tuple")])))
    before = runner.state()
    changes = [
        lambda program: setattr(program.job, "text", "changed"),
        lambda program: program.job.tags.append(1),
        lambda program: setattr(program.dict["tuple"][1][0], "owner", 1),
        lambda program: delattr(program.job, "owner"),
        lambda program: setattr(program, "total", 1),
        lambda program: program.dict.pop("a"),
        lambda program: program.set.add(1),
        lambda program: program.list.sort(),
    ]
    for change in changes:

        def catch(program, change=change):
            with contextlib.suppress(Exception):
                change(program)
            return runner.state() == before

        for step in (change, catch):
            assert runner.run(step, "ask") == (REJECTED, state.QUERY_CHANGES.encode())
            assert runner.state() == before

    def use_own(program):
        mine = [Job("new"), copy.copy(program.job), copy.deepcopy(program.job), dataclasses.replace(program.job)]
        for job in mine:
            job.text = "mine"
        mine[2].tags.append(1)
        return [job.text for job in mine]

    assert runner.run(use_own, "ask") == (OK, b'["mine","mine","mine","mine"]')
    assert runner.state() == before


def test_a_query_changes_no_program_that_is_a_dataclass():
    @dataclasses.dataclass
    class Counter(Replicated):
        total: int = 0

        @query
        def ask(self):
            self.total += 1

    machine = Memory(Counter)
    assert machine.query(b'["ask"]') == (REJECTED, state.QUERY_CHANGES.encode())
    assert machine.program.total == 0


def test_sets_have_the_same_order_on_all_nodes():
    """Whatever goes into a set. Ordinary sets have their own order, which is another one with another seed."""
    program = """
import sys
sys.path.insert(0, sys.argv[1])
from test_state import *
runner, orders = Runner(), []

def change(program):
    names = [f"n{n}" for n in range(9)]
    new, pairs = set(names), {(name, None) for name in names}
    program.set |= new
    program.set.update(pairs, {None})
    program.set ^= {"n3", "m1", "m2", "m3", "m4"}
    program.set.symmetric_difference_update({"k1", "k2", "k3"})
    program.dict["new"] = new | {Key(name, None) for name in names}
    program.list.extend(new)
    program.list[:1] = pairs
    program.dict["sums"] = [
        list(made)
        for made in (
            program.set | new, new | program.set, program.set - new, new & program.set, new ^ program.set,
            program.set.union(pairs, ["x"]), program.set.intersection(pairs), program.set.difference(new),
            program.set.symmetric_difference(pairs), {"l1", "l2", "l3"} - program.set, program.set.copy(),
            copy.deepcopy(program.set),
        )
    ]

assert runner.run(change)[0] == OK
print(runner.state())
"""
    orders = {
        subprocess.run(
            [sys.executable, "-c", program, str(Path(__file__).parent)],
            env={**os.environ, "PYTHONHASHSEED": str(seed)},
            check=True,
            capture_output=True,
        ).stdout
        for seed in range(1, 6)
    }
    assert len(orders) == 1


def test_what_is_outside_of_the_state_is_refused_with_the_class():
    class Plain:
        pass

    for value in (bytearray(), collections.deque(), Plain(), functools.cached_property(len)):
        with pytest.raises((TypeError, RuntimeError)):
            type("Odd", (Replicated,), {"value": value, "run": Program.run})
    with pytest.raises(TypeError, match="__slots__"):
        type("Odd", (Replicated,), {"__slots__": ("value",), "run": Program.run})
    for value in ([], {}, Job("x")):
        with pytest.raises(TypeError, match="self.db"):
            type("Odd", (ReplicatedSQLite,), {"value": value, "run": Program.run})
        with pytest.raises(TypeError, match="take None"):
            command(lambda self, known=value: None)

    class Fine(Replicated):
        job, both = Job("x"), ([1], 2)
        log, pattern, limit = logging.getLogger("x"), re.compile("x"), (1, "a")

        @command
        def add(self, known=(1, 2)):
            self.job.text += "y"
            self.both[0].append(1)
            return [self.job.text, len(self.both[0])]

    for _ in range(2):
        machine = Memory(Fine)
        assert machine.execute([Committed(1, 1, 1, b'["add"]')], 0)[0].data == b'["xy",2]'
        assert {name for name in vars(machine.program) if not name.startswith("_leeky")} == {"job", "both"}


@dataclasses.dataclass
class Order:
    lines: list

    @functools.cached_property
    def total(self):
        return sum(self.lines)


def test_an_object_that_remembers_what_it_has_calculated_is_refused(capfd):
    assert Runner().run(lambda program: program.list.append(Order([1])))[0] == REJECTED
    assert "Order.total cannot be a cached_property" in capfd.readouterr().err


@pytest.mark.parametrize(
    "python, before, after",
    [((3, 14), "", "from later import Job"), ((3, 15), "lazy from unused import Job", "")],
)
def test_a_dataclass_that_is_imported_late_is_known(monkeypatch, tmp_path, python, before, after):
    if sys.version_info < python:
        pytest.skip(f"it needs Python {python}")
    for name in ("later", "unused"):
        (tmp_path / f"{name}.py").write_text(f"from {__name__} import Job")
    monkeypatch.syspath_prepend(tmp_path)
    module = types.ModuleType("late")
    monkeypatch.setitem(sys.modules, "late", module)
    vars(module).update(Replicated=Replicated, command=command)
    # An annotation would count as the first use of a lazy import.
    program = f"class Late(Replicated):\n @command\n def push(self, job{after and ': Job'}): return job.text"
    exec("\n".join([before, program, after]), vars(module))
    push = b'["push",{"$type":"Job","text":"a","tags":[],"owner":null}]'
    (outcome,) = Memory(module.Late).execute([Committed(1, 1, 1, push)], 0)
    assert (outcome.kind, outcome.data) == (OK, b'"a"')


def new_name():
    return f"{uuid.uuid4()}"


class Doubtful(Replicated):
    total = 0

    def __init__(self):
        self.began = time.time()

    @command
    def chance(self):
        return [random.random() for _ in range(2)]

    @command
    def name(self):
        return new_name()

    @command
    def count(self):
        Doubtful.total += 1

    @command
    def date(self):
        number = self.random.choice([1, 2])
        return datetime.fromtimestamp(self.now + number).isoformat(), random.Random(1), time.gmtime(self.log_time)

    @query
    def ask(self):
        return time.time()


def test_an_author_is_warned_of_what_differs_between_nodes():
    with pytest.warns(UserWarning) as caught:
        Memory(Doubtful)
    found = {str(warning.message).split(",")[0].split(":")[0] for warning in caught}
    assert found == {
        "Doubtful.__init__ uses time()",
        "Doubtful.chance uses random()",
        "new_name uses uuid4()",
        "Doubtful.count changes a variable that is no part of the state",
    }
    lines = Path(__file__).read_text().splitlines()
    assert all(
        re.search(r"time\.time|random\.random|uuid4|total \+= 1", lines[warning.lineno - 1]) for warning in caught
    )


def test_an_author_is_warned_of_values_of_the_class_that_no_snapshot_has():
    class Hiding(Replicated):
        ids = iter(range(9))
        settings, constant = Key([], 1), Key("a", 1)
        price = functools.cache(lambda self: 1)
        total = property(price)
        count = query(lambda self: 1)

    with pytest.warns(UserWarning) as caught:
        Memory(Hiding)
    assert [str(it.message).split()[0].split(".")[-1] for it in caught] == ["ids", "settings", "price", "total"]


def test_an_author_is_told_once_that_the_state_is_too_large_for_state_hash(capfd):
    class Large(Replicated):
        @query
        def state_hash(self):
            return "x" * replicated.RESULT_BYTES_MAX

    large = Memory(Large)
    assert [large.state_hash(), large.state_hash()] == [None, None]
    assert capfd.readouterr().err.count("state_hash fails: the result has") == 1


def test_names_of_the_package_are_refused():
    public = {name for kind in (Replicated, ReplicatedSQLite, Remote) for name in [*dir(kind), "db"]}
    assert replicated.RESERVED == {name for name in public if name[0] != "_"}
    for name in [*replicated.RESERVED, "_steps"]:
        for mark in (command, query):
            with pytest.raises(TypeError, match="cannot have this name"):
                mark(type(Program.run)(Program.run.__code__, {}, name))
    with pytest.raises(TypeError, match="give the attribute another name"):
        Program().run = 1


def test_named_arguments_arrive():
    sent = []

    class Client:
        _calls = types.SimpleNamespace(put=lambda text: iter([sent.append(text)]))

        def run(self, steps):
            next(steps)

    class Options(Replicated):
        @command
        def opt(self, a, b=1, c=2):
            pass

    remote = Remote(Options, Client())
    for call in (lambda: remote.opt(1), lambda: remote.opt(1, c=5), lambda: remote.opt(b=3, a=2)):
        call()
    assert sent == [b'["opt",1]', b'["opt",1,1,5]', b'["opt",2,3,2]']
