"""Programs whose state is a database of SQLite."""

from __future__ import annotations

import fcntl
import os
import shutil
import sqlite3
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import IO, Any, Callable
from weakref import WeakSet

from . import state
from .errors import Refused
from .machine import OUTCOME_BYTES, OUTCOMES_BYTES_MAX, Committed, LostBatch, Machine, Outcome, pieces_of
from .replicated import Program, Replicated, is_trouble_of_this_node

#: How long a commit may wait for the disk. What a crash takes back until then comes again from the log.
SYNC_SECONDS = 2.0

#: SQLite cuts its write-ahead log back to this size. A restore makes that file as large as the whole state.
WAL_BYTES_KEPT = 16 << 20

#: The words for which SQLite reads the clock, each with the modifiers that give the same result from Unix time.
_PRESENT = {"now": ["unixepoch"], "subsec": ["unixepoch", "subsec"], "subsecond": ["unixepoch", "subsec"]}


class ReplicatedSQLite(Replicated):
    """A program whose state is the database ``self.db``, and outlives the process.

    ::

        class Notes(ReplicatedSQLite):
            schema = "CREATE TABLE notes (id INTEGER PRIMARY KEY, text TEXT NOT NULL)"

            @command
            def add(self, text):
                return self.db.execute("INSERT INTO notes (text) VALUES (?)", [text]).lastrowid

    ``schema`` runs once, when the state begins; a later version of the program adds tables in a command. Each command
    is a transaction, and an exception takes it back, so there is no ``BEGIN`` and no ``COMMIT`` in it. Foreign keys are
    enforced, and rows are of :class:`sqlite3.Row`. ``random()``, ``datetime('now')``, ``CURRENT_TIMESTAMP`` and their
    like answer from :attr:`~Replicated.random` and :attr:`~Replicated.now`, in defaults and triggers as well.
    While ``schema`` runs, the date is in 1970, and random numbers are the same in every cluster.

    Unlike in plain ``sqlite3``, ``with self.db`` takes nothing back, and the last statement of a script needs its
    semicolon if a ``--`` comment follows.
    """

    #: The statements that make the tables.
    schema: str = ""

    db: Database

    def __init_subclass__(cls) -> None:
        for name in state.mutable_values(cls):
            raise TypeError(f"{cls.__name__}.{name} can change, and all state of this program is in self.db")
        if "__init__" in vars(cls):
            raise TypeError(f"{cls.__name__} needs no __init__: its tables are made in `schema`")

    def __new__(cls: type[Program], database: Database | None = None) -> Program:
        program = super().__new__(cls)  # type: ignore[misc]
        vars(program)["db"] = database or Database(":memory:")
        program.db.program = program
        if database is None:
            # An object that the author made, for a test: all its commands are one transaction.
            database = program.db
            database.own("BEGIN")
            database.executescript(cls.schema)  # type: ignore[attr-defined]
        return program  # type: ignore[no-any-return]

    def __setattr__(self, name: str, value: Any) -> None:
        raise TypeError(f"all state of this program is in self.db: self.{name} would be lost when the process ends")


