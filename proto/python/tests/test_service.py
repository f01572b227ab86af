"""The contract with the daemon, over gRPC, for a program in memory and for one in SQLite."""

import os
import sqlite3
import subprocess
import sys
import threading
import time
import types
from contextlib import closing
from datetime import datetime, timezone
from pathlib import Path
from unittest.mock import Mock

import google_crc32c
import grpc
import pytest

from leeky import Refused, Replicated, ReplicatedSQLite, command, query, service, sqlite, state, timer, wire
from leeky.machine import ALREADY_APPLIED, OK, REJECTED, Committed, Memory
from leeky.sqlite import OnDisk

CLUSTER, NODE = b"c" * 16, b"n" * 16


class Counter(Replicated):
    total = 0

    @command
    def add(self, number):
        self.total += number
        if self.total < 0:
            raise Refused("it would be below 0")
        return self.total

    @command
    def about(self):
        return [self.log_time, self.now, self.random.randrange(1000), self.random.randbytes(2)]

    @command
    def depth(self):
        return depth()

    @query
    def date(self):
        return datetime.fromtimestamp(self.now, timezone.utc)

    @query
    def sum(self):
        return self.total


def depth():
    try:
        return 1 + depth()
    except RecursionError:
        return 1


class Stored(ReplicatedSQLite):
    schema = """
        CREATE TABLE numbers (id INTEGER PRIMARY KEY, number INTEGER NOT NULL, added TEXT DEFAULT CURRENT_TIMESTAMP);
        CREATE TABLE luck (number DEFAULT (random()));
        CREATE TRIGGER t AFTER INSERT ON numbers BEGIN INSERT INTO luck VALUES (random()); END;
        CREATE TABLE once (id UNIQUE ON CONFLICT ROLLBACK);
    """

    @command
    def add(self, number):
        self.db.execute("INSERT INTO numbers (number) VALUES (?)", [number])
        self.db.commit()
        total = self.sum()
        if total < 0:
            raise Refused("it would be below 0")
        return total

    @command
    def about(self):
        row = self.db.execute(
            "SELECT datetime('now'), date(), random(), last_insert_rowid(), strftime('%s') AS s"
        ).fetchone()
        return [*row, row["s"]]

    @command
    def sql(self, statement):
        return [list(row) for row in self.db.execute(statement)]

    @query
    def date(self):
        return datetime.fromtimestamp(self.now, timezone.utc)

    @query
    def ask(self, statement):
        return self.sql(statement)

    @command
    def twice(self):
        for _ in range(2):
            try:
                self.db.execute("INSERT INTO once VALUES (1)")
            except sqlite3.IntegrityError:
                pass

    @query
    def sum(self):
        return self.db.execute("SELECT coalesce(sum(number), 0) FROM numbers").fetchone()[0]

    @command
    def depth(self):
        return depth()

    @query
    def all(self):
        return self.db.execute("SELECT * FROM numbers, luck").fetchall()


class Daemon:
    """The daemon's side of the contract."""

    def __init__(self, machine):
        self.service = service.Service(machine)
        self.folder = os.path.join("/tmp", f"leeky-{os.getpid()}-{time.monotonic_ns()}.socket")
        self.server = service.start(self.service, f"unix:{self.folder}")
        self.channel = grpc.insecure_channel(f"unix:{self.folder}")
        self.calls = {}
        for name, (path, request, reply, *streams) in wire.methods("state_machine.v1.StateMachine").items():
            kind = "_".join("stream" if stream else "unary" for stream in streams)
            self.calls[name] = getattr(self.channel, kind)(path, request.SerializeToString, reply.FromString)
        self.epoch, self.index, self.wake_at = 0, 0, 0

    def call(self, name, **fields):
        return self.calls[name](wire.message(f"state_machine.v1.{name}Request")(**fields), timeout=10)

    def shake_hands(self, epoch=None, **fields):
        epoch = epoch or self.epoch + 1
        fields = {"protocol_min": 1, "protocol_max": 1, "cluster_id": CLUSTER, "node_id": NODE, **fields}
        reply = self.call("Handshake", epoch=epoch, **fields)
        self.epoch, self.index = epoch, reply.applied_index
        return reply

    def execute(self, *commands, first=None, term=1, floor=0, epoch=None, date=0):
        first = first or self.index + 1
        entries = [
            {
                "index": first + n,
                "term": term,
                "log_time_ms": (first + n) * 1000,
                "unix_time_ms": date,
                **({"command": c} if c else {"empty": {}}),
            }
            for n, c in enumerate(commands)
        ]
        reply = self.call("Execute", epoch=epoch or self.epoch, results_floor=floor, entries=entries)
        self.index, self.wake_at = reply.applied_index, reply.wake_at_log_time_ms
        return [(outcome.kind, outcome.data) for outcome in reply.outcomes]

    def ask(self, query):
        return self.call("Query", epoch=self.epoch, min_index=self.index, query=query).data

    def sum(self):
        return int(self.ask(b'["sum"]'))

    def stop(self):
        self.channel.close()
        self.server.stop(0).wait()


