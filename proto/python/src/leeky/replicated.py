"""The class that authors derive from."""

from __future__ import annotations

import copy
import dataclasses
import errno
import hashlib
import inspect
import json
import sys
import traceback
import types
from collections.abc import MutableSequence, Sequence
from contextlib import suppress
from typing import Any, Callable, NamedTuple, TypeVar, overload

from . import alike, state, values
from .errors import Refused

Method = TypeVar("Method", bound=Callable[..., Any])
Program = TypeVar("Program", bound="Replicated")

#: The largest result of a command or query. Results wait in memory until their callers have them.
RESULT_BYTES_MAX = 4 << 20

#: No command and no query may have these names: programs and their clients use them for something else.
RESERVED = set(
    "close connect connect_async db log_time now program_version program_versions random schema serve".split()
)


@overload
def command(method: Method, /) -> Method: ...
@overload
def command(*, since: int) -> Callable[[Method], Method]: ...
def command(method: Any = None, /, *, since: int = 1) -> Any:
    """Mark a method that changes the state. All nodes run it, in the same order, once for each call.

    ``@command(since=2)`` came with version 2 of the program: see :attr:`Replicated.program_versions`.
    """

    def mark(method: Method) -> Method:
        method.leeky_since = since  # type: ignore[attr-defined]
        return _mark(method, "command")

    return mark(method) if method else mark


def query(method: Method) -> Method:
    """Mark a method that only reads. One node answers it, and its state has all commands that were answered before."""
    return _mark(method, "query")


def timer(*, at: Callable[[Any], float | None], since: int = 1) -> Callable[[Method], Method]:
    """Mark a method that does what is due at a certain time, also when nobody writes.

    ::

        def next_end(self):
            return min((lease.until for lease in self.leases), default=None)

        @timer(at=next_end)
        def end_leases(self):
            self.leases = [lease for lease in self.leases if lease.until > self.log_time]

    ``at`` reads from the state at which :attr:`Replicated.log_time` there is something to do next; ``None``: never. All
    nodes run the method at the same place in the log: before the first command that comes at that time or later. It
    runs once before each entry until ``at`` names a later time. If it does only a part of what is due, or raises an
    exception, the command still runs. All ``at`` functions are asked before the first timer runs: if another timer can
    cancel the work, check that in the method.

    Add one to a program that is in use with ``@timer(at=..., since=2)``: see :attr:`Replicated.program_versions`.
    """

    def mark(method: Method) -> Method:
        if len(_signature(method).parameters) != 1:
            raise TypeError(f"{method.__name__}: a timer has no parameter but self")
        method.leeky_at, method.leeky_since = at, since  # type: ignore[attr-defined]
        return _mark(method, "timer")

    return mark


def _signature(method: Callable[..., Any]) -> inspect.Signature:
    if sys.version_info >= (3, 14):
        from annotationlib import Format

        # An annotation may name a class that is defined later, or only for a type checker.
        return inspect.signature(method, annotation_format=Format.FORWARDREF)
    return inspect.signature(method)


def _mark(method: Method, kind: str) -> Method:
    parameters = list(_signature(method).parameters.values())[1:]
    if any(parameter.kind in (parameter.KEYWORD_ONLY, parameter.VAR_KEYWORD) for parameter in parameters):
        raise TypeError(f"{method.__name__}: a {kind} cannot have keyword-only parameters")
    if method.__name__ in RESERVED or method.__name__.startswith("_"):
        raise TypeError(f"{method.__name__}: a {kind} cannot have this name, which the package uses itself")
    for parameter in parameters:
        if parameter.default is not parameter.empty and state.is_mutable(parameter.default):
            raise TypeError(
                f"{method.__name__}: the default of {parameter.name} can change, and is no part of the state: take None"
            )
    method.leeky = kind  # type: ignore[attr-defined]
    return method


class Entry(NamedTuple):
    """What a command can know about its place in the log."""

    index: int  # type: ignore[assignment]
    log_time_ms: int