class Database(sqlite3.Connection):
    """The connection of a program. It ends no transaction, and asks no clock and no chance."""

    program: Replicated

    def __init__(self, path: str) -> None:
        super().__init__(path, isolation_level=None, check_same_thread=False)
        self.row_factory = sqlite3.Row
        self._is_own = False
        self._warnings: set[str] = set()
        self._printed: set[str] = set()
        self._cursors: WeakSet[Any] = WeakSet()
        #: There may be a foreign key that SQLite checks only at a commit.
        self._may_defer = False
        #: The last trouble of this node that a statement of the running command has met.
        self.trouble: BaseException | None = None
        self._dates = sqlite3.connect(":memory:", check_same_thread=False)
        for name in ("date", "time", "datetime", "julianday", "unixepoch", "strftime"):
            self.create_function(name, -1, lambda *arguments, name=name: self._date(name, *arguments))
        for name, function in (("date", "date"), ("time", "time"), ("timestamp", "datetime")):
            self.create_function(f"current_{name}", 0, lambda function=function: self._date(function))
        self.create_function("random", 0, lambda: self.program.random.getrandbits(64) - (1 << 63))
        self.create_function("randomblob", 1, lambda length: self.program.random.randbytes(max(length, 1)))
        for name in ("timediff", "total_changes", "sqlite_version", "sqlite_source_id"):
            self.create_function(name, -1, lambda *_arguments, name=name: _refuse(name))
        self.set_authorizer(self._authorize)
        self.own("PRAGMA foreign_keys = ON")

    def _date(self, name: str, *arguments: Any) -> Any:
        start = 1 if name == "strftime" else 0
        values = list(arguments)
        if len(values) <= start:
            values.append("now")
        if any(str(value).lower() in ("localtime", "utc") for value in values):
            _refuse(f"{name}() with the time zone")
        if modifiers := _PRESENT.get(_as_word(values[start])):
            values[start : start + 1] = [self.program.now, *modifiers]
        marks = ", ".join("?" * len(values))
        return self._dates.execute(f"SELECT {name}({marks})", values).fetchone()[0]

    def _authorize(self, action: int, first: str | None, _second: Any, database: str | None, _trigger: Any) -> int:
        # For `CREATE TABLE temp.x`, SQLite reports none of the actions that are refused below.
        if action == sqlite3.SQLITE_INSERT and database == "temp":
            self._warnings.add("no snapshot has what is in `temp`: nodes will differ unless the same call drops it")
        # What is temporary, and so in no snapshot.
        # PRAGMA, BEGIN and the like, ATTACH, DETACH, SAVEPOINT; and the package's own tables.
        is_reserved = action in (3, 4, 5, 6, 19, 22, 24, 25, 32) or (first or "").startswith("leeky_")
        return sqlite3.SQLITE_DENY if is_reserved and not self._is_own else sqlite3.SQLITE_OK

    def own(self, sql: str, parameters: Any = ()) -> sqlite3.Cursor:
        """Run a statement of the package."""
        self._is_own = True
        try:
            # Python keeps prepared statements by their text: the author must not get this one.
            return sqlite3.Cursor(self).execute(sql + " /* leeky */", parameters)
        finally:
            self._is_own = False

    def cursor(self, *_factory: Any) -> Cursor:  # type: ignore[override]
        cursor = Cursor(self)
        cursor.row_factory = self.row_factory
        self._cursors.add(cursor)
        return cursor

    def blobopen(self, *place: Any, **options: Any) -> Any:
        blob = getattr(super(), "blobopen")(*place, **options)  # noqa: B009 (only since Python 3.11)
        self._cursors.add(blob)
        return blob

    def _close_cursors(self) -> None:
        """Close the cursors and blobs that the author has left open. No savepoint can end before them."""
        if self._cursors:
            for cursor in list(self._cursors):
                cursor.close()
            self._cursors.clear()

    def execute(self, sql: str, *parameters: Any) -> Cursor:
        return self.cursor().execute(sql, *parameters)

    def executemany(self, sql: str, parameters: Any) -> Cursor:
        return self.cursor().executemany(sql, parameters)

    def executescript(self, script: str) -> Cursor:
        return self.cursor().executescript(script)

    def commit(self) -> None:
        """Do nothing: each command is committed when it ends."""

    def rollback(self) -> None:
        """Refuse: an exception takes a command back."""
        raise sqlite3.ProgrammingError('to take a command back, raise an exception: raise Refused("reason")')

    def __enter__(self) -> Database:
        return self

    def __exit__(self, kind: Any, *_error: Any) -> Any:
        if kind:
            self._warnings.add("`with self.db` takes nothing back: changes stay if the command catches the exception")
        return False

    def _print_warnings(self) -> None:
        """Tell the author once of each use of this connection that is probably a mistake.

        None can be refused or corrected: all versions of this package must make the same state from the same log.
        """
        if self.row_factory is not sqlite3.Row or self.text_factory is not str:
            self._warnings.add("a restart resets row_factory and text_factory, so nodes may differ: set them back")
        for text in sorted(self._warnings - self._printed):
            self._printed.add(text)
            with suppress(OSError):  # The log may be full or closed.
                print(f"leeky: {text}", file=sys.stderr)