def refusal(function, *arguments, **named):
    with pytest.raises(grpc.RpcError) as caught:
        result = function(*arguments, **named)
        list(result if hasattr(result, "trailing_metadata") else ())
    return dict(caught.value.trailing_metadata())["leeky-reason"]


@pytest.fixture(params=["memory", "sqlite"])
def make(request, tmp_path):
    """Makes daemons with a program each."""
    made = []

    def one(name="node"):
        machine = Memory(Counter) if request.param == "memory" else OnDisk(Stored, tmp_path / name)
        made.append(Daemon(machine))
        return made[-1]

    yield one
    for daemon in made:
        daemon.stop()


@pytest.fixture
def daemon(make):
    made = make()
    made.shake_hands()
    return made


def test_one_latest_epoch(make):
    daemon = make()
    assert refusal(daemon.execute, b'["add",1]', epoch=1) == "STALE_EPOCH"
    first = daemon.shake_hands(5)
    assert (first.applied_index, first.cluster_id, first.execute_stream) == (0, CLUSTER, True)
    assert refusal(daemon.shake_hands, 5) == "EPOCH_NOT_LARGER"
    assert refusal(daemon.shake_hands, 6, cluster_id=b"x" * 16) == "OTHER_CLUSTER"
    assert refusal(daemon.shake_hands, 6, node_id=b"x" * 16) == "OTHER_NODE"
    assert refusal(daemon.shake_hands, 6, node_id=b"x") == "MALFORMED"
    assert refusal(daemon.shake_hands, 6, protocol_min=2, protocol_max=3) == "PROTOCOL"
    second = daemon.shake_hands(6)
    assert second.nonce == first.nonce != 0
    assert refusal(daemon.execute, b'["add",1]', epoch=5) == "STALE_EPOCH"


def test_every_entry_once_and_in_order(daemon):
    assert daemon.execute(b'["add",1]', None, b'["add",2]') == [(OK, b"1"), (OK, b""), (OK, b"3")]
    assert daemon.execute(b'["add",1]', None, b'["add",2]', b'["add",3]', first=1) == [
        (OK, b"1"),
        (OK, b""),
        (OK, b"3"),
        (OK, b"6"),
    ]
    assert refusal(daemon.execute, b'["add",1]', first=6) == "OUT_OF_ORDER"
    assert refusal(daemon.execute, b'["add",1]', first=4, term=2) == "OTHER_HISTORY"
    assert refusal(daemon.execute, b'["add",1]', first=2, term=2) == "OTHER_HISTORY"
    assert daemon.execute(b'["add",1]', first=5, floor=2) == [(OK, b"7")]
    assert daemon.execute(b'["add",1]', None, b'["add",2]', first=1) == [(ALREADY_APPLIED, b"")] * 2 + [(OK, b"3")]
    assert daemon.sum() == 7
    assert refusal(daemon.call, "Query", epoch=1, min_index=9, query=b"") == "BEHIND"


def test_a_command_that_fails_changes_nothing_and_stops_nobody(daemon, capfd):
    daemon.execute(b'["add",1]')
    assert daemon.execute(b'["add",-5]', b'["add",2]') == [(REJECTED, b"it would be below 0"), (OK, b"3")]
    assert capfd.readouterr().err == ""
    ((kind, text),) = (
        daemon.execute(b'["add","x"]') if isinstance(daemon.service.machine, Memory) else [(REJECTED, b"TypeError")]
    )
    assert kind == REJECTED and b"TypeError" in text
    for odd, answer in (
        (b" ", b'a command is a list in JSON, such as ["about"]: Expecting value'),
        (b"\0\xff", b"a command is a list in JSON"),
        (b"[" * 100_000, b"nested more than 100 levels deep"),
        (b'{"add":1}', b"a command is a list in JSON"),
        (b'[["add"],1]', b"a command is a list in JSON"),
        (b"[]", b"a command is a list in JSON"),
        (b'["add"]', b'missing a required argument: \'number\'. Write ["add", "number"]'),
        (b'["add",1,2]', b"too many positional arguments. Write"),
        (b'["__init__"]', b'there is no command "__init__": the query ["help"] lists all'),
        (b'["sum"]', b"sum is a query, and no command: it takes `raft-client query`"),
    ):
        ((kind, text),) = daemon.execute(odd)
        assert kind == REJECTED and answer in text, text
    assert daemon.ask(b'["add",1]').startswith(b"add is a command, and no query: it takes `raft-client entry`")
    assert daemon.sum() == 3
    reply = daemon.call("Query", epoch=1, query=b'["help"]')
    assert b'command [\\"add\\", \\"number\\"]' in reply.data


def test_clock_and_chance_are_the_same_everywhere(make):
    one, other = make("one"), make("other")
    for daemon in (one, other):
        daemon.shake_hands()
        daemon.execute(b'["add",1]')
    outcomes = one.execute(b'["about"]', b'["about"]')
    assert outcomes == other.execute(b'["about"]', b'["about"]')
    assert outcomes[0] != outcomes[1]
    if isinstance(one.service.machine, OnDisk):
        assert outcomes[0][1].startswith(b'["1970-01-01 00:00:02","1970-01-01",')
        everything = [daemon.call("Query", epoch=1, query=b'["all"]').data for daemon in (one, other)]
        assert everything[0] == everything[1]