class Replicated:
    """A program whose state is the same on several machines.

    ::

        class Jobs(Replicated):
            def __init__(self):
                self.waiting = []

            @command
            def push(self, job):
                self.waiting.append(job)

            @query
            def count(self):
                return len(self.waiting)

        if __name__ == "__main__":
            Jobs.serve()

    Its attributes are the state: None, bool, int, float, str, bytes, datetime, list, tuple, dict, set and dataclasses.
    Every node starts with the state that ``__init__`` makes and runs the same commands. So a command may depend on
    nothing but the state and its arguments: no clock, no chance, no file, no other service. There are ``self.now`` and
    ``self.random``.

    The nodes compare the results of commands. If there is a query ``state_hash`` without parameters, they also compare
    what it returns after each batch of commands: the state, or a part or a hash of it.

    The same class is the client: ``Jobs.connect("10.0.0.1,10.0.0.2").push("x")``.
    """

    #: The lowest and the highest version of its behaviour that the program can run. A new one comes into force at one
    #: place in the log, when all nodes have it. Until then commands that came with it are refused on all nodes, and the
    #: others must answer as those of the older program: also the old entries that run again when a process starts.
    program_versions: tuple[int, int] = (1, 1)

    _leeky_entry = Entry(0, 0)
    _leeky_unix_time_ms = 0
    _leeky_version = 1
    _leeky_random: Random | None = None

    def __init_subclass__(cls) -> None:
        for name, value in state.mutable_values(cls).items():
            if type(value) not in (list, dict, set, tuple) and not dataclasses.is_dataclass(value):
                raise TypeError(
                    f"{cls.__name__}.{name}: a value of type {type(value).__name__} cannot be in the state. If it "
                    "never changes, put it outside of the class"
                )
        if vars(cls).get("__slots__"):
            raise TypeError(f"{cls.__name__} cannot have __slots__: no snapshot would have the attributes in them")

    def __new__(cls: type[Program], *_arguments: Any, **_named: Any) -> Program:
        program = object.__new__(cls)
        # `waiting = []` in the class would be one list for all objects, and no part of this one.
        vars(program).update(copy.deepcopy(state.mutable_values(cls)))
        return program

    @property
    def log_time(self) -> float:
        """Seconds of log time: the same on all nodes, and never less than before. Use it for durations.

        It is the time of the latest entry, so in a query it stands still while nobody writes: let a :func:`timer` do
        what is due.
        """
        return self._leeky_entry.log_time_ms / 1000

    @property
    def program_version(self) -> int:
        """The version under which this command runs, on all nodes. Under an older one do as the program did."""
        if not self._leeky_version:
            raise RuntimeError("a query has no version: nodes hear of a new one at different times")
        return self._leeky_version

    @property
    def now(self) -> float:
        """The date in seconds as ``time.time()`` counts them, but the same on all nodes.

        It is for people, ``datetime.fromtimestamp(self.now, timezone.utc)``: for durations take :attr:`log_time`. It is
        never earlier than in the command before, unless a person has set it back. A command from a time when the log
        had no dates is of 1970, as is an object that no node serves.
        """
        return (self._leeky_unix_time_ms or self._leeky_entry.log_time_ms) / 1000

    @property
    def random(self) -> Random:
        """Random numbers that are the same on all nodes. A caller could foresee them: make no secrets of them."""
        if self._leeky_random is None:
            vars(self)["_leeky_random"] = Random(repr(self._leeky_entry).encode())
        return self._leeky_random  # type: ignore[return-value]

    def __setattr__(self, name: str, value: Any) -> None:
        if hasattr(getattr(type(self), name, None), "leeky"):
            raise TypeError(f"self.{name} is a method that you have marked: give the attribute another name")
        state.note_attribute(self, name)
        object.__setattr__(self, name, value)
        state.place_attribute(self, name, value)

    def __delattr__(self, name: str) -> None:
        # A node that starts with a snapshot runs `__init__`, too, and would have the attribute again.
        raise TypeError(f"an attribute of a replicated program cannot be deleted: set self.{name} to None")

    @classmethod
    def serve(cls) -> None:
        """Run as the state machine of this node, until the process is told to stop.

        It listens where ``raft`` looks for it: at ``LEEKY_BIND_IP`` (127.0.0.1) and ``LEEKY_STATE_MACHINE_PORT``
        (6005), or at ``LEEKY_STATE_MACHINE_SOCKET``.
        """
        from .service import serve

        serve(cls)

    @classmethod
    def connect(
        cls: type[Program], endpoints: str | None = None, timeout: float = 10.0, credentials: str | None = None
    ) -> Program:
        """An object with the same methods, each of which asks the cluster.

        ``endpoints`` are nodes as ``host`` or ``host:port``, separated by commas: by default ``RAFT_ENDPOINTS``, or
        this machine. A call takes ``timeout`` seconds at most, and then raises :class:`~leeky.NotWritten` or
        :class:`~leeky.OutcomeUnknown`. ``credentials`` is for a secure cluster: the file that ``raft-client credentials
        create`` has made, by default the one that ``RAFT_CREDENTIALS`` names. Several threads may use the object at
        once.
        """
        from .client import Client, Remote

        return Remote(cls, Client(endpoints, timeout, credentials))  # type: ignore[return-value]

    @classmethod
    def connect_async(cls, endpoints: str | None = None, timeout: float = 10.0, credentials: str | None = None) -> Any:
        """As :meth:`connect`, for ``asyncio``: ``await jobs.push("x")``."""
        from .client import AsyncClient, Remote

        return Remote(cls, AsyncClient(endpoints, timeout, credentials))