class Cursor(sqlite3.Cursor):
    """Runs the author's statements. Trouble of this node is remembered, for the author may catch the exception."""

    connection: Database

    def _noting(self, function: Callable[..., Any], *arguments: Any) -> Any:
        try:
            return function(self, *arguments)
        except (sqlite3.Error, MemoryError) as error:
            if is_trouble_of_this_node(error):
                self.connection.trouble = error
            raise

    def fetchone(self) -> Any:
        return self._noting(sqlite3.Cursor.fetchone)

    def fetchmany(self, *size: Any, **named: Any) -> Any:
        return self._noting(lambda cursor: sqlite3.Cursor.fetchmany(cursor, *size, **named))

    def fetchall(self) -> Any:
        return self._noting(sqlite3.Cursor.fetchall)

    def __next__(self) -> Any:
        return self._noting(sqlite3.Cursor.__next__)

    def _check(self, sql: str) -> None:
        text = str(sql).lower()
        self.connection._may_defer |= "deferred" in text and "deferrable" in text
        if not self.connection.in_transaction:
            raise sqlite3.ProgrammingError(
                "a ROLLBACK within a statement or trigger has ended the transaction: use ABORT there"
            )

    def execute(self, sql: str, *parameters: Any) -> Cursor:
        self._check(sql)
        return self._noting(sqlite3.Cursor.execute, sql, *parameters)  # type: ignore[no-any-return]

    def executemany(self, sql: str, parameters: Any) -> Cursor:
        self._check(sql)
        return self._noting(sqlite3.Cursor.executemany, sql, parameters)  # type: ignore[no-any-return]

    def executescript(self, script: str) -> Cursor:
        # The function of the base class would commit first.
        statement = ""
        for part in script.split(";"):
            statement += part
            if statement.strip() and (sqlite3.complete_statement(statement + ";")):
                self.execute(statement)
                statement = ""
            else:
                statement += ";"
        # Warn unless the rest is only comments. Newer SQLite wants the end of the line after a comment.
        if not sqlite3.complete_statement(f";{statement}\n"):
            self.connection._warnings.add("the last statement of a script was not run: put ; before a comment")
        return self


def _as_word(value: Any) -> str:
    """An argument of a date function as SQLite reads it: a blob counts as text, and a zero byte ends it."""
    text = value.decode("ascii", "replace") if isinstance(value, bytes) else str(value)
    return text.partition("\0")[0].lower()


def _refuse(what: str) -> None:
    # The exception's text does not reach the author: SQLite replaces it.
    print(f"leeky: {what} does not give the same answer on all nodes, and is refused", file=sys.stderr)
    raise ValueError(what)


_OUTCOMES = 'CREATE TABLE leeky_outcomes ("index" INTEGER PRIMARY KEY, term, kind, data)'
_PLACE = ("applied", "term", "floor", "cluster", "node", "log_time_ms", "unix_time_ms")


class _Violation:
    """Finds out which part of an entry violates a deferred foreign key: its command, or a timer. SQLite does not say.

    The entry runs again without each part in turn, then without all timers, and at last without all parts.
    """

    def __init__(self) -> None:
        #: The parts that have succeeded in the latest run, as :attr:`Machine.doing` names them.
        self.kept: list[str] = []
        #: The parts that must not run.
        self.refused: set[str] = set()
        self._seen: set[str] = set()
        self._tried = [self.refused]

    def try_next(self) -> bool:
        """After a failed commit, choose other parts to refuse. Returns whether any choice was left."""
        self._seen = self._seen.union(self.kept)
        timers = {part for part in self._seen if part.startswith("the timer")}
        for parts in [*({part} for part in sorted(self._seen)), timers, self._seen]:
            if parts not in self._tried:
                self._tried.append(parts)
                self.refused = parts
                return True
        return False


