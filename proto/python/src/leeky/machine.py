"""A program together with its place in the log and the results that may be asked for again."""

from __future__ import annotations

import gc
import hashlib
import io
import json
import math
import os
import signal
import struct
import sys
import threading
import time
import traceback
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import IO, Any, Callable, NamedTuple, NoReturn
from zlib import crc32

from . import state
from .connections import fork_to_write
from .errors import NotFound
from .replicated import Entry, Methods, Random, Replicated, call, report, sentence, trouble_behind

#: The kinds of an outcome, as in ``state_machine.proto``.
OK, REJECTED, NOT_FOUND, ALREADY_APPLIED = 1, 2, 3, 4

#: No log gets as old, in seconds.
_LOG_TIME_MAX = 1e12


class Committed(NamedTuple):
    """One entry of the log. One without a command only moves the applied index."""

    index: int  # type: ignore[assignment]
    term: int
    log_time_ms: int
    command: bytes | None
    version: int = 1
    unix_time_ms: int = 0


class Outcome(NamedTuple):
    term: int
    kind: int
    data: bytes


class LostBatch(Exception):
    """A command or a timer has ended the transaction of its batch."""


class Machine(ABC):
    """What the service needs of a program. Its caller holds a lock, except where another thing is said."""

    #: Whether state, place and outcomes outlive the process.
    durable: bool
    #: The name of the form in which snapshots are written.
    snapshot_format: str

    def __init__(self, program: type[Replicated]) -> None:
        self.type = program
        self.methods = Methods(program)
        self.program: Replicated
        self.applied, self.term, self.floor = 0, 0, 0
        self.cluster, self.node = b"", b""
        self.log_time_ms, self.unix_time_ms = 0, 0
        #: What runs now, or ran last: an entry, a query or a timer.
        self.doing = ""
        #: Since when it runs, and on which thread: for the clock that watches it.
        self.running: tuple[float, int] | None = None
        #: Timers, and functions that tell their times, which have failed when they ran last.
        self._failing: set[str] = set()
        for timer in self.methods.timers:
            # What fails here is mostly `min()` of nothing. Its author hears of it before there is a state to lose.
            timer.leeky_at(program())

    @property
    def trouble(self) -> BaseException | None:
        """The trouble of this node that the running command has met, also if the author's code has caught it."""
        return None

    @property
    def has_lost_batch(self) -> bool:
        """Whether what has just run has taken back all entries of its batch."""
        return False

    @property
    def durable_index(self) -> int:
        """The last entry that a crash would leave."""
        return 0

    def bind(self, cluster: bytes, node: bytes) -> None:
        """Remember the owner of the state."""
        self.cluster, self.node = cluster, node

    @abstractmethod
    def execute(self, entries: list[Committed], floor: int) -> list[Outcome]:
        """Apply entries in order, and forget outcomes up to ``floor``. After an exception the process must end."""

    @abstractmethod
    def outcome(self, index: int) -> Outcome | None:
        """The outcome of an entry that was applied before, if it is still known."""

    @abstractmethod
    def snapshot(self) -> Iterator[bytes]:
        """Take the present state. The caller holds the lock until the first piece has come, and not for the others."""

    @abstractmethod
    def scratch(self) -> IO[bytes]:
        """A file to gather a snapshot in. Needs no lock."""

    @abstractmethod
    def read(self, snapshot: IO[bytes]) -> Any:
        """Read a snapshot beside the present state. Needs no lock. Raises an exception if it is damaged."""

    @abstractmethod
    def switch(self, new: Any, index: int, term: int) -> None:
        """Replace the state by one that was read. All outcomes are forgotten."""

    @abstractmethod
    def begin(self) -> None:
        """From here on changes can be taken back."""

    @abstractmethod
    def keep(self) -> None:
        """Keep the changes. Raises an exception if the state cannot hold them."""

    @abstractmethod
    def take_back(self) -> None:
        """Put the state back to what it was at :meth:`begin`."""

    def begin_query(self) -> None:
        """From here on the state may not change."""
        self.begin()

    @abstractmethod
    def end_query(self) -> None:
        """Raises :class:`Refused` if the query has tried to change the state."""

    def run(self, entry: Committed) -> tuple[int, bytes]:
        """Run the timers that are due before an entry, and its command. Either all of each is kept, or nothing."""
        timers = [timer for timer in self.methods.timers if timer.leeky_since <= entry.version]
        times = sorted((self._time_of(timer), timer.__name__, timer) for timer in timers)
        self.log_time_ms, self.unix_time_ms = entry.log_time_ms, entry.unix_time_ms
        for time_of_timer, _, timer in times:
            if time_of_timer <= entry.log_time_ms / 1000:
                self._call(timer, f"the timer {timer.__name__}", entry.index, entry.version)
        if entry.command is None:
            return OK, b""
        place = f"entry {entry.index}", entry.index, entry.version
        return self._perform(*place, sentence, call, self.program, self.methods, "command", entry.command)

    def query(self, text: bytes, what: str = "a query") -> tuple[int, bytes]:
        """Answer a query. Messages call it ``what``."""
        return self._perform(what, self.applied, 0, sentence, call, self.program, self.methods, "query", text)

    # ---- timers ----

    def wake_at_ms(self, version: int) -> int:
        """The log time at which the state next wants to be called, if ``version`` is in force; 0: never."""
        times = [
            # While a timer waits, an idle leader writes an entry each minute. One of them brings the newer version.
            self._time_of(timer) if timer.leeky_since <= version else _LOG_TIME_MAX
            for timer in self.methods.timers
        ]
        first = min(times, default=math.inf)
        return 0 if first == math.inf else int(min(max(first, 0), _LOG_TIME_MAX) * 1000) + 1

    def _time_of(self, timer: Any) -> float:
        """The log time at which a timer is due, in seconds."""
        found = self._call(timer.leeky_at, f"the time of the timer {timer.__name__}", 0, 0)
        return math.inf if found is None else found

    def _call(self, method: Any, name: str, index: int, version: int) -> Any:
        """Run a timer, or with version 0 the function that tells its time. Returns the result, or None if it fails.

        It runs again with the next entry, so the log has only the first failure in a row.
        """

        def run() -> Any:
            # Other numbers than the command behind it gets.
            vars(self.program)["_leeky_random"] = Random(f"{index} {name}".encode())
            found = method(self.program)
            if not version and found is not None and not (isinstance(found, (int, float)) and found == found):
                raise TypeError(f"{found!r} is no log time in seconds, and not None")
            return found

        def tell(error: BaseException, what: str) -> bytes:
            if name not in self._failing:
                self._failing.add(name)
                report(error, what)
            return b""

        what = f"{name} at entry {index}" if version else name
        kind, found = self._perform(what, index, version, tell, run)
        if kind != OK:
            return None
        self._failing.discard(name)
        return found

    def state_hash(self) -> int | None:
        """A hash of what the query ``state_hash`` answers, by which the nodes compare their states."""
        kind, said = self.query(b'["state_hash"]', "the query state_hash")
        if kind != OK and "state_hash" not in self._failing:
            self._failing.add("state_hash")
            print(f"leeky: the nodes compare no states while state_hash fails: {said.decode()}", file=sys.stderr)
        return int.from_bytes(hashlib.sha256(said).digest()[:8], "big") if kind == OK else None

    def _perform(
        self,
        what: str,
        index: int,
        version: int,
        tell: Callable[[BaseException, str], bytes],
        method: Callable[..., Any],
        *arguments: Any,
    ) -> tuple[int, Any]:
        """Run a part of the program; with version 0 it may change nothing.

        Returns the kind of the outcome, and the result or what ``tell`` makes of an exception.
        """
        # The functions that call each other from here to the author's code are as many in all versions of this package:
        # they decide at which depth a command fails.
        hidden = vars(self.program)
        hidden["_leeky_entry"], hidden["_leeky_version"] = Entry(index, self.log_time_ms), version
        hidden["_leeky_unix_time_ms"], hidden["_leeky_random"] = self.unix_time_ms, None
        self.doing, self.running = what, (time.monotonic(), threading.get_ident())
        try:
            if version:
                self.begin()
            else:
                self.begin_query()
            result = method(*arguments)
            if self.trouble:
                raise self.trouble
            if version:
                self.keep()
            else:
                self.end_query()
            outcome = OK, result
        except BaseException as error:
            trouble = self.trouble or trouble_behind(error)
            # A command that has met trouble ends the process, so it is not taken back.
            if not (trouble and version):
                self.take_back()
            if trouble:
                raise trouble from None
            outcome = NOT_FOUND if isinstance(error, NotFound) else REJECTED, tell(error, what)
        finally:
            self.running = None
        if self.has_lost_batch:
            raise LostBatch
        return outcome


