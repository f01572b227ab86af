"""The contract of ``proto/state_machine.proto``: epochs, order, and every entry once."""

from __future__ import annotations

import faulthandler
import hashlib
import os
import secrets
import signal
import socket
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from concurrent import futures
from contextlib import contextmanager, suppress
from ipaddress import ip_address
from pathlib import Path
from typing import Any, NoReturn
from urllib.parse import unquote

import google_crc32c
import grpc

from . import wire
from .connections import note
from .machine import ALREADY_APPLIED, Answers, Committed, Machine, Memory, OtherAnswer, Outcome
from .replicated import Replicated
from .sqlite import OnDisk, ReplicatedSQLite

#: The version of the protocol.
PROTOCOL = 1

#: How long a call waits for the one before it.
TURN_SECONDS = 10.0

#: How long a batch waits. After 10 s the daemon would suspect the entries, so this process answers ``BUSY`` earlier.
BATCH_TURN_SECONDS = 5.0

#: Calls at the same time: the stream of batches, a snapshot in each direction, and queries. The others wait.
CALLS_MAX = 32

#: Bytes of a snapshot in one message.
CHUNK_BYTES = 1 << 20

#: So often an empty chunk says that the next one is being written. Older daemons give up after 10 s of silence.
SNAPSHOT_SIGN_SECONDS = 3.0

#: How long the server may take to answer this process itself, after its start.
START_SECONDS = 20.0

#: After the order to end, how long the last answers may take.
STOP_SECONDS = 0.2

#: How many calls of functions may be within each other in a command or query. The true limit varies by a few calls.
RECURSION_MAX = 2000

#: The stack for them, also for those within code in C. Only what is used of it takes memory.
STACK_BYTES = 128 << 20

#: How long an entry or a query may run. The daemon hears nothing meanwhile, and cannot even have the entry skipped.
RUN_SECONDS_MAX = 60.0

#: Entries in a batch. All their results are in memory at once.
BATCH_ENTRIES_MAX = 64

#: So much of the text of an exception goes to the daemon. gRPC sends it in a header, which must be small.
ERROR_CHARS_MAX = 300

#: The exit code when this process must not go on; ``init.sh`` starts another.
FAILED = 70

_HandshakeReply = wire.message("state_machine.v1.HandshakeReply")
_ExecuteReply = wire.message("state_machine.v1.ExecuteReply")
_Outcome = wire.message("state_machine.v1.Outcome")
_QueryReply = wire.message("state_machine.v1.QueryReply")
_SnapshotChunk = wire.message("state_machine.v1.SnapshotChunk")
_RestoreReply = wire.message("state_machine.v1.RestoreReply")
_Code = grpc.StatusCode
_checksum = google_crc32c.value


def refuse(context: Any, code: Any, reason: str, message: str) -> NoReturn:
    """End the call with a word for programs and a sentence for people."""
    context.set_trailing_metadata((("leeky-reason", reason),))
    context.abort(code, message)
    raise AssertionError("abort() has returned")