def chunks_of(daemon):
    request = wire.message("state_machine.v1.SnapshotRequest")(
        epoch=daemon.epoch, format=daemon.service.machine.snapshot_format
    )
    return list(daemon.calls["Snapshot"](request, timeout=10))


def restore(daemon, chunks, **changes):
    make = wire.message("state_machine.v1.RestoreChunk")
    names = ("index", "term", "chunk", "data", "crc32c", "last")
    about = {"epoch": daemon.epoch, "format": daemon.service.machine.snapshot_format}
    sent = [make(**{**about, **{name: getattr(chunk, name) for name in names}, **changes}) for chunk in chunks]
    return daemon.calls["Restore"](iter(sent), timeout=10).applied_index


def test_a_snapshot_takes_the_place_of_a_state(make):
    old, new = make("old"), make("new")
    for daemon in (old, new):
        daemon.shake_hands()
    old.execute(*[b'["add",1]'] * 20)
    chunks = chunks_of(old)
    assert [chunk.chunk for chunk in chunks] == list(range(len(chunks))) and chunks[0].data == b"" and chunks[-1].last
    assert {(chunk.index, chunk.term) for chunk in chunks} == {(20, 1)}
    new.execute(b'["add",5]')
    for damaged, reason in (
        (chunks[:-1], "BAD_SNAPSHOT"),
        (chunks[:1] + chunks[2:], "BAD_SNAPSHOT"),
        (
            [
                chunks[0],
                type(chunks[1])(**{"chunk": 1, "data": b"x", "crc32c": google_crc32c.value(b"x"), "last": True}),
            ],
            "BAD_SNAPSHOT",
        ),
    ):
        assert refusal(restore, new, damaged) == reason
    assert refusal(restore, new, chunks, epoch=9) == "STALE_EPOCH"
    assert refusal(restore, new, chunks, format="x") == "FORMAT"
    assert new.sum() == 5
    assert restore(new, chunks) == 20
    new.index = 20
    assert new.sum() == 20
    assert new.execute(b'["add",1]', first=20) == [(ALREADY_APPLIED, b"")]
    assert new.execute(b'["about"]', b'["add",1]') == old.execute(b'["about"]', b'["add",1]')
    assert refusal(restore, new, chunks) == "AHEAD"
    assert new.shake_hands().cluster_id == CLUSTER


def test_a_program_knows_the_date(make):
    old, new = make("old"), make("new")
    for daemon in (old, new):
        daemon.shake_hands()
    ((kind, text),) = old.execute(b'["about"]', date=1_798_000_000_123)
    assert kind == OK and b"1798000000" in text
    date = b'{"$datetime":"2026-12-23T04:26:40.123000+00:00"}'
    assert old.ask(b'["date"]') == date
    restore(new, chunks_of(old))
    assert new.ask(b'["date"]') == date


def test_a_state_without_a_date_gets_one(tmp_path):
    daemon = Daemon(OnDisk(Stored, tmp_path))
    daemon.shake_hands()
    daemon.execute(b'["add",1]')
    daemon.stop()
    daemon.service.machine.db.close()
    daemon.service.machine._lock.close()
    with sqlite3.connect(tmp_path / "state-machine" / "state.sqlite") as older:
        older.execute("ALTER TABLE leeky_place DROP COLUMN unix_time_ms")
    daemon = Daemon(OnDisk(Stored, tmp_path))
    assert daemon.shake_hands().applied_index == 1
    daemon.execute(b'["add",1]', date=1_000)
    assert (daemon.sum(), daemon.ask(b'["date"]')) == (2, b'{"$datetime":"1970-01-01T00:00:01+00:00"}')
    daemon.stop()


def test_a_snapshot_that_is_written_slowly_is_not_silent(make, monkeypatch):
    monkeypatch.setattr(service, "SNAPSHOT_SIGN_SECONDS", 0.01)
    old, new = make("old"), make("new")
    for daemon in (old, new):
        daemon.shake_hands()
    old.execute(b'["add",1]')
    may_end = threading.Event()
    write = old.service.machine.snapshot

    def write_slowly():
        pieces = write()
        yield next(pieces)
        may_end.wait(10)
        yield from pieces

    old.service.machine.snapshot = write_slowly
    request = wire.message("state_machine.v1.SnapshotRequest")(
        epoch=old.epoch, format=old.service.machine.snapshot_format
    )
    chunks = []
    for chunk in old.calls["Snapshot"](request, timeout=10):
        chunks.append(chunk)
        if len(chunks) == 4:
            may_end.set()
    assert [chunk.data for chunk in chunks[:4]] == [b""] * 4
    assert restore(new, chunks) == 1