class OnDisk(Machine):
    """A program in a file. State, outcomes and place in the log are written in one transaction."""

    durable = True
    snapshot_format = "leeky-sqlite-1"

    def __init__(self, program: type[Replicated], data: Path) -> None:
        super().__init__(program)
        #: What outcomes take, or more: those that the daemon lets go are not subtracted at once.
        self._outcomes_bytes = OUTCOMES_BYTES_MAX
        #: What has ended the transaction of the batch that is run.
        self._enders: set[str] = set()
        self._violation = _Violation()
        self.folder = data / "state-machine"
        self._open()
        if self.node and self.node == _retired(data):
            # The node goes on under another identity, and its state begins anew. Only the last old state is kept.
            self.db.close()
            for older in data.glob("state-machine.retired-*"):
                shutil.rmtree(older, ignore_errors=True)
            self.folder.rename(f"{self.folder}.retired-{self.node.hex()[:8]}-{time.time_ns()}")
            self._open()
        self._is_dirty = threading.Event()
        threading.Thread(target=self._sync_for_ever, daemon=True).start()

    def _open(self) -> None:
        self.folder.mkdir(parents=True, exist_ok=True)
        self._lock = open(self.folder / "lock", "w")
        try:
            fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            raise SystemExit(f"leeky: {self.folder} is in use by another state machine") from None
        for left in self.folder.glob("snapshot-*"):
            left.unlink()  # by a process that was killed
        _write_again(self.folder / "state.sqlite-wal")
        self.db = Database(str(self.folder / "state.sqlite"))
        self.db.own("PRAGMA journal_mode = WAL")
        self.db.own(f"PRAGMA journal_size_limit = {WAL_BYTES_KEPT}")
        # Commits are synced by `_sync_for_ever`, many at a time.
        self.db.own("PRAGMA synchronous = NORMAL")
        self.program = self.type(self.db)
        if not self.db.own("SELECT 1 FROM sqlite_master WHERE name = 'leeky_place'").fetchone():
            self.db.own("BEGIN IMMEDIATE")
            self.db.own(f"CREATE TABLE leeky_place ({', '.join(_PLACE)})")
            self.db.own("INSERT INTO leeky_place VALUES (0, 0, 0, x'', x'', 0, 0)")
            self.db.own(_OUTCOMES)
            self.db.executescript(self.type.schema)  # type: ignore[attr-defined]
            self.db.own("COMMIT")
        _complete(self.db.own)
        missing = sorted(_columns(self.type().db) - _columns(self.db))  # type: ignore[attr-defined]
        if missing:
            print(
                f"leeky: `schema` names {', '.join(missing)}, and the state has none. It runs only when a state "
                "begins: a later version of the program adds tables and columns in a command",
                file=sys.stderr,
            )
        self._load()
        # It stays open: a new descriptor would not report an error that a sync by SQLite has already seen.
        self._wal = open(self.folder / "state.sqlite-wal", "rb")
        self.sync()
        _sync(self.folder)
        # The data directory may belong to another user, who does not let this one read it.
        with suppress(PermissionError):
            _sync(self.folder.parent)

    def _load(self) -> None:
        place = self.db.own(f"SELECT {', '.join(_PLACE)} FROM leeky_place").fetchone()
        for name, value in zip(_PLACE, place):
            setattr(self, name, value)
        deferred = self.db.own("SELECT 1 FROM sqlite_master WHERE sql LIKE '%deferrable%deferred%'")
        self.db._may_defer = bool(deferred.fetchall())

    def _store(self, **place: Any) -> None:
        names = ", ".join(f"{name} = ?" for name in place)
        self.db.own(f"UPDATE leeky_place SET {names}", list(place.values()))

    # ---- durability ----

    @property
    def durable_index(self) -> int:
        return self._durable

    def sync(self) -> None:
        """Write all commits to the disk. Needs no lock."""
        applied = self.applied
        try:
            os.fsync(self._wal.fileno())
        except OSError as error:
            # After a failed sync nobody knows what is on the disk, and the next one may succeed without it.
            print(f"leeky: the disk failed, so this process ends: {error}", file=sys.stderr, flush=True)
            os._exit(70)
        self._durable = applied

    def _sync_for_ever(self) -> None:
        while True:
            self._is_dirty.wait()
            time.sleep(SYNC_SECONDS)
            self._is_dirty.clear()
            self.sync()

    # ---- entries ----

    @property
    def trouble(self) -> BaseException | None:
        return self.db.trouble

    @property
    def has_lost_batch(self) -> bool:
        return self._is_in_batch and not self.db.in_transaction

    def bind(self, cluster: bytes, node: bytes) -> None:
        self._store(cluster=cluster, node=node)
        super().bind(cluster, node)
        self.sync()

    def execute(self, entries: list[Committed], floor: int) -> list[Outcome]:
        self._enders.clear()
        outcomes: list[Outcome] = []
        while True:
            times = self.log_time_ms, self.unix_time_ms
            try:
                outcomes += self._execute(entries[len(outcomes) :], floor)
                self._violation = _Violation()
                if len(outcomes) == len(entries):
                    return outcomes
                continue
            except LostBatch:
                # All entries of the transaction are taken back. They run again, without what has ended it.
                self._enders.add(self.doing)
            except sqlite3.IntegrityError:
                # The commit has failed, because the last entry violates a deferred foreign key.
                if not self._violation.try_next():
                    raise
                self.db.own("ROLLBACK")
            self.log_time_ms, self.unix_time_ms = times

    def _execute(self, entries: list[Committed], floor: int) -> list[Outcome]:
        """Run the entries in one transaction, or only the first ones. Returns the outcomes of those that have run."""
        outcomes = []
        self.db.own("BEGIN IMMEDIATE")
        for entry in entries:
            self._violation.kept.clear()
            # Before the command, so that last_insert_rowid() begins with the same value on all nodes.
            self.db.own("INSERT INTO leeky_outcomes VALUES (?, ?, 0, x'')", (entry.index, entry.term))
            outcome = Outcome(entry.term, *self.run(entry))
            self.db.own('UPDATE leeky_outcomes SET kind = ?, data = ? WHERE "index" = ?', (*outcome[1:], entry.index))
            outcomes.append(outcome)
            # Nodes have different batches. So a later entry must not make up for a key that this one has violated.
            if self.db._may_defer:
                break
        self._outcomes_bytes += sum(len(outcome.data) + OUTCOME_BYTES for outcome in outcomes)
        floor = max(self.floor, floor)
        if self._outcomes_bytes > OUTCOMES_BYTES_MAX:
            floor = self._crowded(floor)
        self.db.own('DELETE FROM leeky_outcomes WHERE "index" <= ?', (floor,))
        applied, term = entries[len(outcomes) - 1][:2] if entries else (self.applied, self.term)
        times = {"log_time_ms": self.log_time_ms, "unix_time_ms": self.unix_time_ms}
        self._store(applied=applied, term=term, floor=floor, **times)
        self.db.own("COMMIT")
        self.applied, self.term, self.floor = applied, term, floor
        self._is_dirty.set()
        self.db._print_warnings()
        return outcomes

    def _crowded(self, floor: int) -> int:
        """A floor that leaves half of the bytes that outcomes may have, if there are more above the given one."""
        self._outcomes_bytes = 0
        rows = self.db.own(
            'SELECT "index", length(data) FROM leeky_outcomes WHERE "index" > ? ORDER BY "index" DESC', (floor,)
        )
        for index, length in rows:
            if self._outcomes_bytes > OUTCOMES_BYTES_MAX // 2:
                return int(index)
            self._outcomes_bytes += length + OUTCOME_BYTES
        return floor

    def outcome(self, index: int) -> Outcome | None:
        found = self.db.own('SELECT term, kind, data FROM leeky_outcomes WHERE "index" = ?', (index,)).fetchone()
        return Outcome(*found) if found else None

    def begin(self) -> None:
        self._is_in_batch = self.db.in_transaction
        if not self._is_in_batch:
            self.db.own("BEGIN")
        self.db.own("SAVEPOINT leeky")
        self.db.trouble = None
        if self.doing in self._enders:
            raise Refused("the command has ended its transaction, by ON CONFLICT ROLLBACK or the like")
        if self.doing in self._violation.refused:
            raise sqlite3.IntegrityError("FOREIGN KEY constraint failed")

    def keep(self) -> None:
        self._violation.kept.append(self.doing)
        self.db._close_cursors()
        if self.db.in_transaction:
            self.db.own("RELEASE leeky")

    def take_back(self) -> None:
        self.db._close_cursors()
        if not self.db.in_transaction:
            return
        if self._is_in_batch:
            self.db.own("ROLLBACK TO leeky")
            self.db.own("RELEASE leeky")
        else:
            self.db.own("ROLLBACK")

    def _count_changes(self) -> tuple[int, int]:
        return self.db.total_changes, self.db.own("PRAGMA schema_version").fetchone()[0]

    def begin_query(self) -> None:
        super().begin_query()
        self._changes = self._count_changes()

    def end_query(self) -> None:
        if self._count_changes() != self._changes:
            raise Refused(state.QUERY_CHANGES)
        self.take_back()

    # ---- snapshots ----

    def scratch(self) -> IO[bytes]:
        return tempfile.NamedTemporaryFile(dir=self.folder, prefix="snapshot-")

    def snapshot(self) -> Iterator[bytes]:
        with closing(_connect(self.folder / "state.sqlite")) as state:
            state.execute("BEGIN")
            state.execute("SELECT * FROM leeky_place").fetchone()
            yield b""  # From here on this connection sees the state as it was now.
            with self.scratch() as file:
                with closing(_connect(file.name)) as copy:
                    state.backup(copy)
                    copy.execute("PRAGMA journal_mode = DELETE")
                    copy.execute("DROP TABLE leeky_outcomes")
                    copy.execute("UPDATE leeky_place SET cluster = x'', node = x'', floor = 0")
                with open(file.name, "rb") as written:
                    yield from pieces_of(written)

    def read(self, snapshot: IO[bytes]) -> sqlite3.Connection:
        new = _connect(snapshot.name)
        if _is_damaged(new):
            raise ValueError("the database in it is damaged")
        _complete(new.execute)
        return new

    def switch(self, new: sqlite3.Connection, index: int, term: int) -> None:
        place = (index, term, max(self.floor, index), self.cluster, self.node)
        new.execute("UPDATE leeky_place SET applied = ?, term = ?, floor = ?, cluster = ?, node = ?", place)
        new.execute(_OUTCOMES)
        # One transaction: a crash leaves the old state or the new one.
        new.backup(self.db)
        new.close()
        self._load()
        self.sync()