class Service:
    """Answers the ``raft`` daemon of this node."""

    def __init__(self, machine: Machine) -> None:
        self.machine = machine
        self.epoch = 0
        #: Tells the daemon that it speaks to the same memory as before.
        self.nonce = secrets.randbits(64) or 1
        self._version = _version_of(machine.type)
        #: The caller of the last call that was near.
        self._near = ""
        self._turn = threading.Lock()
        self._sending = threading.Lock()
        # The depth of the stack decides which command fails, so all run on a thread that has the same stack everywhere.
        before = threading.stack_size(STACK_BYTES)
        self._runner = futures.ThreadPoolExecutor(1, initializer=sys.setrecursionlimit, initargs=(RECURSION_MAX,))
        self._runner.submit(int).result()
        threading.stack_size(before)

    def watch(self) -> None:
        """End this process when an entry or a query runs for too long. Never returns."""
        while True:
            # This thread does not run while code in C keeps the interpreter for itself. Then Python's own clock ends
            # the process, and writes only where it was.
            with suppress(RuntimeError):  # That clock needs a thread, and the system may allow none just now.
                faulthandler.dump_traceback_later(RUN_SECONDS_MAX * 1.2, exit=True)
            time.sleep(min(1, RUN_SECONDS_MAX / 10))
            running, what = self.machine.running, self.machine.doing
            if running and time.monotonic() - running[0] > RUN_SECONDS_MAX:
                thread = running[1]
                print(f"leeky: {what} still runs after {RUN_SECONDS_MAX:.0f} s, so this process ends:", file=sys.stderr)
                traceback.print_stack(sys._current_frames().get(thread), limit=10)
                _exit(what)

    # ---- turns ----

    @contextmanager
    def turn(self, context: Any, epoch: int | None = None, seconds: float = TURN_SECONDS) -> Iterator[Machine]:
        """One call at a time works with the state, and only in the latest epoch."""
        if context.peer() != self._near:
            if not _is_near(context.peer()):
                refuse(context, _Code.PERMISSION_DENIED, "ELSEWHERE", "only the daemon of this machine is answered")
            self._near = context.peer()
        if not self._turn.acquire(timeout=seconds):
            refuse(context, _Code.UNAVAILABLE, "BUSY", "still busy with the call before this one: try again later")
        try:
            if epoch is not None and epoch != self.epoch:
                message = f"epoch {epoch} is not the latest one, which is {self.epoch}: begin with a handshake"
                refuse(context, _Code.ABORTED, "STALE_EPOCH", message)
            yield self.machine
        finally:
            self._turn.release()

    def stop(self) -> None:
        """Wait for the batch that is under way, and let no other begin."""
        self._turn.acquire(timeout=TURN_SECONDS)

    # ---- calls ----

    def Handshake(self, call: Any, context: Any) -> Any:
        with self.turn(context) as machine:
            if call.epoch <= self.epoch:
                message = f"epoch {call.epoch} cannot be opened: the latest one is {self.epoch}"
                refuse(context, _Code.ABORTED, "EPOCH_NOT_LARGER", message)
            if not call.protocol_min <= PROTOCOL <= call.protocol_max:
                message = f"version {PROTOCOL} of the protocol is spoken here: upgrade the older of the two programs"
                refuse(context, _Code.FAILED_PRECONDITION, "PROTOCOL", message)
            for name in ("cluster_id", "node_id"):
                if len(getattr(call, name)) != 16 or not any(getattr(call, name)):
                    refuse(context, _Code.INVALID_ARGUMENT, "MALFORMED", f"{name} is no identity of 16 bytes")
            for name, bound, given in (
                ("cluster", machine.cluster, call.cluster_id),
                ("node", machine.node, call.node_id),
            ):
                if bound and bound != given:
                    message = f"this state belongs to {name} {bound.hex()}, and the daemon to {name} {given.hex()}"
                    refuse(context, _Code.FAILED_PRECONDITION, f"OTHER_{name.upper()}", message)
            if not machine.cluster:
                machine.bind(call.cluster_id, call.node_id)
            self.epoch = call.epoch
            return _HandshakeReply(
                protocol=PROTOCOL,
                nonce=self.nonce,
                applied_index=machine.applied,
                applied_term=machine.term,
                durable=machine.durable,
                cluster_id=machine.cluster,
                name=machine.type.__name__,
                version=self._version,
                results_floor=machine.floor,
                snapshot_formats=[machine.snapshot_format],
                execute_stream=True,
                max_batch_entries=BATCH_ENTRIES_MAX,
                version_min=machine.type.program_versions[0],
                version_max=machine.type.program_versions[1],
                wake_at_log_time_ms=self._wake_at_ms(),
            )

    def Execute(self, call: Any, context: Any) -> Any:
        with self.turn(context, call.epoch, BATCH_TURN_SECONDS) as machine:
            entries = self._entries(call, context)
            known = [entry for entry in entries if entry.index <= machine.applied]
            outcomes = [self._recall(entry, context) for entry in known]
            try:
                new = self._runner.submit(machine.execute, entries[len(known) :], call.results_floor)
                outcomes += new.result()
                state_hash = None
                # A batch comes again if its hash was too slow for the daemon. The next hash would be too slow again.
                if len(known) < len(entries) and "state_hash" in machine.methods.by_name:
                    state_hash = self._runner.submit(machine.state_hash).result()
                wake_at = self._wake_at_ms(entries[-1].version) if entries else self._wake_at_ms()
            except OtherAnswer as error:
                print(f"leeky: {error}", file=sys.stderr)
                # This answer says that the entry is right. Nobody else may see the state that it has left.
                self.epoch = 1 << 64
                threading.Timer(STOP_SECONDS, _exit, [""]).start()
                refuse(context, _Code.FAILED_PRECONDITION, "OTHER_ANSWER", str(error))
            except BaseException as error:
                what = machine.doing
                _end(f"{what} failed for a reason that may concern this machine alone", error, what)
            return _ExecuteReply(
                epoch=self.epoch,
                nonce=self.nonce,
                outcomes=[
                    _Outcome(index=entry.index, kind=outcome.kind, data=outcome.data)
                    for entry, outcome in zip(entries, outcomes)
                ],
                applied_index=machine.applied,
                durable_index=machine.durable_index,
                state_hash=state_hash,
                wake_at_log_time_ms=wake_at,
            )

    def ExecuteStream(self, calls: Iterator[Any], context: Any) -> Iterator[Any]:
        for call in calls:
            yield self.Execute(call, context)

    def Query(self, call: Any, context: Any) -> Any:
        with self.turn(context, call.epoch) as machine:
            # Under overload, queries that have timed out while they waited would delay all others, and the entries.
            if not context.is_active():
                refuse(context, _Code.UNAVAILABLE, "BUSY", "the caller has gone")
            if call.min_index > machine.applied:
                refuse(context, _Code.UNAVAILABLE, "BEHIND", f"entry {call.min_index} is not applied yet")
            try:
                kind, data = self._runner.submit(machine.query, call.query).result()
            except BaseException as error:
                # A query changes nothing, so this process may go on.
                refuse(context, _Code.INTERNAL, "PANICKED", f"a query failed for {error!r}"[:ERROR_CHARS_MAX])
            return _QueryReply(epoch=self.epoch, nonce=self.nonce, applied_index=machine.applied, kind=kind, data=data)

    def Snapshot(self, call: Any, context: Any) -> Iterator[Any]:
        self._check_format(call.format, context)
        if not self._sending.acquire(timeout=1):
            refuse(context, _Code.UNAVAILABLE, "SNAPSHOT_UNDER_WAY", "a snapshot is being sent already")
        pieces: Any = iter(())
        writer = futures.ThreadPoolExecutor(1)
        try:
            with self.turn(context, call.epoch) as machine:
                place = {"index": machine.applied, "term": machine.term}
                pieces = machine.snapshot()
                next(pieces)
            # The daemon sends no batch before it knows the index, so the first chunk is empty.
            yield _SnapshotChunk(crc32c=_checksum(b""), **place)
            number = 1
            coming = writer.submit(next, pieces, None)
            while True:
                is_there = futures.wait([coming], SNAPSHOT_SIGN_SECONDS).done
                piece = coming.result() if is_there else b""
                if piece is None:
                    break
                if is_there:
                    coming = writer.submit(next, pieces, None)
                for start in range(0, len(piece) or 1, CHUNK_BYTES):
                    data = piece[start : start + CHUNK_BYTES]
                    yield _SnapshotChunk(chunk=number, data=data, crc32c=_checksum(data), **place)
                    number += 1
                    if self.epoch != call.epoch:
                        refuse(context, _Code.ABORTED, "STALE_EPOCH", "a new epoch has begun")
            yield _SnapshotChunk(chunk=number, crc32c=_checksum(b""), last=True, **place)
        finally:
            writer.shutdown()
            if hasattr(pieces, "close"):
                pieces.close()
            self._sending.release()

    def Restore(self, chunks: Iterator[Any], context: Any) -> Any:
        with self.machine.scratch() as file:
            first = self._gather(chunks, file, context)
            file.seek(0)
            try:
                new = self.machine.read(file)
            except Exception as error:
                _bad_snapshot(context, f"its content makes no sense ({type(error).__name__}: {error})")
            with self.turn(context, first.epoch) as machine:
                if first.index < machine.applied:
                    refuse(context, _Code.FAILED_PRECONDITION, "AHEAD", f"entry {machine.applied} is applied already")
                if first.index == machine.applied and first.term != machine.term:
                    _other_history(context, first, machine.term)
                if first.index > machine.applied:
                    try:
                        machine.switch(new, first.index, first.term)
                    except BaseException as error:
                        _end(f"the snapshot of entry {first.index} could not take the place of the state", error)
                return _RestoreReply(applied_index=machine.applied, wake_at_log_time_ms=self._wake_at_ms())

    # ---- parts of calls ----

    def _wake_at_ms(self, version: int | None = None) -> int:
        """When the state next wants to be called. Before the first entry nobody knows the version in force."""
        if not self.machine.methods.timers:
            return 0
        highest = self.machine.type.program_versions[1]
        return self._runner.submit(self.machine.wake_at_ms, version or highest).result()

    def _entries(self, call: Any, context: Any) -> list[Committed]:
        entries: list[Committed] = []
        for entry in call.entries:
            command = entry.command if entry.WhichOneof("payload") == "command" else None
            times = entry.log_time_ms, entry.unix_time_ms
            new = Committed(entry.index, entry.term, times[0], command, entry.version or 1, times[1])
            before = entries[-1] if entries else Committed(new.index - 1, 1, 0, None)
            if new.index != before.index + 1 or new.index < 1 or new.term < before.term:
                refuse(
                    context, _Code.INVALID_ARGUMENT, "MALFORMED", f"entry {new.index} comes behind entry {before.index}"
                )
            entries.append(new)
        if entries and entries[0].index > self.machine.applied + 1:
            message = f"OUT_OF_ORDER: entry {entries[0].index} came, and the next one is {self.machine.applied + 1}"
            refuse(context, _Code.FAILED_PRECONDITION, "OUT_OF_ORDER", message)
        return entries

    def _recall(self, entry: Committed, context: Any) -> Outcome:
        """The outcome of an entry that was applied before. It is not run again."""
        machine = self.machine
        if entry.index == machine.applied and entry.term != machine.term:
            _other_history(context, entry, machine.term)
        outcome = machine.outcome(entry.index) if entry.index > machine.floor else None
        if outcome is None:
            return Outcome(entry.term, ALREADY_APPLIED, b"")
        if outcome.term != entry.term:
            _other_history(context, entry, outcome.term)
        return outcome

    def _check_format(self, given: str, context: Any) -> None:
        known = self.machine.snapshot_format
        if given != known:
            refuse(context, _Code.FAILED_PRECONDITION, "FORMAT", f"the format of snapshots here is {known}")

    def _gather(self, chunks: Iterator[Any], file: Any, context: Any) -> Any:
        """Write the bytes of a snapshot into the file, and return its first chunk."""
        first = None
        for number, chunk in enumerate(chunks):
            if first is None:
                first = chunk
                self._check_format(first.format, context)
                with self.turn(context, first.epoch):
                    pass
            if (chunk.index, chunk.term) not in ((0, 0), (first.index, first.term)):
                _bad_snapshot(context, f"chunk {number} is of another one")
            if chunk.chunk != number or chunk.crc32c != _checksum(chunk.data):
                _bad_snapshot(context, f"chunk {number} is missing or damaged")
            file.write(chunk.data)
            if chunk.last:
                file.flush()
                return first
            if self.epoch != first.epoch:
                refuse(context, _Code.ABORTED, "STALE_EPOCH", "a new epoch has begun")
        return _bad_snapshot(context, "it has no last chunk")