def test_a_state_in_sqlite_outlives_its_process(tmp_path):
    for start in range(3):
        daemon = Daemon(OnDisk(Stored, tmp_path))
        found = daemon.shake_hands()
        assert (found.applied_index, found.applied_term, found.durable) == (start * 2, min(start, 1), True)
        if start:
            assert daemon.execute(b'["add",1]', first=start * 2) == [(OK, b"%d" % start)]
        assert refusal(daemon.shake_hands, 9, node_id=b"x" * 16) == "OTHER_NODE"
        daemon.execute(None, b'["add",1]')
        with pytest.raises(SystemExit):
            OnDisk(Stored, tmp_path)
        daemon.stop()
        assert not list(tmp_path.rglob("snapshot-*")), "what a process that was killed has left"
        (tmp_path / "state-machine" / "snapshot-left").write_text("x")
        daemon.service.machine.db.close()
        daemon.service.machine._lock.close()
    (tmp_path / "state-machine.retired-0badf00d-1").mkdir()
    (tmp_path / "retired").write_text(NODE.hex() + "\n")
    assert OnDisk(Stored, tmp_path).applied == 0
    (kept,) = tmp_path.glob("state-machine.retired-*")
    assert (kept / "state.sqlite").exists()


def test_the_log_of_sqlite_shrinks_after_a_large_restore(tmp_path):
    old, new = Daemon(OnDisk(Stored, tmp_path / "old")), Daemon(OnDisk(Stored, tmp_path / "new"))
    old.shake_hands()
    new.shake_hands()
    old.execute(b'["sql","INSERT INTO luck VALUES (zeroblob(30000000))"]')
    restore(new, chunks_of(old))
    assert new.execute(b'["add",1]', first=2) == [(OK, b"1")]
    assert (tmp_path / "new/state-machine/state.sqlite-wal").stat().st_size < 20_000_000
    old.stop()
    new.stop()


def copy_state(old, new):
    with new.scratch() as file:
        file.writelines(old.snapshot())
        file.flush()
        new.switch(new.read(file), old.applied, old.term)


@pytest.mark.parametrize(
    "columns",
    [
        "a CHECK (a > CURRENT_TIMESTAMP)",
        "a CHECK (a > datetime('now'))",
        "a CHECK (size(a) > 0)",
        "a, b AS (size(a)) NOT NULL",
        "a COLLATE same UNIQUE",
    ],
)
def test_a_schema_that_needs_the_clock_or_functions_of_the_program_is_restored(tmp_path, columns):
    class Checked(Scripts):
        @command
        def fill(self):
            self.db.create_function("size", 1, len, deterministic=True)
            self.db.create_collation("same", lambda *_: 0)
            self.db.executescript(f"CREATE TABLE t (id, {columns}); INSERT INTO t (id, a) VALUES (7, '2001-01-01')")

    old, new = OnDisk(Checked, tmp_path / "old"), OnDisk(Checked, tmp_path / "new")
    assert kinds_of(old, b'["fill"]') == [OK]
    copy_state(old, new)
    assert new.query(b'["ids","t"]') == (OK, b"[7]")


@pytest.mark.parametrize(
    "statement",
    [
        "CREATE VIRTUAL TABLE words USING fts4(number, content=numbers)",
        "CREATE VIRTUAL TABLE words USING fts4(number, compress=pack, uncompress=unpack)",
        "ALTER TABLE numbers ADD day TEXT AS (json_extract(added, '$.day'))",
        "ALTER TABLE numbers ADD name TEXT DEFAULT TRUE",
    ],
)
def test_a_state_that_sqlite_accepts_and_cannot_verify_is_restored(tmp_path, statement):
    old, new = OnDisk(Stored, tmp_path / "old"), OnDisk(Stored, tmp_path / "new")
    assert kinds_of(old, b'["add",7]', b'["sql","%s"]' % statement.encode()) == [OK, OK]
    copy_state(old, new)
    assert new.query(b'["sum"]') == (OK, b"7")


def test_a_damaged_database_is_not_restored(tmp_path):
    old, new = OnDisk(Stored, tmp_path / "old"), OnDisk(Stored, tmp_path / "new")
    # The pages of this table now belong to nothing.
    old.db.own("PRAGMA writable_schema = ON")
    old.db.own("DELETE FROM sqlite_master WHERE tbl_name = 'once'")
    with pytest.raises(ValueError, match="damaged"):
        copy_state(old, new)


def test_a_damaged_row_is_not_restored(tmp_path):
    machine = OnDisk(Stored, tmp_path)
    assert kinds_of(machine, b"""["sql","INSERT INTO luck VALUES ('needle')"]""") == [OK]
    snapshot = bytearray(b"".join(machine.snapshot()))
    snapshot[snapshot.index(b"needle") - 1] ^= 0x40  # the length of that text
    with machine.scratch() as file:
        file.write(snapshot)
        file.flush()
        with pytest.raises(ValueError, match="damaged"):
            machine.read(file)


@pytest.mark.parametrize("word", ["NOW", b"now", "now\0x", "subsec", b"SubSecond"])
def test_no_word_for_the_present_reads_the_clock_of_the_node(word):
    class Fixed(Stored):
        now = 86_400.25

    asked = "SELECT datetime(?)", [word]
    with closing(sqlite3.connect(":memory:")) as plain:
        (real,) = plain.execute(*asked).fetchone()
    # The answer has the form that this version of SQLite gives. Old ones answer NULL to `subsec`.
    assert Fixed().db.execute(*asked).fetchone()[0] == (real and "1970-01-02 00:00:00.250"[: len(real)])