def _connect(path: str | Path) -> sqlite3.Connection:
    # For snapshots: any thread may use it, and Python begins no transaction by itself.
    return sqlite3.connect(path, isolation_level=None, check_same_thread=False)


def _is_damaged(database: sqlite3.Connection) -> bool:
    """Whether a snapshot's database has pages that do not fit together, or a row that cannot be read.

    SQLite's checks of values and of full-text indexes do not count: they may need functions of the program, and they
    fail for some states that SQLite itself has accepted. The check ends at its first finding, and pages come first.
    """
    database.execute("PRAGMA ignore_check_constraints = ON")
    try:
        ((finding,),) = database.execute("PRAGMA quick_check(1)")
    except (sqlite3.OperationalError, sqlite3.IntegrityError) as error:
        if is_trouble_of_this_node(error):
            raise
        return False
    return bool(finding.startswith(("*** in database", "database disk image is malformed")))


def _complete(execute: Callable[[str], Any]) -> None:
    """Add the date to the place in the log: an earlier version of this package had none there."""
    place = execute("SELECT * FROM leeky_place")
    if "unix_time_ms" not in [column[0] for column in place.description]:
        place.close()
        execute("ALTER TABLE leeky_place ADD COLUMN unix_time_ms DEFAULT 0")


def _columns(db: Database) -> set[str]:
    """The columns of all tables, each as ``table.column``."""
    tables = [name for (name,) in db.own("SELECT name FROM sqlite_master WHERE type = 'table'")]
    quoted = {name: '"' + name.replace('"', '""') + '"' for name in tables}
    return {f"{name}.{column[1]}" for name in tables for column in db.own(f"PRAGMA table_info({quoted[name]})")}


def _retired(data: Path) -> bytes:
    """The id that this node has given up, if there is one."""
    try:
        return bytes.fromhex((data / "retired").read_text().strip())
    except FileNotFoundError:
        return b""


def _write_again(path: Path) -> None:
    """Make a file durable, if it exists. After a failed sync, the system may wrongly believe that it is on the disk."""
    if not path.exists():
        return
    with open(path, "rb") as old, open(path, "r+b") as new:
        shutil.copyfileobj(old, new)
        new.flush()
        os.fsync(new.fileno())


def _sync(file_or_folder: Path) -> None:
    descriptor = os.open(file_or_folder, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