def _bad_snapshot(context: Any, what: str) -> NoReturn:
    refuse(
        context, _Code.DATA_LOSS, "BAD_SNAPSHOT", f"the snapshot cannot be taken, and the state is as it was: {what}"
    )


def _other_history(context: Any, given: Any, term: int) -> NoReturn:
    message = f"entry {given.index} was applied with term {term}, and comes now with term {given.term}"
    refuse(context, _Code.FAILED_PRECONDITION, "OTHER_HISTORY", message)


def _end(what: str, error: BaseException, entry: str = "") -> NoReturn:
    """End this process: what failed here may succeed in another, or on another node."""
    print(f"leeky: {what}, and this process ends:", file=sys.stderr)
    traceback.print_exception(type(error), error, error.__traceback__)
    _exit(entry)


def _exit(what: str) -> NoReturn:
    if what.startswith("entry"):
        print(
            f"leeky: if every node ends at {what}, correct the program. If that entry has never run before, you can "
            f"have it left out for good: raft-client skip {what.split()[1]}",
            file=sys.stderr,
        )
    sys.stderr.flush()
    os._exit(FAILED)


def _version_of(program: type[Replicated]) -> str:
    """Tells programs from each other: a hash of their sources and of this package, and the version of Python.

    The nodes compare hashes of the state only between equal programs: another one may calculate it in another way.
    """
    loaded = [getattr(module, "__dict__", {}).get("__file__") for module in list(sys.modules.values())]
    files = {Path(file).resolve() for file in loaded if file and file.endswith(".py")}
    main = getattr(sys.modules.get(program.__module__), "__file__", None) or os.devnull
    folder = Path(main).resolve().parent
    sources = hashlib.sha256()
    for file in sorted(file for file in files if folder in file.parents and file.is_file()):
        # A virtual environment may be in the same folder.
        if "site-packages" not in file.relative_to(folder).parts:
            sources.update(file.read_bytes())
    # Another version of this package may write the same answer of ``state_hash`` in another way.
    for file in sorted(Path(__file__).parent.glob("*.py")):
        sources.update(file.read_bytes())
    python = ".".join(str(number) for number in sys.version_info[:2])
    return f"{sources.hexdigest()[:8]} (Python {python})"