def test_the_message_of_a_trigger_is_not_taken_for_trouble_of_the_disk(tmp_path):
    trigger = b"CREATE TRIGGER shut BEFORE INSERT ON numbers BEGIN SELECT RAISE(ABORT, 'database is locked'); END"
    assert kinds_of(OnDisk(Stored, tmp_path), b'["sql","%s"]' % trigger, b'["add",1]') == [OK, REJECTED]


def test_a_schema_that_comes_too_late_is_named(tmp_path, capfd):
    machine = OnDisk(Stored, tmp_path)
    machine.db.close()
    machine._lock.close()
    assert "schema" not in capfd.readouterr().err
    later = Stored.schema.replace("number INTEGER", "more, number INTEGER") + "CREATE TABLE new (id);"
    OnDisk(type("Later", (Stored,), {"schema": later}), tmp_path)
    assert "`schema` names new.id, numbers.more, and the state has none" in capfd.readouterr().err


def test_sqlite_commits_and_rolls_back_by_itself(tmp_path, capfd):
    daemon = Daemon(OnDisk(Stored, tmp_path))
    daemon.shake_hands()
    for statement in (
        "COMMIT",
        "ROLLBACK",
        "SAVEPOINT x",
        "PRAGMA foreign_keys = 0",
        "DROP TABLE leeky_place",
        "SELECT total_changes()",
        "CREATE TEMP TABLE only_here (x)",
        "SELECT datetime('now', 'localtime')",
    ):
        ((kind, _),) = daemon.execute(b'["sql","%s"]' % statement.encode())
        assert kind == REJECTED, statement
    for statement in ("INSERT INTO luck VALUES (1)", "CREATE TABLE new (x)"):
        reply = daemon.call("Query", epoch=1, query=b'["ask","%s"]' % statement.encode())
        assert (reply.kind, reply.data) == (REJECTED, state.QUERY_CHANGES.encode())
    # The transaction of the whole batch ends in the middle, and the others are run again.
    assert daemon.execute(b'["add",1]', b'["twice"]', b'["add",2]')[0] == (OK, b"1")
    ((first, _), (second, _), third) = daemon.execute(b'["add",1]', b'["twice"]', b'["add",2]', first=daemon.index - 2)
    assert (first, second, third) == (OK, REJECTED, (OK, b"3"))
    assert daemon.execute(b'["sql","SELECT count(*) FROM once"]') == [(OK, b"[[0]]")]
    machine = daemon.service.machine
    deadline = time.monotonic() + 10
    while machine.durable_index < machine.applied:
        assert time.monotonic() < deadline
        time.sleep(0.05)
    daemon.stop()


class Scripts(ReplicatedSQLite):
    schema = "CREATE TABLE parents (id INTEGER PRIMARY KEY)"

    @command
    def run(self, script):
        self.db.executescript(script)

    @command
    def attempt(self, script):
        try:
            with self.db:
                self.db.executescript(script)
        except sqlite3.IntegrityError:
            pass

    @command
    def refuse_at_first_row(self, statement):
        rows = self.db.execute(statement)
        raise Refused(str(next(rows)[0]))

    @query
    def ids(self, table):
        return [id for (id,) in self.db.execute(f"SELECT id FROM {table} ORDER BY id")]


@pytest.mark.parametrize("batch", [1, 2, 3, 8])
def test_a_deferred_foreign_key_is_checked_after_each_command_in_batches_of_any_size(tmp_path, batch):
    scripts = [
        (b"CREATE TABLE children (id REFERENCES parents deferrable initially deferred)", OK),
        (b"INSERT INTO children VALUES (1)", REJECTED),
        (b"INSERT INTO parents VALUES (1)", OK),
        (b"INSERT INTO children VALUES (2); INSERT INTO parents VALUES (2)", OK),
        (b"DELETE FROM parents", REJECTED),
        # SQLite remembers the violation, although all keys are right in the end.
        (b"DROP TABLE parents; CREATE TABLE parents AS SELECT 2 AS id", REJECTED),
        (b"DROP TABLE parents", REJECTED),
        (b"SELECT 1", OK),
    ]
    daemon = Daemon(OnDisk(Scripts, tmp_path))
    daemon.shake_hands()
    for first in range(0, len(scripts), batch):
        some = scripts[first : first + batch]
        outcomes = daemon.execute(*(b'["run","%s"]' % script for script, _ in some))
        assert [kind for kind, _ in outcomes] == [kind for _, kind in some]
    for table, ids in ((b"parents", b"[1,2]"), (b"children", b"[2]")):
        assert daemon.call("Query", epoch=1, query=b'["ids","%s"]' % table).data == ids
    daemon.stop()


def kinds_of(machine, *commands):
    entries = [Committed(machine.applied + 1 + n, 1, 1000, text) for n, text in enumerate(commands)]
    return [outcome.kind for outcome in machine.execute(entries, 0)]