#: Outcomes that are kept, in bytes. The oldest are forgotten before the daemon allows it.
OUTCOMES_BYTES_MAX = 64 << 20

#: What an outcome takes in addition to its data.
OUTCOME_BYTES = 200

#: The places of the log's time and of the date in a snapshot. No attribute has such a name.
_LOG_TIME, _DATE = "log time", "the date"


class OtherAnswer(Exception):
    """A changed program answers an old entry in another way than the program before it."""


class Answers:
    """Hashes of the latest answers, in a file: so a changed program cannot change what callers were told.

    A program in memory runs the entries behind its snapshot again when it starts. The nodes compare their answers, too,
    but find nothing if a majority of them has started with the changed program.
    """

    #: More entries than a node usually has behind its snapshot.
    ENTRIES = 1 << 17

    #: For each entry checksums of itself, of the answer, and of the program that gave it.
    RECORD = struct.Struct(">III")

    def __init__(self, path: Path, program: str) -> None:
        self._path, self._program = path, crc32(program.encode())
        self._file = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
        self._before = os.pread(self._file, self.ENTRIES * self.RECORD.size, 0)

    def note(self, cluster: bytes, entries: list[Committed], outcomes: list[Outcome]) -> None:
        """Raises :class:`OtherAnswer` if another program has answered one of these entries in another way."""
        size, records = self.RECORD.size, b""
        for entry, outcome in zip(entries, outcomes):
            own = crc32(entry.command or b"", crc32(b"%d %d" % entry[:2], crc32(cluster)))
            # Sentences are for people, and may differ between programs.
            answer = crc32(outcome.data if outcome.kind == OK else b"", outcome.kind)
            records += self.RECORD.pack(own, answer, self._program)
            place = entry.index % self.ENTRIES * size
            before = self._before[place : place + size].ljust(size, b"\0")
            known, other, program = self.RECORD.unpack(before)
            if known == own and other != answer and program != self._program:
                # What clients write and read is in no log.
                name, is_refused = json.loads(entry.command or b"")[0], outcome.kind != OK
                raise OtherAnswer(
                    f"entry {entry.index}, {name}, had another answer before the program was changed (now it is "
                    f"{'refused' if is_refused else 'done'}), so this process ends. Treat old entries as before: see "
                    f"Replicated.program_versions. If the past may change, remove {self._path} on every node. "
                    "Another version of Python counts as a change, too"
                )
        if entries:
            place = entries[0].index % self.ENTRIES * size
            left = self.ENTRIES * size - place
            with suppress(OSError):  # Without room on the disk there is nothing to compare with.
                os.pwrite(self._file, records[:left], place)
                os.pwrite(self._file, records[left:], 0)

    def forget(self) -> None:
        """The state of this node was replaced, so its answers may have been wrong."""
        self._before = b""
        os.truncate(self._file, 0)


