"""Clients, for threads and for ``asyncio``. They carry out the steps of :mod:`leeky.calls`."""

from __future__ import annotations

import asyncio
import functools
import os
import re
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from ipaddress import IPv6Address
from typing import Any

import grpc

from . import values
from .calls import (
    CONNECT_SECONDS,
    TLS_SECONDS,
    Ask,
    AskAll,
    Calls,
    Failure,
    Resolve,
    Sleep,
    Step,
    Steps,
)
from .connections import Node, process
from .credentials import NODE, QUESTION, Credential, credential
from .errors import OutcomeUnknown
from .replicated import Methods, Replicated

#: The port of ``raft`` when an endpoint names none.
RAFT_PORT = 6004

_ENDPOINT = re.compile(r"(?:\[(?P<ip>[0-9a-fA-F:.]+)\]|(?P<host>[^][:/\s]+))(?::(?P<port>\d{1,5}))?")


def _hosts(endpoints: str | None) -> list[tuple[str, int]]:
    """Host and port of each endpoint."""
    hosts = []
    for endpoint in (endpoints or os.environ.get("RAFT_ENDPOINTS") or "127.0.0.1").split(","):
        text = endpoint.strip()
        with suppress(ValueError):
            text = f"[{IPv6Address(text)}]"  # Without a port, it needs no brackets.
        found = _ENDPOINT.fullmatch(text)
        if not found:
            raise ValueError(
                f"{endpoint!r} is no endpoint: write host, host:port or [IPv6]:port, and commas between them"
            )
        hosts.append((found["ip"] or found["host"], int(found["port"] or RAFT_PORT)))
    return hosts


def _addresses(found: list[Any]) -> list[str]:
    """Each address once, written as gRPC and the nodes write it."""
    places = [place[-1][:2] for place in found]
    return list(dict.fromkeys(f"[{ip}]:{port}" if ":" in ip else f"{ip}:{port}" for ip, port in places))


def _look_up(host: str, port: int, found: list[Any]) -> None:
    with suppress(OSError):
        found += socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)


def _place(address: str) -> tuple[str, int]:
    ip, port = address.rsplit(":", 1)
    return ip.strip("[]"), int(port)


def _no_connection(error: Exception, shown: Credential | None) -> Failure:
    denial = shown.explain(error) if shown else ""
    if denial:
        return Failure.denied(denial)
    is_refused = isinstance(error, ConnectionRefusedError)
    return Failure("connection refused" if is_refused else str(error) or "no connection in time", is_refused)


def _failure(error: Any) -> Failure:
    if isinstance(error, ValueError):  # The connection was closed, or the process forks.
        return Failure(str(error))
    return Failure.from_status(error.code().name, error.details() or "", error.trailing_metadata())


class _Base:
    def __init__(self, endpoints: str | None = None, timeout: float = 10.0, credentials: str | None = None) -> None:
        self._arguments = endpoints, timeout, credentials
        self._hosts = _hosts(endpoints)
        self._credential = credential(credentials)
        self._process = 0, 0
        self._begin()

    def _begin(self) -> None:
        """Begin anew in another process. In the sessions of its parent it would give its entries the same numbers."""
        if self._process != process():
            connect_seconds = TLS_SECONDS if self._credential else CONNECT_SECONDS
            self._calls_here = Calls(self._arguments[1], time.monotonic, connect_seconds)
            self._nodes: dict[str, Node] = {}
            self._process = process()

    @property
    def _calls(self) -> Calls:
        self._begin()
        return self._calls_here

    def _failed(self, address: str, error: Exception) -> Failure:
        failure = _failure(error)
        if not failure.kind:
            # No node has answered. A call on another thread may use the channel: it is closed when nobody does.
            self._nodes.pop(address, None)
        return failure

    def __reduce__(self) -> Any:
        # Another process gets a client of its own.
        return type(self), self._arguments

    def run(self, steps: Steps) -> Any:
        raise NotImplementedError

    def put(self, entry: bytes | str) -> Any:
        """Append an entry to the log, and return the answer of the state machine, as ``bytes``.

        However often it must be sent, it is applied once. Raises :class:`~leeky.Refused`, :class:`~leeky.NotWritten` or
        :class:`~leeky.OutcomeUnknown`.
        """
        return self.run(self._calls.put(entry.encode() if isinstance(entry, str) else entry))

    def query(self, text: bytes | str, stale: bool = False) -> Any:
        """Ask the state machine, and return its answer, as ``bytes``.

        The answer knows all entries that were answered before, unless ``stale`` allows an older state.
        """
        return self.run(self._calls.query(text.encode() if isinstance(text, str) else text, stale))


