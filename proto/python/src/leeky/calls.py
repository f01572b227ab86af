"""How a call finds the node that answers it, and what is known when none does.

Nothing here opens a connection, sleeps or asks a clock. A call is a generator: it yields what is to be done, and is
sent the result. :mod:`leeky.client` does these things, with threads or with ``asyncio``.
"""

from __future__ import annotations

import random
from collections.abc import Generator
from contextlib import suppress
from typing import Any, Callable, NamedTuple, Union

from google.protobuf.message import DecodeError

from . import wire
from .errors import LeekyError, NotFound, NotWritten, OutcomeUnknown, Refused

#: One node may take so long for a first attempt, and longer for a large entry: 256 kB a second are allowed for.
ATTEMPT_SECONDS = 2.0
SECONDS_PER_BYTE = 4e-6

#: How long a connection may take to come about. The address of a machine that is gone never answers.
CONNECT_SECONDS = 0.3

#: If no node accepts a connection, they may all be far away. Then the time doubles, up to this factor.
CONNECT_FACTOR_MAX = 4

#: How long that factor holds. The cause may have been an outage, and afterwards dead nodes should cost little again.
CONNECT_FACTOR_SECONDS = 60.0

#: In a secure cluster, question and answer go to and fro three times before a node has accepted the client.
TLS_SECONDS = 3 * CONNECT_SECONDS

#: So much sooner the node is asked to answer: its sentence says more than its silence.
ANSWER_MARGIN = 0.1

#: The pause when all nodes were tried; it doubles up to the longest.
PAUSE_SECONDS = (0.01, 0.1)

#: The longest that a node may ask us to stay away.
RETRY_AFTER_SECONDS_MAX = 1.0

#: How long to try when nothing listens at any address, or no node accepts us. A daemon that restarts is back by then.
REFUSED_PATIENCE_SECONDS = 1.0

#: With less time left no attempt begins: it would turn "not written" into "unknown". At most a quarter of the
#: timeout, so that a short call can still go on to another node.
LAST_ATTEMPT_SECONDS = 0.1

#: The same for another round of an entry that surely is not written so far; at most a quarter of the timeout.
#: A busy node needs more time to commit the entry, or even to refuse it.
LAST_WRITE_ROUND_SECONDS = 0.5

#: Nodes that disagree about the leader could send us in circles.
REDIRECTS_MAX = 4

#: A node that has failed slowly is asked last for so long. Otherwise one that hangs could use up each timeout.
AVOID_SECONDS = 60.0

#: Sessions that wait for their next entry. There are as many as calls at the same time.
SESSIONS_MAX = 1024

#: A session that was idle for so long is not used again: half the default of ``SessionTimeout``. After a long pause,
#: both the session and the connection may have ended, and the outcome of the first entry would be unknown.
SESSION_IDLE_SECONDS_MAX = 1800.0

#: Addresses in the text of an error.
REASONS_MAX = 5


class Ask(NamedTuple):
    """Send a request to a node. The result is its reply, or a :class:`Failure`."""

    address: str
    method: str
    request: Any
    seconds: float
    #: A new connection may take so many times as long as usual.
    connect_factor: int = 1


class AskAll(NamedTuple):
    """Send several requests at once. The result is a list of their results."""

    requests: list[Ask]


class Resolve(NamedTuple):
    """Look up the endpoints. The result is a list of the addresses found in time, each as ``ip:port``."""

    seconds: float


class Sleep(NamedTuple):
    """Wait."""

    seconds: float


Step = Union[Ask, AskAll, Resolve, Sleep]
Steps = Generator[Step, Any, Any]