def pieces_of(file: IO[bytes]) -> Iterator[bytes]:
    """The rest of a file, a megabyte at a time."""
    return iter(lambda: file.read(1 << 20), b"")


def _write_and_exit(content: dict[str, Any], output: int) -> NoReturn:
    """Write down a state in a child process. Threads, and whatever locks they held, are only in its parent."""
    code = 1
    try:
        # The daemon's connection, and the address, would stay in use if the parent ended.
        for name in os.listdir("/dev/fd"):
            if int(name) > 2 and int(name) != output:
                with suppress(OSError):
                    os.close(int(name))
        for piece in state.write(content):
            while piece:
                piece = piece[os.write(output, piece) :]
        code = 0
    except BrokenPipeError:
        pass  # Nobody wants the snapshot any more.
    except BaseException:
        os.write(2, traceback.format_exc().encode())
    finally:
        os._exit(code)


class Memory(Machine):
    """A program whose attributes are its state. It begins anew with each process, from a snapshot and the log."""

    durable = False
    snapshot_format = "leeky-python-1"

    def __init__(self, program: type[Replicated]) -> None:
        super().__init__(program)
        state.note_heaps()
        self.program = self._new({})
        #: The outcomes of the latest entries, up to the applied one.
        self._outcomes: deque[Outcome] = deque()
        self._outcomes_bytes = 0
        self._journal = state.Journal()
        self.answers: Answers | None = None

    def _new(self, attributes: dict[str, Any]) -> Replicated:
        program = self.type()
        vars(program).update(attributes)
        journal = state.Journal()
        journal.placed = [(program, name, value) for name, value in vars(program).items()]
        journal.settle(self.methods.resolve)
        # From here on only commands change its attributes.
        vars(program)["_leeky_entry"] = Entry(0, 0)
        return program

    def execute(self, entries: list[Committed], floor: int) -> list[Outcome]:
        outcomes = []
        for entry in entries:
            outcome = Outcome(entry.term, *self.run(entry))
            self.applied, self.term = entry.index, entry.term
            self._outcomes.append(outcome)
            self._outcomes_bytes += len(outcome.data) + OUTCOME_BYTES
            outcomes.append(outcome)
        if self.answers:
            self.answers.note(self.cluster, entries, outcomes)
        self.floor = max(self.floor, floor)
        while self._outcomes and (
            self.applied - len(self._outcomes) < self.floor or self._outcomes_bytes > OUTCOMES_BYTES_MAX
        ):
            self._outcomes_bytes -= len(self._outcomes.popleft().data) + OUTCOME_BYTES
            self.floor = max(self.floor, self.applied - len(self._outcomes))
        return outcomes

    def outcome(self, index: int) -> Outcome | None:
        back = self.applied - index + 1
        return self._outcomes[-back] if back <= len(self._outcomes) else None

    def snapshot(self) -> Iterator[bytes]:
        attributes = {name: value for name, value in vars(self.program).items() if not name.startswith("_leeky")}
        output, its_input = os.pipe()
        # The child has the state as it is now, and writes it down while this process goes on. It collects no garbage:
        # that would end objects of gRPC, whose threads it does not have, and copy the memory that both processes share.
        gc.disable()
        try:
            child = fork_to_write()
            if not child:
                times = {_LOG_TIME: self.log_time_ms, _DATE: self.unix_time_ms}
                _write_and_exit({**attributes, **times}, its_input)
        finally:
            gc.enable()
        os.close(its_input)
        has_ended = False
        try:
            with open(output, "rb") as pipe:
                yield b""
                yield from pieces_of(pipe)
            has_ended = True
        finally:
            if not has_ended:
                os.kill(child, signal.SIGKILL)
            _, status = os.waitpid(child, 0)
        if status:
            raise RuntimeError("the process that writes a snapshot has failed")

    def scratch(self) -> IO[bytes]:
        return io.BytesIO()

    def read(self, snapshot: IO[bytes]) -> tuple[Replicated, int, int]:
        attributes = state.read(snapshot.read(), self.methods.resolve)
        # An earlier version of this package wrote no date.
        times = int(attributes.pop(_LOG_TIME)), int(attributes.pop(_DATE, 0))
        return (self._new(attributes), *times)

    def switch(self, new: tuple[Replicated, int, int], index: int, term: int) -> None:
        if self.answers and self.applied:
            self.answers.forget()
        self.program, self.log_time_ms, self.unix_time_ms = new
        self.applied, self.term, self.floor = index, term, max(self.floor, index)
        self._outcomes.clear()
        self._outcomes_bytes = 0

    def begin(self) -> None:
        self._journal = state.Journal()
        state.record(self._journal)

    def keep(self) -> None:
        self._journal.settle(self.methods.resolve)
        state.record(None)

    def take_back(self) -> None:
        state.record(None)
        self._journal.roll_back()

    def begin_query(self) -> None:
        self._journal, self._query = state.Journal(), state.Query(self.program)
        state.record(None, self._query)

    def end_query(self) -> None:
        state.record(None)
        if self._query.refusal:
            raise self._query.refusal