def _is_near(peer: str) -> bool:
    """Whether a caller is on this machine. Another one could open an epoch, and so end the daemon's."""
    if not peer.startswith("ip"):
        return True
    caller = unquote(peer).split(":", 1)[1].rsplit(":", 1)[0].strip("[]")
    ip = ip_address(caller)
    return (getattr(ip, "ipv4_mapped", None) or ip).is_loopback or caller == os.environ.get("LEEKY_BIND_IP")


# ---- the process ----


class _CallThreads(futures.ThreadPoolExecutor):
    """The threads that answer calls. If one cannot be started, gRPC takes no call any more, so the process ends."""

    def submit(self, *arguments: Any, **named: Any) -> futures.Future[Any]:
        try:
            return super().submit(*arguments, **named)
        except RuntimeError as error:
            # Python also refuses new work while it shuts down.
            if not threading.main_thread().is_alive():
                raise
            _end("the system allows no further thread (TasksMax, --pids-limit, ulimit -u)", error)


def start(service: Service, address: str) -> Any:
    """Listen for the daemon."""
    handlers = {}
    for name, (_, request, reply, takes_stream, gives_stream) in wire.methods("state_machine.v1.StateMachine").items():
        if hasattr(service, name):
            kind = f"{'stream' if takes_stream else 'unary'}_{'stream' if gives_stream else 'unary'}"
            handler = getattr(grpc, f"{kind}_rpc_method_handler")
            handlers[name] = handler(getattr(service, name), request.FromString, reply.SerializeToString)
    options = [
        ("grpc.max_receive_message_length", wire.MESSAGE_BYTES_MAX),
        # A second process at the same address is an error.
        ("grpc.so_reuseport", 0),
        # Older daemons ping every 10 s while all is quiet. By default that ends their connection.
        ("grpc.http2.max_ping_strikes", 0),
    ]
    server = grpc.server(_CallThreads(CALLS_MAX), options=options)
    server.add_generic_rpc_handlers(
        (grpc.method_handlers_generic_handler("leeky.state_machine.v1.StateMachine", handlers),)
    )
    if not server.add_insecure_port(address):
        raise RuntimeError(f"cannot listen at {address}")
    try:
        server.start()
    except RuntimeError as error:
        # An ordinary exit would wait for this server for ever.
        _end("gRPC could not start", error)
    note(server)
    return server