class Failure:
    """Why an attempt has failed."""

    def __init__(self, reason: str, is_refused: bool = False, was_sent: bool = False, detail: Any = None) -> None:
        self.reason, self.is_refused, self.was_sent, self.detail = reason, is_refused, was_sent, detail
        #: What the node says; empty if the failure is not a node's answer.
        self.kind = _KINDS[detail.kind] if detail else ""
        #: Whether the request may have been carried out, or may still be.
        self.leaves_doubt = self.kind in _DOUBT if self.kind else was_sent
        #: Whether each further attempt would fail likewise.
        self.is_final = self.kind in _FINAL
        self.retry_after = min(detail.retry_after_ms / 1000, RETRY_AFTER_SECONDS_MAX) if detail else 0.0

    @classmethod
    def from_status(cls, code: str, text: str, metadata: Any) -> Failure:
        """The failure behind a status of gRPC."""
        for key, value in metadata or ():
            if key == "grpc-status-details-bin":
                with suppress(DecodeError):
                    detail = _ErrorDetail.FromString(value)
                    # A newer node may have kinds that are not known here, and they may leave doubt.
                    return cls(text, detail=detail) if detail.kind in _KINDS else cls(text, was_sent=True)
        if "failed to connect" in text:
            return cls("no connection", is_refused="refused" in text)
        if code in ("UNIMPLEMENTED", "INVALID_ARGUMENT", "UNAUTHENTICATED"):
            return cls(f"what listens there is no raft daemon ({text}); the port of raft is 6004")
        if code == "OUT_OF_RANGE":
            return cls(text, detail=_ErrorDetail(kind=_NUMBERS["TOO_LARGE"]))
        if code == "DEADLINE_EXCEEDED":
            return cls("connected, but no answer in time", was_sent=True)
        return cls(f"the connection broke ({text})", was_sent=True)

    @classmethod
    def denied(cls, text: str) -> Failure:
        """The client or the node did not accept the certificate of the other."""
        return cls(text, detail=_ErrorDetail(kind=_NUMBERS["DENIED"]))

    @property
    def weight(self) -> int:
        """How much it says: of several failures the caller hears the one that says most."""
        if not self.kind:
            return 1 if self.was_sent else 0
        known = {"NO_CLUSTER": 2, "DENIED": 2, "NO_LEADER": 3, "NOT_LEADER": 3, "OUTCOME_UNKNOWN": 3}
        return known.get(self.kind, 4)


_ErrorDetail = wire.message("raft.v1.ErrorDetail")
_NUMBERS = wire.numbers("raft.v1.ErrorKind", "ERROR_KIND_")
_KINDS = {number: name for name, number in _NUMBERS.items()}
_RESULTS = wire.numbers("raft.v1.ResultKind", "RESULT_KIND_")

#: A node may say these after it has appended the entry. All others promise that this attempt has appended nothing.
_DOUBT = {"NO_QUORUM", "OUTCOME_UNKNOWN", "STATE_MACHINE_DOWN", "STALE_SEQUENCE"}

_FINAL = {
    "TOO_LARGE",
    "SESSION_EXPIRED",
    "OTHER_CLUSTER",
    "INVALID",
    "STALE_SEQUENCE",
    "SESSION_WINDOW",
    "LOG_FULL",
    "UNSUPPORTED",
}


class _SessionExpired(NotWritten):
    """The session is gone, and no attempt in it can have been applied."""


class _Session:
    """A number that the cluster gave, under which it recognises a retry. It serves one entry at a time."""

    def __init__(self, number: int, now: float) -> None:
        self.number, self.sequence, self.used_at = number, 0, now