class Client(_Base):
    """A client of a cluster with any state machine. Several threads may use it at once.

    ``endpoints`` are nodes as ``host`` or ``host:port``, separated by commas: by default ``RAFT_ENDPOINTS``, or this
    machine. A call takes ``timeout`` seconds at most. ``credentials`` is for a secure cluster: the file that
    ``raft-client credentials create`` has made. By default it is the one that ``RAFT_CREDENTIALS`` names, if any.
    """

    def run(self, steps: Steps) -> Any:
        result = None
        while True:
            try:
                step = steps.send(result)
            except StopIteration as end:
                return end.value
            result = self._do(step)

    def _do(self, step: Step) -> Any:
        if isinstance(step, Sleep):
            return time.sleep(step.seconds)
        if isinstance(step, AskAll):
            with ThreadPoolExecutor(len(step.requests)) as executor:
                return list(executor.map(self._ask, step.requests))
        if isinstance(step, Resolve):
            # A lookup has no deadline of its own, so the thread of a late one is left behind.
            found: list[list[Any]] = [[] for _ in self._hosts]
            threads = [
                threading.Thread(target=_look_up, args=(*host, places), daemon=True)
                for host, places in zip(self._hosts, found)
            ]
            until = time.monotonic() + step.seconds
            for thread in threads:
                thread.start()
            for thread in threads:
                thread.join(max(until - time.monotonic(), 0))
            return _addresses([place for places in found for place in places])
        return self._ask(step)

    def _ask(self, ask: Ask) -> Any:
        node, until = self._nodes.get(ask.address), time.monotonic() + ask.seconds
        if node is None:
            try:
                self._reach(ask.address, ask.seconds, ask.connect_factor)
            except OSError as error:
                return _no_connection(error, self._credential)
            node = self._nodes.setdefault(ask.address, Node(ask.address, self._credential))
        try:
            return node.call(ask.method, ask.request, until)
        except (grpc.RpcError, ValueError) as error:
            return self._failed(ask.address, error)

    def _reach(self, address: str, seconds: float, factor: int) -> None:
        with socket.create_connection(_place(address), min(CONNECT_SECONDS * factor, seconds)) as stream:
            if self._credential:
                stream.settimeout(min(TLS_SECONDS * factor, seconds))
                with self._credential.context.wrap_socket(stream, server_hostname=NODE) as secured:
                    secured.sendall(QUESTION)
                    secured.recv(1)

    def close(self) -> None:
        """Close all connections."""
        self._begin()
        while self._nodes:
            self._nodes.popitem()[1].close()

    def __enter__(self) -> Client:
        return self

    def __exit__(self, *_error: Any) -> None:
        self.close()


class AsyncClient(_Base):
    """As :class:`Client`, for ``asyncio``: ``await client.put(b"...")``."""

    async def run(self, steps: Steps) -> Any:
        result = None
        while True:
            try:
                step = steps.send(result)
            except StopIteration as end:
                return end.value
            result = await self._do(step)

    async def _do(self, step: Step) -> Any:
        if isinstance(step, Sleep):
            return await asyncio.sleep(step.seconds)
        if isinstance(step, AskAll):
            return await asyncio.gather(*map(self._ask, step.requests))
        if isinstance(step, Resolve):
            look_up = asyncio.get_running_loop().getaddrinfo
            tasks = [asyncio.ensure_future(look_up(*host, type=socket.SOCK_STREAM)) for host in self._hosts]
            await asyncio.wait(tasks, timeout=step.seconds)
            found = [task.result() for task in tasks if task.done() and not task.exception()]
            for task in tasks:
                task.cancel()
            return _addresses([place for places in found for place in places])
        return await self._ask(step)

    async def _ask(self, ask: Ask) -> Any:
        node, until = self._nodes.get(ask.address), time.monotonic() + ask.seconds
        if node is None:
            try:
                await self._reach(ask.address, ask.seconds, ask.connect_factor)
            except (OSError, asyncio.TimeoutError) as error:
                return _no_connection(error, self._credential)
            node = self._nodes.setdefault(ask.address, Node(ask.address, self._credential))
        loop, ended = asyncio.get_running_loop(), asyncio.Event()

        def end() -> None:
            with suppress(RuntimeError):  # The loop may be closed by now.
                loop.call_soon_threadsafe(ended.set)

        try:
            future = node.begin(ask.method, ask.request, until, end)
            try:
                await ended.wait()
            finally:
                future.cancel()
            return future.result()
        except (grpc.RpcError, ValueError) as error:
            return self._failed(ask.address, error)

    async def _reach(self, address: str, seconds: float, factor: int) -> None:
        opened = asyncio.open_connection(*_place(address))
        (await asyncio.wait_for(opened, min(CONNECT_SECONDS * factor, seconds)))[1].close()
        if self._credential:
            context = self._credential.context
            secured = asyncio.open_connection(*_place(address), ssl=context, server_hostname=NODE)
            reader, writer = await asyncio.wait_for(secured, min(TLS_SECONDS * factor, seconds))
            try:
                writer.write(QUESTION)
                await asyncio.wait_for(reader.read(1), min(TLS_SECONDS * factor, seconds))
            finally:
                writer.close()

    async def close(self) -> None:
        """Close all connections."""
        self._begin()
        while self._nodes:
            self._nodes.popitem()[1].close()

    async def __aenter__(self) -> AsyncClient:
        return self

    async def __aexit__(self, *_error: Any) -> None:
        await self.close()


class Remote:
    """A program as its callers see it: its commands and queries run on the cluster."""

    def __init__(self, program: type[Replicated], client: Any) -> None:
        self._program, self._methods, self._client = program, Methods(program), client

    def __getattr__(self, name: str) -> Any:
        kind, signature = self._methods.by_name.get(name, (None, None))
        if signature is None:
            raise AttributeError(f"{self._program.__name__} has no @command and no @query {name}")

        @functools.wraps(getattr(self._program, name))
        def call(*arguments: Any, **named: Any) -> Any:
            bound = signature.bind(self, *arguments, **named)
            if named:
                # Without the defaults before it a named argument has no place.
                bound.apply_defaults()
            text = values.write([name, *bound.args[1:]], self._methods.resolve)
            return self._client.run(self._steps(kind == "command", text))

        return call

    def _steps(self, is_command: bool, text: bytes) -> Steps:
        calls = self._client._calls
        result = yield from calls.put(text) if is_command else calls.query(text)
        try:
            return values.read(result, self._methods.resolve)
        except ValueError as error:
            raise OutcomeUnknown(
                f"it was done, and this version of the program cannot read the result: {error}"
            ) from None

    def __reduce__(self) -> Any:
        return Remote, (self._program, self._client)

    def close(self) -> Any:
        """Close all connections."""
        return self._client.close()