def _check_server(address: str) -> None:
    """End the process unless its server answers. gRPC raises no error if its threads in C could not start."""
    kind, _, path = address.partition(":")
    host, _, port = address.rpartition(":")
    family = socket.AF_UNIX if kind == "unix" else socket.AF_INET6 if "[" in host else socket.AF_INET
    try:
        with socket.socket(family) as connection:
            connection.settimeout(START_SECONDS)
            connection.connect(path if kind == "unix" else (host.strip("[]"), int(port)))
            connection.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")  # With this, each client of HTTP/2 begins.
            connection.recv(1)
    except socket.timeout as error:
        _end("gRPC does not answer, probably because the system allows no further thread", error)
    except OSError:
        pass  # This says nothing about the threads.


def address() -> str:
    """Where the daemon of this node looks for its state machine."""
    path = os.environ.get("LEEKY_STATE_MACHINE_SOCKET")
    if path:
        return f"unix:{path}"
    ip = ip_address(os.environ.get("LEEKY_BIND_IP") or "127.0.0.1")
    if ip.is_unspecified:
        ip = ip_address("127.0.0.1")  # where the daemon looks for it, also with IPv6
    port = os.environ.get("LEEKY_STATE_MACHINE_PORT") or "6005"
    return f"[{ip}]:{port}" if ip.version == 6 else f"{ip}:{port}"