def test_timers_that_violate_a_deferred_key_do_not_hinder_commands_also_after_a_restart(tmp_path):
    class Orphans(Scripts):
        schema = Scripts.schema + "; CREATE TABLE children (id REFERENCES parents DEFERRABLE INITIALLY DEFERRED)"

        @timer(at=lambda self: 0)
        def orphan(self):
            self.db.execute("INSERT INTO children VALUES (9)")

        @timer(at=lambda self: 0)
        def another_orphan(self):
            self.db.execute("INSERT INTO children VALUES (7)")

    for parents in (b"[1]", b"[1,2]"):
        machine = OnDisk(Orphans, tmp_path)
        commands = b'["run","INSERT INTO children VALUES (8)"]', b'["run","INSERT INTO parents VALUES (NULL)"]'
        assert kinds_of(machine, *commands) == [REJECTED, OK]
        assert machine.query(b'["ids","parents"]') == (OK, parents)
        assert machine.query(b'["ids","children"]') == (OK, b"[]")
        machine._lock.close()


def test_a_command_is_taken_back_while_it_reads_the_rows_that_it_has_changed(tmp_path):
    machine = OnDisk(Scripts, tmp_path)
    refusing = b'["refuse_at_first_row","INSERT INTO parents VALUES (1), (2), (3) RETURNING id"]'
    assert kinds_of(machine, refusing) == [REJECTED]
    assert machine.query(b'["ids","parents"]') == (OK, b"[]")


@pytest.mark.skipif(sys.version_info < (3, 11), reason="Python has no blobopen")
def test_a_command_is_taken_back_while_it_has_a_blob_open(tmp_path):
    class Blobs(Scripts):
        schema = "CREATE TABLE blobs (content); INSERT INTO blobs VALUES (zeroblob(2))"

        @command
        def write(self, text):
            blob = self.db.blobopen("blobs", "content", 1)
            blob.write(text.encode())

    assert kinds_of(OnDisk(Blobs, tmp_path), b'["write","too long"]', b'["write","ok"]') == [REJECTED, OK]


def test_sqlite_warns_once_where_it_differs_from_plain_sqlite3(tmp_path, capfd):
    machine = OnDisk(Scripts, tmp_path)

    def warning_for(script):
        assert kinds_of(machine, b'["attempt","%s"]' % script) == [OK]
        return capfd.readouterr().err

    assert warning_for(b"INSERT INTO parents VALUES (1); /* a; */ -- only comments; are left") == ""
    assert "was not run" in warning_for(b"INSERT INTO parents VALUES (9) -- no semicolon")
    twice = b"INSERT INTO parents VALUES (NULL); INSERT INTO parents VALUES (1)"
    assert "takes nothing back" in warning_for(twice)
    assert warning_for(twice) == ""
    assert machine.query(b'["ids","parents"]') == (OK, b"[1,2,3]")
    assert warning_for(b"CREATE TABLE old (x); ALTER TABLE old RENAME TO new") == ""
    assert "in `temp`" in warning_for(b"CREATE TABLE temp.only_here (x)")
    machine.db.row_factory = None
    assert "row_factory" in warning_for(b"SELECT 1")


def run_python(program, *options, **environment):
    done = subprocess.run(
        [sys.executable, *options, "-c", program, str(Path(__file__).parent)],
        env={**os.environ, **environment},
        capture_output=True,
        text=True,
        timeout=60,
    )
    return done.returncode, done.stdout + done.stderr


@pytest.mark.skipif(
    sys.version_info < (3, 10), reason="Python does not know its options, and starts again without them"
)
def test_a_process_without_a_fixed_order_of_sets_does_not_serve():
    program = "from leeky.service import _begin_alike; _begin_alike(); print({'a', 'b', 'c', 'd'})"
    assert len({run_python(program) for _ in range(5)}) == 1
    for option in ("-E", "-I"):
        code, text = run_python(program, option)
        assert code == 1 and "-E or -I" in text


def test_a_failed_sync_ends_the_process(tmp_path):
    program = f"""
import os, pathlib, sys
sys.path.insert(0, sys.argv[1])
from test_service import *
machine = OnDisk(Stored, pathlib.Path({str(tmp_path)!r}))

def fail(descriptor):
    raise OSError(5, "I/O error")

os.fsync = fail
machine.bind(CLUSTER, NODE)
"""
    code, text = run_python(program)
    assert code == service.FAILED and "the disk failed" in text


def test_what_a_failed_sync_left_is_written_again(tmp_path):
    test_a_failed_sync_ends_the_process(tmp_path)
    log = tmp_path / "state-machine/state.sqlite-wal"
    before = log.read_bytes()
    os.utime(log, (0, 0))
    machine = OnDisk(Stored, tmp_path)
    assert log.stat().st_mtime > 0
    assert (log.read_bytes(), machine.cluster) == (before, CLUSTER)


def test_the_data_directory_need_not_be_readable(tmp_path, monkeypatch):
    def refuse_it(path, flags, real_open=os.open):
        if path == tmp_path:
            raise PermissionError
        return real_open(path, flags)

    # Permissions would not stop root.
    monkeypatch.setattr(os, "open", refuse_it)
    machine = OnDisk(Stored, tmp_path)
    machine.bind(CLUSTER, NODE)
    assert machine.cluster == CLUSTER