class Random:
    """Random numbers that are the same on all nodes and with all versions of Python.

    The functions are named as in the module ``random``, whose numbers may change with the version.
    """

    def __init__(self, seed: bytes) -> None:
        self._seed, self._blocks = seed, 0

    def getrandbits(self, bits: int) -> int:
        return int.from_bytes(self.randbytes((bits + 7) // 8), "big") >> (-bits % 8)

    def randbytes(self, length: int) -> bytes:
        found = b""
        while len(found) < length:
            self._blocks += 1
            found += hashlib.sha256(b"%d " % self._blocks + self._seed).digest()
        return found[:length]

    def random(self) -> float:
        """From 0.0 to below 1.0."""
        return self.getrandbits(53) / (1 << 53)

    def randrange(self, start: int, stop: int | None = None) -> int:
        """From ``start`` to below ``stop``, or from 0 to below ``start``."""
        if stop is None:
            start, stop = 0, start
        width = stop - start
        if width <= 0:
            raise ValueError(f"there is no number from {start} to below {stop}")
        while True:
            found = self.getrandbits(width.bit_length())
            if found < width:
                return start + found

    def randint(self, first: int, last: int) -> int:
        """From ``first`` to ``last``, both included."""
        return self.randrange(first, last + 1)

    def choice(self, values: Sequence[Any]) -> Any:
        return values[self.randrange(len(values))]

    def shuffle(self, values: MutableSequence[Any]) -> None:
        for last in range(len(values) - 1, 0, -1):
            other = self.randrange(last + 1)
            values[last], values[other] = values[other], values[last]

    def sample(self, values: Sequence[Any], count: int) -> list[Any]:
        if not 0 <= count <= len(values):
            raise ValueError(f"there are not {count} values to take")
        left = list(values)
        self.shuffle(left)
        return left[:count]


# ---- running one command ----


class Methods:
    """The commands and queries of a program, and the dataclasses that its values may have."""

    def __init__(self, program: type[Replicated]) -> None:
        self._modules = [
            vars(sys.modules[kind.__module__]) for kind in program.__mro__ if kind.__module__ in sys.modules
        ]
        self.by_name: dict[str, tuple[str, inspect.Signature]] = {}
        self.timers: list[Any] = []
        self._since: dict[str, int] = {}
        for name in dir(program):
            method = getattr(program, name)
            kind = getattr(method, "leeky", None)
            if isinstance(kind, str):
                if kind == "timer":
                    self.timers.append(method)
                else:
                    self.by_name[name] = kind, _signature(method)
                self._since[name] = since = getattr(method, "leeky_since", 1)
                if since > program.program_versions[1]:
                    raise TypeError(
                        f"{name} came with version {since}, and {program.__name__}.program_versions ends before"
                    )
        if not self.by_name:
            raise TypeError(f"{program.__name__} has no method that is marked as @command or @query")
        alike.warn(program)  # type: ignore[arg-type]

    def resolve(self, name: Any) -> type:
        """The dataclass of that name, as one of the program's modules knows it."""
        for module in self._modules:
            kind: Any = module.get(name) if isinstance(name, str) else None
            # Until its first use, a `lazy` import (Python 3.15) is a placeholder. That use may come on only one node.
            if type(kind) is getattr(types, "LazyImportType", None):
                with suppress(ImportError):
                    kind = kind.resolve()
            if isinstance(kind, type) and hasattr(kind, "__dataclass_fields__"):
                return kind
        raise ValueError(f"the program knows no dataclass {name}: its module must have it by that name")

    def read(self, text: bytes, kind: str, version: int) -> tuple[str, list[Any]]:
        """The name and arguments of a call. Raises :class:`Refused` with a sentence that says what is wrong.

        Nodes compare no sentences, so this one may say what only this version of the program knows.
        """
        try:
            parts = values.read(text, self.resolve)
            if not isinstance(parts, list) or not parts or not isinstance(parts[0], str):
                raise ValueError("this is something else")
        except ValueError as error:
            example = next((name for name, it in self.by_name.items() if it[0] == kind), "help")
            raise Refused(f"a {kind} is a list in JSON, such as {self._form(example)}: {error}") from None
        name, *arguments = parts
        found, signature = self.by_name.get(name, ("", None))
        if signature is None:
            raise Refused(f'there is no {kind} {json.dumps(name[:100])}: the query ["help"] lists all')
        if found != kind:
            verb = "entry" if found == "command" else "query"
            raise Refused(f"{name} is a {found}, and no {kind}: it takes `raft-client {verb}`, or /v1/{verb}")
        if kind == "command" and self._since[name] > version:
            raise Refused(
                f"{name} came with version {self._since[name]} of the program, and version {version} is in force until "
                "all nodes have the new program"
            )
        try:
            signature.bind(None, *arguments)
        except TypeError as error:
            raise Refused(f"{error}. Write {self._form(name)}") from None
        return name, arguments

    def _form(self, name: str) -> str:
        signature = self.by_name.get(name, ("", inspect.Signature()))[1]
        return json.dumps([name, *list(signature.parameters)[1:]])

    def help(self) -> list[str]:
        """All commands and queries with their parameters."""
        return [
            f"{kind} {self._form(name)}" for kind, name in sorted((it[0], name) for name, it in self.by_name.items())
        ]


def call(program: Replicated, methods: Methods, kind: str, text: bytes) -> bytes:
    """Run one command or query, and return its result as JSON."""
    if kind == "query" and text.strip() == b'["help"]' and "help" not in methods.by_name:
        return values.write(methods.help(), methods.resolve)
    name, arguments = methods.read(text, kind, program._leeky_version)
    result = values.write(getattr(program, name)(*arguments), methods.resolve)
    if len(result) > RESULT_BYTES_MAX:
        raise Refused(f"the result has {len(result)} bytes, and may have {RESULT_BYTES_MAX}")
    return result


def sentence(error: BaseException, what: str) -> bytes:
    """What the caller is told. The traceback goes to standard error, unless the program has refused the call."""
    if isinstance(error, Refused):
        # This may run code of the author, on objects whose attributes were just taken back. A failure must not end
        # the process.
        with suppress(Exception):
            return str(error).encode("utf-8", "replace")
    report(error, what)
    # No text of the exception: it may be another one with another version of Python.
    return (
        f"the program raised {type(error).__name__} at {what}; its log has the traceback. Nothing was changed".encode()
    )


def report(error: BaseException, what: str) -> None:
    """Write the traceback of the author's code to standard error."""
    print(f"leeky: {what} raised an exception and has changed nothing:", file=sys.stderr)
    trace = error.__traceback__
    while trace and trace.tb_next and trace.tb_frame.f_globals.get("__package__") == __package__:
        trace = trace.tb_next  # begin in the author's code
    traceback.print_exception(type(error), error, trace)


_DISK = {errno.ENOSPC, errno.EDQUOT, errno.EIO, errno.ENOMEM, errno.EMFILE, errno.ENFILE, errno.EROFS}
_SQLITE = {
    "attempt to write a readonly database",
    "database disk image is malformed",
    "database is locked",
    "database or disk is full",
    "disk I/O error",
    "file is not a database",
    "locking protocol",
    "out of memory",
    "unable to open database file",
}


def trouble_behind(error: BaseException | None) -> BaseException | None:
    """The trouble of this node that an exception comes from, also if the author's code has raised another one."""
    waiting, seen = [error], []
    while waiting:
        error = waiting.pop()
        if error is None or error in seen:
            continue
        if is_trouble_of_this_node(error):
            return error
        seen.append(error)
        waiting += [error.__cause__, error.__context__]
    return None


def is_trouble_of_this_node(error: BaseException) -> bool:
    """Whether the command may succeed on other nodes, so that its failure is no result of the command."""
    if isinstance(error, OSError):
        return error.errno in _DISK
    if type(error).__module__ == "sqlite3":
        # A trigger raises an IntegrityError, with any text that its author has chosen.
        return type(error).__name__ != "IntegrityError" and str(error) in _SQLITE
    return isinstance(error, MemoryError)