def serve(program: type[Replicated]) -> None:
    """Serve a program until SIGTERM or SIGINT."""
    _begin_alike()
    wait_for_order = _order_to_end()
    data = Path(os.environ.get("LEEKY_DATA_DIR") or "/data")
    machine: Machine
    if issubclass(program, ReplicatedSQLite):
        machine = OnDisk(program, data)
    else:
        machine = Memory(program)
        with suppress(OSError):  # A program may run without a folder.
            machine.answers = Answers(data / "state-machine-answers", _version_of(program))
    service = Service(machine)
    threading.Thread(target=service.watch, daemon=True).start()
    server = start(service, address())
    _check_server(address())
    print(f"leeky: {program.__name__} serves at {address()}, from entry {machine.applied}", flush=True)
    wait_for_order()
    service.stop()
    server.stop(STOP_SECONDS).wait()
    print(f"leeky: {program.__name__} ends at entry {machine.applied}", flush=True)
    # Calls that still wait for their turn would hold up an ordinary exit.
    os._exit(0)


def _order_to_end() -> Callable[[], None]:
    """Return a function that waits for SIGTERM or SIGINT.

    Python handles a signal in the main thread. That one goes on waiting for a `threading.Event` if another thread has
    got the signal, or if it came a moment before the wait. But the number of each signal is in this pipe at once.
    """
    orders, wakeup = os.pipe()
    os.set_blocking(wakeup, False)
    signal.set_wakeup_fd(wakeup, warn_on_full_buffer=False)
    os.register_at_fork(after_in_child=lambda: signal.set_wakeup_fd(-1))
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: None)

    def wait() -> None:
        while os.read(orders, 1)[0] not in (signal.SIGTERM, signal.SIGINT):
            pass

    return wait


def _begin_alike() -> None:
    """Start this process again if its environment differs from that of the other nodes.

    The order of an ordinary set of texts depends on the seed of their hashes, and local time on the time zone.
    """
    alike = {"PYTHONHASHSEED": "0", "TZ": "UTC", "LC_ALL": "C.UTF-8", "PYTHONUNBUFFERED": "1"}
    # Else gRPC starts its threads also in the processes that write snapshots.
    alike["GRPC_ENABLE_FORK_SUPPORT"] = "0"
    if all(os.environ.get(name) == value for name, value in alike.items()):
        if sys.flags.hash_randomization:
            raise SystemExit("leeky: Python has the options -E or -I, and so the order of sets is another on each node")
    else:
        os.environ.update(alike)
        sys.stdout.flush()
        words = getattr(sys, "orig_argv", ["", *sys.argv])  # Python 3.9 does not know its options
        os.execv(sys.executable, [sys.executable, *words[1:]])