ENDLESS = """
import sys
sys.path.insert(0, sys.argv[1])
from test_service import *
service.RUN_SECONDS_MAX = 0.5

class Endless(Replicated):
    @command
    def python(self):
        while True:
            pass

    @command
    def c(self):
        return sum(range(10**14))

machine = Memory(Endless)
daemon = Daemon(machine)
threading.Thread(target=daemon.service.watch).start()
daemon.shake_hands()
daemon.execute(None, b'["%s"]')
"""


def test_an_endless_command_ends_the_process_and_is_named():
    code, text = run_python(ENDLESS % "python")
    assert code == service.FAILED and "entry 2 still runs after" in text and "raft-client skip 2" in text
    assert "in python" in text
    code, text = run_python(ENDLESS % "c")
    assert code == 1 and "in c" in text


def test_an_endless_command_is_noticed_after_a_lack_of_threads():
    refuse_threads = """
def refuse(*_, **__):
    raise RuntimeError("unable to start watchdog thread")
service.faulthandler.dump_traceback_later = refuse
machine ="""
    code, text = run_python(ENDLESS.replace("\nmachine =", refuse_threads) % "python")
    assert code == service.FAILED and "entry 2 still runs after" in text


WITHOUT_THREADS = """
import sys
sys.path.insert(0, sys.argv[1])
from test_service import *

def refuse(_):
    raise RuntimeError("can't start new thread")

served, address = service.Service(Memory(Counter)), "unix:{socket}"
if {at_start}:
    threading.Thread.start = refuse
server = service.start(served, address)
threading.Thread.start = refuse
grpc.insecure_channel(address).unary_unary("/leeky.state_machine.v1.StateMachine/Handshake")(b"", timeout=20)
"""


@pytest.mark.parametrize("at_start", [True, False])
def test_a_lack_of_threads_ends_the_process(tmp_path, at_start):
    code, text = run_python(WITHOUT_THREADS.format(socket=tmp_path / "s", at_start=at_start))
    assert code == service.FAILED and "can't start new thread" in text, text


def test_a_server_that_listens_and_does_not_answer_ends_the_process(tmp_path):
    program = f"""
import socket
from leeky import service

service.START_SECONDS = 0.1
listener = socket.socket(socket.AF_UNIX)
listener.bind("{tmp_path}/s")
listener.listen()
service._check_server("unix:{tmp_path}/s")
"""
    code, text = run_python(program)
    assert code == service.FAILED and "gRPC does not answer" in text, text


def test_a_full_disk_is_no_answer_whatever_the_author_makes_of_it(tmp_path):
    class Hiding(ReplicatedSQLite):
        schema = "CREATE TABLE texts (text)"

        @command
        def add(self, length):
            try:
                self.db.execute("INSERT INTO texts VALUES (?)", ["x" * length])
            except sqlite3.Error:
                return "it did not work"

        @command
        def count(self):
            return self.db.execute("SELECT count(*) FROM texts").fetchone()[0]

    machine = OnDisk(Hiding, tmp_path)
    machine.db.own("PRAGMA max_page_count = 20")
    assert machine.execute([Committed(1, 1, 1, b'["add",5]')], 0)[0].kind == OK
    with pytest.raises(sqlite3.OperationalError, match="full"):
        machine.execute([Committed(2, 1, 1, b'["add",500000]')], 0)


def test_results_in_a_database_have_a_limit(tmp_path, monkeypatch):
    monkeypatch.setattr(sqlite, "OUTCOMES_BYTES_MAX", 20_000)
    machine = OnDisk(Stored, tmp_path)
    for index in range(1, 101):
        machine.execute([Committed(index, 1, 1, b'["sql","SELECT hex(zeroblob(400))"]')], 0)
        kept = [known for known in range(1, index + 1) if machine.outcome(known)]
        assert kept == list(range(machine.floor + 1, index + 1)) and len(kept) <= 20
    assert len(kept) >= 9


def test_the_stack_ends_at_the_same_depth_for_all_calls(make):
    daemon = make()
    daemon.shake_hands()
    depths = {daemon.execute(b'["depth"]')[0], daemon.execute(None, b'["depth"]')[1]}
    fields = {"index": daemon.index + 1, "term": 1, "command": b'["depth"]'}
    call = wire.message("state_machine.v1.ExecuteRequest")(epoch=1, entries=[fields])
    ((reply),) = daemon.calls["ExecuteStream"](iter([call]), timeout=10)
    depths.add((reply.outcomes[0].kind, reply.outcomes[0].data))
    ((kind, depth),) = depths
    assert kind == OK and int(depth) > 1000


