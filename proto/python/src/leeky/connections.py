"""Connections to nodes, and what becomes of them when this process forks.

A child process can use gRPC only if no thread was within gRPC at the moment of the fork. Otherwise it hangs or crashes.
So a fork waits for the calls that are under way, and new calls wait for the fork. The parent keeps its connections, and
the child opens its own.
"""

from __future__ import annotations

import ctypes
import glob
import os
import re
import threading
import time
from contextlib import suppress
from typing import Any, Callable
from weakref import WeakValueDictionary

import grpc

from . import wire
from .calls import LAST_ATTEMPT_SECONDS
from .credentials import NODE, Credential
from .errors import NotWritten

#: So long a fork waits for calls that are under way. Nearly all end sooner: see ``ATTEMPT_SECONDS``.
FORK_SECONDS = 5.0

#: After that it waits at most so long for the threads of gRPC.
WORKERS_SECONDS = 1.0

#: How Linux describes such a thread: its number, its name, and a state other than asleep.
_WORKING_THREAD = re.compile(rb"\d+ \((default-executo|resolver-execut|grpc_global_tim|event_engine)\) [RD]")

#: gRPC puts itself in order at a fork, unless this variable says no.
_FORKS_WELL = os.environ.get("GRPC_ENABLE_FORK_SUPPORT", "").lower() not in ("0", "f", "false", "n", "no")

_METHODS = {name: method for name, method in wire.methods("raft.v1.Raft").items() if not any(method[3:])}

_OPTIONS = [
    # An entry is applied before its answer is sent, and a node sends answers of any size.
    ("grpc.max_receive_message_length", -1),
    # A proxy is for the way out of a network, and nodes are within. `raft-client` does not use one either.
    ("grpc.enable_http_proxy", 0),
    # Only `calls.py` decides what is sent again.
    ("grpc.enable_retries", 0),
    # A new channel connects at once, however often an older one to its address has failed.
    ("grpc.use_local_subchannel_pool", 1),
]


class _Traffic:
    """The calls that are under way in this process, and the fork that waits for them."""

    def __init__(self, forks: int = 0, trouble: str = "") -> None:
        #: How many forks lie between the first process and this one.
        self.forks = forks
        #: Why gRPC cannot work in this process.
        self.trouble = trouble
        #: Held during a fork.
        self.fork = threading.RLock()
        self.is_forking = False
        self.changed = threading.Condition()
        self.calls = 0
        #: Threads that wait within gRPC.
        self.callers: set[int] = set()

    def enter(self, until: float) -> float:
        """Begin a call, and return how many seconds it has."""
        if self.trouble:
            raise NotWritten(
                f"nothing was written: this process cannot use gRPC, because it was forked {self.trouble}. Start it as "
                "a new program; with multiprocessing that is the method 'spawn'"
            )
        with self.changed:
            if not self.changed.wait_for(lambda: not self.is_forking, max(until - time.monotonic(), 0)):
                raise ValueError("this process forks, and waits for another call")
            self.calls += 1
        return max(until - time.monotonic(), LAST_ATTEMPT_SECONDS)

    def leave(self) -> None:
        with self.changed:
            self.calls -= 1
            self.changed.notify_all()


_traffic = _Traffic()

#: The connections and servers of this process.
_open: WeakValueDictionary[int, Any] = WeakValueDictionary()


def note(channel_or_server: Any) -> None:
    """Remember that gRPC is in use, for as long as this object lives."""
    _open[id(channel_or_server)] = channel_or_server


def process() -> tuple[int, int]:
    """Another one in each process. Some servers fork without telling Python, and a number may come again."""
    return os.getpid(), _traffic.forks


class Node:
    """A connection to a node."""

    def __init__(self, address: str, credential: Credential | None) -> None:
        if credential:
            options = [*_OPTIONS, ("grpc.ssl_target_name_override", NODE)]
            self._channel = grpc.secure_channel(address, credential.channel, options)
        else:
            self._channel = grpc.insecure_channel(address, _OPTIONS)
        self._calls = {
            name: self._channel.unary_unary(path, request.SerializeToString, reply.FromString)
            for name, (path, request, reply, *_) in _METHODS.items()
        }
        note(self._channel)

    def call(self, method: str, request: Any, until: float) -> Any:
        """Ask, and wait for the answer. Raises ``ValueError`` if nothing could be sent."""
        seconds = _traffic.enter(until)
        thread = threading.get_ident()
        _traffic.callers.add(thread)
        try:
            return self._calls[method](request, timeout=seconds)
        finally:
            _traffic.callers.discard(thread)
            _traffic.leave()

    def begin(self, method: str, request: Any, until: float, end: Callable[[], None]) -> Any:
        """As :meth:`call`, but return a future of gRPC. Another thread calls ``end`` when it is done."""
        seconds = _traffic.enter(until)
        try:
            future = self._calls[method].future(request, timeout=seconds)
        except BaseException:
            _traffic.leave()
            raise

        def leave(_future: Any) -> None:
            _traffic.leave()
            end()

        future.add_done_callback(leave)
        return future

    def close(self) -> None:
        """End the connection, and the calls on it."""
        _open.pop(id(self._channel), None)
        self._channel.close()


# ---- forks ----

#: Threads that fork for a child which makes no calls.
_writers: set[int] = set()


def fork_to_write() -> int:
    """Fork, for a child that makes no calls: so nobody waits."""
    _writers.add(threading.get_ident())
    try:
        return os.fork()
    finally:
        _writers.discard(threading.get_ident())


def _is_grpc_working() -> bool:
    """Whether a thread that gRPC has started runs, or waits for a processor. Only Linux tells."""
    for thread in glob.glob("/proc/self/task/*/stat"):
        # The thread may have ended meanwhile.
        with suppress(OSError), open(thread, "rb") as file:
            if _WORKING_THREAD.match(file.read()):
                return True
    return False


def _before_fork() -> None:
    _traffic.fork.acquire()
    # A signal handler may fork while its own thread waits for an answer: that call does not end meanwhile.
    if not {threading.get_ident()} & (_writers | _traffic.callers):
        _traffic.is_forking = True
        with _traffic.changed:
            _traffic.changed.wait_for(lambda: not _traffic.calls, FORK_SECONDS)
        # Threads of gRPC go on working for a moment after a call has ended. If the fork begins meanwhile, older
        # versions (seen with 1.50) wait for these threads, which wait for the fork. gRPC does not tell when they rest.
        until = time.monotonic() + WORKERS_SECONDS
        while _open and _is_grpc_working() and time.monotonic() < until:
            time.sleep(0.001)


def _after_fork_in_parent() -> None:
    with _traffic.changed:
        _traffic.is_forking = False
        _traffic.changed.notify_all()
    _traffic.fork.release()


def _after_fork_in_child() -> None:
    global _traffic
    trouble = _traffic.trouble
    if _traffic.calls:
        trouble = trouble or "in the middle of a call"
    for reference in _open.valuerefs():
        if not _FORKS_WELL:
            trouble = trouble or "while gRPC was in use, and GRPC_ENABLE_FORK_SUPPORT forbids that"
        # Its end would be a goodbye on the parent's connection, or never come. So it stays until this process is gone.
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(reference()))
    # Threads that only the parent has may hold the locks of the old one.
    _traffic = _Traffic(_traffic.forks + 1, trouble)
    _open.clear()


os.register_at_fork(before=_before_fork, after_in_parent=_after_fork_in_parent, after_in_child=_after_fork_in_child)