class Calls:
    """The calls of one client. Several of them may be under way at once."""

    def __init__(self, seconds: float, now: Callable[[], float], connect_seconds: float = CONNECT_SECONDS) -> None:
        self._seconds, self._now, self._connect_seconds = seconds, now, connect_seconds
        #: The factor for the time to connect, and until when it holds.
        self._factor_until = 1, 0.0
        self._cluster = b""
        self._is_compared = False
        self._home = ""
        self._leader = ""
        self._addresses: list[str] = []
        #: Until when each of these addresses is asked after the others.
        self._avoided: dict[str, float] = {}
        self._sessions: list[_Session] = []

    def put(self, entry: bytes) -> Steps:
        """Append an entry, and return its result. However often it is sent, it is applied once."""
        deadline = self._now() + self._seconds
        while True:
            session = None
            # Another thread may take the last one at any moment.
            with suppress(IndexError):
                session = self._sessions.pop()
            if session is None:
                opened = yield from self._perform("RegisterSession", {}, deadline)
                session = _Session(opened.session, self._now())
            if self._now() - session.used_at > SESSION_IDLE_SECONDS_MAX:
                continue
            session.used_at = self._now()
            session.sequence += 1
            # The session has no other entry under way, so all results below this one have arrived.
            fields = {
                "entry": entry,
                "session": session.number,
                "sequence": session.sequence,
                "acked_below": session.sequence,
            }
            try:
                reply = yield from self._perform("PutEntry", fields, deadline)
            except _SessionExpired:
                # The others have waited longer than this one.
                self._sessions.clear()
                continue
            except NotWritten:
                self._keep(session)
                raise
            # After any other error the session is given up: a late attempt may still use the number.
            self._keep(session)
            return _result(reply)

    def _keep(self, session: _Session) -> None:
        if len(self._sessions) < SESSIONS_MAX:
            self._sessions.append(session)

    def query(self, text: bytes, stale: bool = False) -> Steps:
        """Ask the state machine."""
        deadline = self._now() + self._seconds
        return _result((yield from self._perform("Query", {"query": text, "stale": stale}, deadline)))

    def _perform(self, method: str, fields: dict[str, Any], deadline: float) -> Steps:
        """Try all nodes again and again, until one gives a definite answer or the time is up."""
        if not self._is_compared:
            yield from self._compare_clusters(deadline)
        begun, pause = self._now(), PAUSE_SECONDS[0]
        patience = ATTEMPT_SECONDS + SECONDS_PER_BYTE * len(fields.get("entry", b""))
        last_attempt = min(LAST_ATTEMPT_SECONDS, self._seconds / 4)
        heard: dict[str, Failure] = {}
        doubt = ""
        is_hopeless, is_machine_slow = True, False
        # The nodes that have not answered in time, and how long the next attempt at one of them may take.
        silent: set[str] = set()
        doubled = patience * 2
        while True:
            # A query begins anew with each attempt. A slow one needs longer ones, once all nodes have had a short one.
            is_slow_query = is_machine_slow and method == "Query"
            queue = [address for address in (self._leader, self._home) if address][:1]
            tried: set[str] = set()
            has_resolved, has_timed_out, redirects, wait = False, False, 0, 0.0
            while True:
                if not queue:
                    if has_resolved:
                        break
                    has_resolved = True
                    self._addresses = (yield self._resolve(deadline)) or self._addresses
                    queue = [address for address in self._addresses if address not in tried]
                    queue.sort(key=lambda address: max(self._avoided.get(address, begun), begun))
                    continue
                left = deadline - self._now()
                if left <= (last_attempt if heard else 0):
                    break
                address = queue.pop(0)
                tried.add(address)
                seconds = patience
                if is_slow_query:
                    seconds = left / 2
                elif address in silent:
                    # The network may be too slow for a large entry or answer. But the node may also hang.
                    seconds = min(doubled, left / 2)
                seconds = min(left, max(patience, seconds))
                answer_ms = int(max(seconds - ANSWER_MARGIN, seconds / 2) * 1000) or 1
                request = wire.message(f"raft.v1.{method}Request")(
                    cluster_id=self._cluster, timeout_ms=answer_ms, **fields
                )
                asked_at = self._now()
                reply = yield Ask(address, method, request, seconds, self._connect_factor())
                if not isinstance(reply, Failure):
                    self._cluster = self._cluster or reply.cluster_id
                    self._home = address
                    # A leader that is none of the endpoints may be out of our reach: the others forward to it.
                    self._leader = reply.leader.address if reply.leader.address in self._addresses else ""
                    # Stay away from a leader that was slow lately: a follower's answer does not show that it works.
                    if method == "Query" and self._avoided.get(self._leader, begun) > begun:
                        self._leader = ""
                    return reply
                if reply.kind == "OTHER_CLUSTER":
                    # Another cluster may have taken a node's old address. Go on, unless the endpoints still name it.
                    self._addresses = (yield self._resolve(deadline)) or self._addresses
                    if address not in self._addresses:
                        reply = Failure(reply.reason)
                if address in (self._leader, self._home):
                    self._leader = self._home = ""
                if self._now() - asked_at >= seconds / 2:
                    self._avoid(address)
                    is_machine_slow |= reply.kind == "STATE_MACHINE_DOWN"
                    if reply.was_sent:
                        doubled *= 2 if address in silent else 1
                        silent.add(address)
                has_timed_out |= self._now() - asked_at >= CONNECT_SECONDS
                is_hopeless = is_hopeless and (reply.is_refused or reply.kind == "DENIED")
                wait = max(wait, reply.retry_after)
                if method != "PutEntry" and reply.leaves_doubt:
                    # What the node says behind its first sentence is about entries.
                    reply.reason = reply.reason.split(". ")[0]
                # A node's earlier reason says more than a timeout or a broken connection, so it stays. But it must not
                # say that an entry was not written: this attempt may have written it.
                said = heard.get(address, reply)
                is_kept = reply.was_sent and said.kind and (said.leaves_doubt or method != "PutEntry")
                heard[address] = said if is_kept else reply
                if method == "PutEntry" and reply.leaves_doubt:
                    doubt = f"{address}: {heard[address].reason}"
                if reply.is_final:
                    raise _error({address: reply}, doubt)
                leader = reply.detail.leader.address if reply.kind == "NOT_LEADER" else ""
                if leader and leader != address and redirects < REDIRECTS_MAX:
                    redirects += 1
                    queue = [leader, *(other for other in queue if other != leader)]
            if has_timed_out and not any(failure.kind or failure.was_sent for failure in heard.values()):
                factor = min(self._connect_factor() * 2, CONNECT_FACTOR_MAX)
                self._factor_until = factor, self._now() + CONNECT_FACTOR_SECONDS
                # Compare again with more time. Otherwise a distant node of another cluster could get the request.
                if not self._is_compared and not doubt:
                    yield from self._compare_clusters(deadline)
            wait = max(wait, pause * random.uniform(0.5, 1.0))
            pause = min(pause * 2, PAUSE_SECONDS[1])
            until = min(deadline, begun + REFUSED_PATIENCE_SECONDS) if is_hopeless else deadline
            next_round = self._now() + wait
            reserve = min(LAST_WRITE_ROUND_SECONDS, self._seconds / 4) if method == "PutEntry" and not doubt else 0
            if next_round + last_attempt >= until or next_round + reserve >= deadline:
                if not heard and not self._addresses:
                    raise NotWritten(f"{_error(heard, doubt)}, because no endpoint has resolved. Check their names")
                raise _error(heard, doubt)
            yield Sleep(wait)

    def _connect_factor(self) -> int:
        factor, until = self._factor_until
        return factor if self._now() < until else 1

    def _avoid(self, address: str) -> None:
        # A new dictionary, because other threads may be reading the old one.
        now = self._now()
        others = {other: until for other, until in self._avoided.items() if until > now}
        self._avoided = {**others, address: now + AVOID_SECONDS}

    def _resolve(self, deadline: float) -> Resolve:
        # The rest of the time is for the nodes that are known by their addresses.
        return Resolve(max(deadline - self._now(), 0) / 2)

    def _compare_clusters(self, deadline: float) -> Steps:
        """Refuse endpoints of several clusters: a write would go to one of them, and a read to another."""
        self._addresses = yield self._resolve(deadline)
        if len(self._addresses) > 1:
            request = wire.message("raft.v1.StatusRequest")()
            factor = self._connect_factor()
            # The first try is short, so that a dead node costs little. If no node answers it, they may all be far
            # away: a new connection and its first answer take up to four round trips.
            for wanted in (self._connect_seconds, 4 * self._connect_seconds * factor):
                seconds = min(wanted, max(deadline - self._now(), 0) / 2)
                asks = [Ask(address, "Status", request, seconds, factor) for address in self._addresses]
                replies = yield AskAll(asks)
                if not all(isinstance(reply, Failure) for reply in replies):
                    break
            clusters: dict[bytes, str] = {}
            for address, reply in zip(self._addresses, replies):
                if not isinstance(reply, Failure) and reply.cluster_id and not reply.takes_no_part:
                    clusters.setdefault(reply.cluster_id, address)
            if len(clusters) > 1:
                places = ", ".join(f"cluster {cluster.hex()} at {address}" for cluster, address in clusters.items())
                raise NotWritten(f"the endpoints belong to several clusters: {places}. Nothing was written")
            if not clusters:
                return
            ((cluster, self._home),) = clusters.items()
            # An earlier answer may have come from another cluster, and the sessions belong to that one.
            self._cluster = self._cluster or cluster
        self._is_compared = True


def _error(heard: dict[str, Failure], doubt: str) -> LeekyError:
    """The error for a call, after the last failure of each address and the last one that leaves doubt."""
    most = max((failure.weight for failure in heard.values()), default=0)
    reasons = [f"{address}: {failure.reason}" for address, failure in heard.items() if failure.weight == most]
    reason = "; ".join(reasons[:REASONS_MAX]) or "no node was asked in time"
    if doubt:
        also = "" if doubt in reason else f"{doubt}; then "
        return OutcomeUnknown(f"it may have been done, or may yet be: {also}{reason}")
    kind = _SessionExpired if any(failure.kind == "SESSION_EXPIRED" for failure in heard.values()) else NotWritten
    return kind(f"nothing was written: {reason}")


def _result(reply: Any) -> bytes:
    if reply.kind == _RESULTS["OK"]:
        return bytes(reply.data)
    if reply.kind in (_RESULTS["REJECTED"], _RESULTS["NOT_FOUND"]):
        error = Refused if reply.kind == _RESULTS["REJECTED"] else NotFound
        raise error(reply.data.decode("utf-8", "replace"))
    raise OutcomeUnknown("it was applied, and its result is no longer known")