def test_the_program_of_the_guide():
    guide = (Path(__file__).parents[2] / "README.md").read_text()
    blocks = [block.split("```")[0] for block in guide.split("```python\n")]
    module = sys.modules["guide"] = types.ModuleType("guide")
    exec(next(block for block in blocks if "class Jobs(Replicated)" in block), vars(module))
    methods = next(block for block in blocks if "@timer" in block)
    exec(f"from leeky import timer\nclass Seats(Replicated):\n    held = {{1: 30, 2: 60}}\n{methods}", vars(module))
    seats = module.Seats()
    module.Seats.log_time = seats.next_end()
    seats.free()
    assert (seats.held, seats.next_end()) == ({2: 60}, 60)
    daemon = Daemon(Memory(module.Jobs))
    daemon.shake_hands()
    found = daemon.execute(b'["push","a"]', b'["push","b"]', b'["pop"]', b'["pop"]', b'["pop"]')
    assert found[2:] == [(OK, b'"a"'), (OK, b'"b"'), (REJECTED, b"there is no job")]
    daemon.stop()


class Silent(Replicated):
    """Its commands answer nothing, so only the state tells whether nodes differ."""

    last = ""

    @command
    def keep(self, text):
        self.last = text

    @query
    def state_hash(self):
        return self.last


def test_states_are_compared_if_the_program_says_what_belongs_to_them(make):
    def hashes(daemon, *texts):
        daemon.shake_hands()
        for index, text in enumerate(texts, 1):
            entry = {"index": index, "term": 1, "command": b'["keep", "%s"]' % text}
            reply = daemon.call("Execute", epoch=daemon.epoch, entries=[entry])
            yield reply.state_hash if reply.HasField("state_hash") else None

    one, two = Daemon(Memory(Silent)), Daemon(Memory(Silent))
    try:
        first, second = list(hashes(one, b"a", b"b")), list(hashes(two, b"a", b"c"))
        assert first[0] == second[0] is not None
        assert first[1] != second[1]
        assert list(hashes(make(), b"a")) == [None]
    finally:
        one.stop()
        two.stop()


def test_a_batch_that_comes_again_does_not_wait_for_its_hash_again():
    daemon = Daemon(Memory(Silent))
    daemon.shake_hands()
    entry = {"index": 1, "term": 1, "command": b'["keep", "a"]'}
    replies = [daemon.call("Execute", epoch=daemon.epoch, entries=[entry]) for _ in range(2)]
    daemon.stop()
    assert [reply.HasField("state_hash") for reply in replies] == [True, False]


def test_a_query_that_meets_trouble_of_the_node_says_which():
    class Greedy(Silent):
        @query
        def everything(self):
            raise MemoryError("no room for the answer" + "!" * 100_000)

    daemon = Daemon(Memory(Greedy))
    daemon.shake_hands()
    with pytest.raises(grpc.RpcError, match=r"failed for MemoryError.*no room for the answer"):
        daemon.call("Query", epoch=daemon.epoch, query=b'["everything"]')
    daemon.stop()


def test_a_daemon_may_ping_while_all_is_quiet():
    """Those of older releases do. An ordinary server ends the connection of such a client, here after 5 s."""
    daemon, ended = Daemon(Memory(Counter)), threading.Event()
    often = [("grpc.keepalive_time_ms", 1000), ("grpc.http2.max_pings_without_data", 0)]
    with grpc.insecure_channel(f"unix:{daemon.folder}", often) as channel:
        path, *_ = wire.methods("state_machine.v1.StateMachine")["ExecuteStream"]
        stream = channel.stream_stream(path)(iter(ended.wait, True))
        stream.add_callback(ended.set)
        assert not ended.wait(7), stream
        ended.set()
    daemon.stop()


def test_a_signal_that_another_thread_gets_ends_the_program():
    program = """
import signal, threading
from leeky import service

wait_for_order = service._order_to_end()
# By then the main thread waits.
threading.Timer(0.2, lambda: signal.pthread_kill(threading.get_ident(), signal.SIGTERM)).start()
wait_for_order()
"""
    assert run_python(program) == (0, "")


def test_a_query_is_not_run_after_its_caller_has_gone(make, monkeypatch):
    daemon = make()
    daemon.shake_hands()
    queries = []
    monkeypatch.setattr(daemon.service.machine, "query", lambda text: queries.append(text) or (OK, b""))
    call = wire.message("state_machine.v1.QueryRequest")(epoch=daemon.epoch, query=b"late")
    context = Mock(peer=lambda: "unix:", is_active=lambda: False, abort=Mock(side_effect=grpc.RpcError))
    with pytest.raises(grpc.RpcError):
        daemon.service.Query(call, context)
    daemon.ask(b"in time")
    assert queries == [b"in time"]


def test_a_batch_that_waits_for_a_slow_query_is_refused_before_the_daemon_blames_it(make, monkeypatch):
    daemon = make()
    daemon.shake_hands()
    acquire = Mock(return_value=False)
    monkeypatch.setattr(daemon.service, "_turn", Mock(acquire=acquire))
    context = Mock(peer=lambda: "unix:", abort=Mock(side_effect=grpc.RpcError))
    with pytest.raises(grpc.RpcError):
        daemon.service.Execute(wire.message("state_machine.v1.ExecuteRequest")(epoch=daemon.epoch), context)
    assert acquire.call_args.kwargs["timeout"] <= 5, "the daemon gives the whole call 10 s"
