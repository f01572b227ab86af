"""How a call finds its node, without a network: a test plays the nodes, and time passes only while a call waits."""

import asyncio
import random
import socket
import threading
import time

import pytest

from leeky import AsyncClient, Client, LeekyError, NotFound, NotWritten, OutcomeUnknown, Refused, calls, wire
from leeky.calls import AskAll, Failure, Resolve, Sleep
from leeky.client import _hosts

REFUSED = Failure("connection refused", is_refused=True)
SILENT = Failure.from_status("DEADLINE_EXCEEDED", "", ())
OK, REJECTED, NOT_FOUND, ALREADY_APPLIED = 1, 2, 3, 4


def reply(method, **fields):
    return wire.message(f"raft.v1.{method}Reply")(cluster_id=b"c", **fields)


def refusal(kind, **fields):
    detail = wire.message("raft.v1.ErrorDetail")(kind=calls._NUMBERS[kind], **fields)
    return Failure.from_status("UNKNOWN", kind, [("grpc-status-details-bin", detail.SerializeToString())])


class Cluster:
    """Three nodes with one log. ``answers`` says what happens to the first requests; all others are answered.

    ``"lost"``: the node does as it is asked, and its answer is lost. ``"late"``: it does so only when the caller has
    given up this attempt.
    """

    def __init__(self, *answers, clusters=(b"c", b"c", b""), kind=OK):
        self.answers, self.clusters, self.kind = list(answers), clusters, kind
        self.now, self.asked, self.late = 0.0, [], []
        self.sessions, self.results, self.entries = set(), {}, []
        self.calls = calls.Calls(10.0, lambda: self.now)

    def run(self, steps):
        result = None
        while True:
            try:
                result = self.carry_out(steps.send(result))
            except StopIteration as end:
                return end.value

    def put(self, entry=b"x"):
        return self.run(self.calls.put(entry))

    def carry_out(self, step):
        if isinstance(step, Sleep):
            self.now += step.seconds
            return None
        if isinstance(step, Resolve):
            return ["n1:1", "n2:1", "n3:1"]
        if isinstance(step, AskAll):
            return [wire.message("raft.v1.StatusReply")(cluster_id=id) if id else SILENT for id in self.clusters]
        self.asked.append(step)
        answer = self.answers.pop(0) if self.answers else None
        if isinstance(answer, Failure):
            self.now += step.seconds if answer is SILENT else 0.001
            return answer
        if answer == "late":
            self.late.append(step)
        else:
            result = self.do(step)
        if answer:
            self.now += step.seconds
            return SILENT
        return result

    def do(self, step):
        if step.method == "RegisterSession":
            self.sessions.add(len(self.asked))
            return reply("RegisterSession", session=len(self.asked))
        if step.method == "Query":
            return reply("Query", kind=self.kind, data=b"answer")
        place = step.request.session, step.request.sequence
        if step.request.session not in self.sessions:
            return refusal("SESSION_EXPIRED")
        if place not in self.results:
            self.entries.append(step.request.entry)
            self.results[place] = reply("PutEntry", kind=self.kind, data=b"%d" % len(self.entries))
        return self.results[place]


def test_an_entry_whose_answer_is_lost_is_applied_once():
    cluster = Cluster(None, "lost", "lost", refusal("NO_LEADER"), REFUSED)
    assert cluster.put() == b"1"
    assert cluster.put() == b"2"
    assert len(cluster.entries) == 2 and len(cluster.sessions) == 1
    assert len({ask.address for ask in cluster.asked[1:4]}) == 3, "each node is tried once in a round"


def test_a_write_succeeds_after_a_night_that_has_ended_session_and_connection():
    cluster = Cluster()
    for _ in range(3):
        cluster.now += 1000
        cluster.put()
    assert len(cluster.sessions) == 1, "a session that is used is kept"
    cluster.now += 8 * 3600
    cluster.sessions.clear()
    cluster.answers = [SILENT]
    assert cluster.put() == b"4"


@pytest.mark.parametrize("failure", [SILENT, refusal("OUTCOME_UNKNOWN")])
def test_the_next_call_does_not_begin_at_nodes_that_took_all_the_time(failure):
    class TwoHang(Cluster):
        def do(self, step):
            if step.address == "n3:1":
                return super().do(step)
            self.now += step.seconds
            return failure

    cluster = TwoHang()
    cluster.calls = calls.Calls(2.0, lambda: cluster.now)
    for _ in range(2):
        with pytest.raises(NotWritten):
            cluster.put()
    assert cluster.put() == b"1"


def test_queries_do_not_return_to_a_leader_that_hangs():
    cluster = Cluster(SILENT)
    cluster.do = lambda _: reply("Query", kind=OK, leader={"address": "n1:1"})
    for pause in (0, 0, calls.AVOID_SECONDS + 1, 0):
        cluster.now += pause
        cluster.run(cluster.calls.query(b"x"))
    assert [ask.address for ask in cluster.asked] == ["n1:1", "n2:1", "n2:1", "n2:1", "n1:1"]


def test_a_slow_query_gets_more_time_when_all_nodes_have_had_a_short_attempt():
    def answer_after_9_seconds(step):
        cluster.now += min(step.seconds, 9)
        return reply("Query", kind=OK) if step.seconds > 9 else refusal("STATE_MACHINE_DOWN")

    cluster = Cluster()
    cluster.calls, cluster.do = calls.Calls(60, lambda: cluster.now), answer_after_9_seconds
    cluster.run(cluster.calls.query(b"x"))
    assert [round(ask.seconds) for ask in cluster.asked] == [2, 2, 2, 27]


@pytest.mark.parametrize("refusing, seconds", [(0, [2, 2, 2, 4, 8, 16]), (2, [2, 2, 2, 2, 2, 4, 2, 2, 8, 2, 2, 16])])
def test_the_time_doubles_with_each_further_attempt_at_a_silent_node(refusing, seconds):
    def answer_over_a_slow_link(step):
        if step.address in [ask.address for ask in cluster.asked[:refusing]]:
            return refusal("NO_LEADER")
        cluster.now += min(step.seconds, 10)
        return reply("Query", kind=OK) if step.seconds > 10 else Failure.from_status("DEADLINE_EXCEEDED", "", ())

    cluster = Cluster()
    cluster.calls, cluster.do = calls.Calls(60, lambda: cluster.now), answer_over_a_slow_link
    cluster.run(cluster.calls.query(b"x"))
    assert [round(ask.seconds) for ask in cluster.asked] == seconds


def test_a_connection_gets_more_time_while_no_node_accepts_one():
    def answer_from_far_away(step):
        cluster.now += 0.4
        return reply("Query", kind=OK) if step.connect_factor > 2 else Failure("timed out")

    cluster = Cluster()
    cluster.do = answer_from_far_away
    cluster.run(cluster.calls.query(b"x"))
    assert [ask.connect_factor for ask in cluster.asked] == [1, 1, 1, 2, 2, 2, 4]
    cluster.run(cluster.calls.query(b"x"))
    assert len(cluster.asked) == 8, "the next call begins with what the first has learnt"
    cluster.now += calls.CONNECT_FACTOR_SECONDS
    cluster.run(cluster.calls.query(b"x"))
    assert cluster.asked[8].connect_factor == 1


@pytest.mark.parametrize("round_trip", [0.2, 0.4])
def test_clusters_that_are_far_away_are_compared_before_anything_is_written(round_trip):
    def from_far_away(step):
        if isinstance(step, calls.AskAll) and step.requests[0].seconds < 4 * round_trip:
            return [Failure("timed out")] * 3
        if isinstance(step, calls.Ask) and step.connect_factor * calls.CONNECT_SECONDS < round_trip:
            cluster.now += 0.4
            return Failure("timed out")
        return carry_out(step)

    cluster = Cluster(clusters=(b"c", b"d", b""))
    carry_out, cluster.carry_out = cluster.carry_out, from_far_away
    with pytest.raises(NotWritten, match="several clusters"):
        cluster.run(cluster.calls.put(b"x"))
    assert not cluster.asked


def test_long_attempts_at_programs_that_hang_leave_time_for_the_last_node():
    def only_the_sixth_answers(step):
        cluster.now += step.seconds
        return reply("Query", kind=OK) if len(cluster.asked) == 6 else refusal("STATE_MACHINE_DOWN")

    cluster = Cluster()
    cluster.calls, cluster.do = calls.Calls(60, lambda: cluster.now), only_the_sixth_answers
    cluster.run(cluster.calls.query(b"x"))
    assert cluster.asked[-1].seconds > 5


def test_a_call_with_a_short_timeout_goes_on_to_the_next_node():
    cluster = Cluster(REFUSED)
    cluster.calls = calls.Calls(0.1, lambda: cluster.now)
    assert cluster.put() == b"1"


def test_a_late_status_of_another_cluster_does_not_replace_the_first_cluster():
    cluster = Cluster(clusters=(b"", b"", b""))
    cluster.put()
    cluster.clusters = (b"", b"other", b"")
    cluster.put()
    assert cluster.asked[-1].request.cluster_id == b"c"


def test_an_error_says_that_no_name_has_resolved(monkeypatch):
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: [])
    with pytest.raises(NotWritten, match="no endpoint has resolved"):
        Client("mistyped", timeout=1).query("x")


def test_nodes_that_have_refused_at_once_are_asked_before_one_that_hangs():
    cluster = Cluster(SILENT, refusal("NO_LEADER"), refusal("NO_LEADER"))
    cluster.put()
    assert [ask.address for ask in cluster.asked[:4]] == ["n1:1", "n2:1", "n3:1", "n2:1"]


def test_another_cluster_ends_a_call_only_at_an_endpoint():
    redirect = refusal("NOT_LEADER", leader={"address": "old:1"})
    cluster = Cluster(None, redirect, refusal("OTHER_CLUSTER"))
    assert cluster.put() == b"1"
    assert [ask.address for ask in cluster.asked[1:]] == ["n1:1", "old:1", "n2:1"]
    with pytest.raises(NotWritten, match="OTHER_CLUSTER"):
        Cluster(None, refusal("OTHER_CLUSTER")).put()


def test_another_cluster_may_take_an_address_that_a_name_had():
    class Moving(Cluster):
        def carry_out(self, step):
            return ["new:1"] if isinstance(step, Resolve) and self.asked else super().carry_out(step)

    cluster = Moving(None, refusal("OTHER_CLUSTER"))
    assert cluster.put() == b"1"
    assert [ask.address for ask in cluster.asked[1:]] == ["n1:1", "new:1"]


def test_a_last_attempt_without_an_answer_does_not_hide_the_reason_of_a_node():
    cluster = Cluster(None, *[refusal("OUTCOME_UNKNOWN")] * 3, *[SILENT] * 99)
    with pytest.raises(OutcomeUnknown, match="OUTCOME_UNKNOWN"):
        cluster.put()
    cluster = Cluster(*[refusal("NO_QUORUM")] * 3, *[SILENT] * 99)
    with pytest.raises(NotWritten, match="NO_QUORUM"):
        cluster.run(cluster.calls.query(b"x"))
    cluster = Cluster(None, *[refusal("NO_LEADER")] * 3, *[SILENT] * 99)
    with pytest.raises(OutcomeUnknown, match="no answer in time"):
        cluster.put()


def test_what_is_known_when_the_time_is_up():
    cluster = Cluster(None, *[SILENT] * 99)
    with pytest.raises(OutcomeUnknown, match="connected, but no answer in time"):
        cluster.put()
    assert cluster.now <= 10
    cluster.answers.clear()
    cluster.put()
    assert len(cluster.sessions) == 2, "a late attempt may still use the number"

    cluster = Cluster(*[REFUSED] * 999)
    with pytest.raises(NotWritten, match="n3:1: connection refused"):
        cluster.put()
    assert cluster.now < 1.5, "nothing listens anywhere"

    cluster = Cluster(*[refusal("NO_LEADER"), refusal("DENIED"), refusal("DENIED")] * 333)
    with pytest.raises(NotWritten, match="NO_LEADER"):
        cluster.put()

    cluster = Cluster(None, *[refusal("OVERLOADED", retry_after_ms=300)] * 999)
    with pytest.raises(NotWritten, match="OVERLOADED"):
        cluster.put()
    assert 9 < cluster.now <= 10 and len(cluster.asked) < 110
    cluster.answers.clear()
    cluster.put()
    assert len(cluster.sessions) == 1


def test_the_last_round_of_a_write_has_time_for_an_answer():
    cluster = Cluster(None, *[refusal("NO_LEADER")] * 999)
    with pytest.raises(NotWritten):
        cluster.put()
    assert 0.49 < cluster.asked[-1].seconds < 0.61


def test_an_expired_session_is_replaced_if_nothing_can_have_been_applied():
    cluster = Cluster()
    cluster.put()
    cluster.sessions.clear()
    assert cluster.put() == b"2"
    cluster.answers = ["lost"]
    cluster.results.clear()

    def expire(step, do=cluster.do):
        result = do(step)
        cluster.sessions.clear()
        return result

    cluster.do = expire
    with pytest.raises(OutcomeUnknown):
        cluster.put()


def test_definite_answers():
    for kind, error in ((REJECTED, Refused), (NOT_FOUND, NotFound), (ALREADY_APPLIED, OutcomeUnknown)):
        with pytest.raises(error):
            Cluster(kind=kind).put()
    cluster = Cluster(None, refusal("TOO_LARGE"))
    with pytest.raises(NotWritten, match="TOO_LARGE"):
        cluster.put()
    assert len(cluster.asked) == 2
    cluster = Cluster(kind=REJECTED)
    with pytest.raises(Refused, match="answer"):
        cluster.run(cluster.calls.query(b"x"))


def test_an_error_of_the_first_put_has_no_other_error_before_it():
    with pytest.raises(NotWritten) as raised:
        Cluster(refusal("TOO_LARGE")).put()
    assert raised.value.__context__ is None


def test_the_leader_is_asked_when_a_node_names_it():
    cluster = Cluster(refusal("NOT_LEADER", leader={"address": "n3:1"}))
    cluster.put()
    assert [ask.address for ask in cluster.asked] == ["n1:1", "n3:1", "n3:1"]


def test_endpoints_of_two_clusters_are_refused():
    cluster = Cluster(clusters=(b"c", b"d", b""))
    with pytest.raises(NotWritten, match="several clusters"):
        cluster.put()
    assert not cluster.asked


def test_a_kind_of_error_that_is_not_known_here_leaves_doubt():
    detail = wire.message("raft.v1.ErrorDetail")(kind=999).SerializeToString()
    for code in ("INVALID_ARGUMENT", "OUT_OF_RANGE", "UNKNOWN"):
        failure = Failure.from_status(code, "new", [("grpc-status-details-bin", detail)])
        with pytest.raises(OutcomeUnknown, match="new"):
            Cluster(None, *[failure] * 999).put()


def test_an_error_speaks_of_an_entry_only_if_there_was_one():
    detail = wire.message("raft.v1.ErrorDetail")(kind=calls._NUMBERS["OUTCOME_UNKNOWN"]).SerializeToString()
    text = "no answer came in time. An entry may have been appended all the same"
    for steps in ("put", "query"):
        failure = Failure.from_status("UNKNOWN", text, [("grpc-status-details-bin", detail)])
        cluster = Cluster(*[failure] * 999)
        with pytest.raises(NotWritten, match="no answer came in time") as caught:
            cluster.run(getattr(cluster.calls, steps)(b"x"))
        assert "An entry" not in str(caught.value)


@pytest.mark.parametrize("kind", [Client, AsyncClient])
def test_the_lookup_of_names_ends_in_time(kind, monkeypatch):
    """The first endpoint is at a name server that does not answer; nothing listens at the second."""
    answer = threading.Event()
    look_up = socket.getaddrinfo

    def wait(host, *rest, **named):
        if host == "slow":
            answer.wait(20)
        return look_up("127.0.0.1", *rest, **named)

    monkeypatch.setattr(socket, "getaddrinfo", wait)
    client = kind("slow:1,fast:1", timeout=1)
    begun = time.monotonic()

    async def ask():
        try:
            return await client.query("x")
        finally:
            took.append(time.monotonic() - begun)
            answer.set()

    took = []
    with pytest.raises(NotWritten, match="127.0.0.1:1: connection refused"):
        if kind is Client:
            client.query("x")
        else:
            asyncio.run(ask())
    assert (took or [time.monotonic() - begun])[0] < 5
    answer.set()


def test_random_troubles():
    """Whatever happens, a result means once, `NotWritten` means never, and no entry is applied twice."""
    chance = random.Random(1)
    troubles = ["lost", "late", SILENT, REFUSED, *map(refusal, sorted(set(calls._NUMBERS) - {"SESSION_EXPIRED"}))]
    ends = set()
    for _ in range(3000):
        cluster = Cluster(*(chance.choice([None, *troubles]) for _ in range(chance.randrange(12))))
        for number in range(3):
            entry = b"%d" % number
            try:
                cluster.put(entry)
                end = None
                assert cluster.entries.count(entry) == 1
            except LeekyError as error:
                end = type(error)
            ends.add(end)
            if chance.random() < 0.3:
                cluster.sessions.clear()
            while cluster.late and chance.random() < 0.7:
                cluster.do(cluster.late.pop())
            assert cluster.entries.count(entry) <= 1
            if end is NotWritten:
                assert entry not in cluster.entries
    assert ends == {None, NotWritten, OutcomeUnknown}


def test_endpoints_are_written_as_for_raft_client():
    found = _hosts("a.b, 10.0.0.1:7, fd00::1, [fd00::2], [fd00::3]:7")
    assert found == [("a.b", 6004), ("10.0.0.1", 7), ("fd00::1", 6004), ("fd00::2", 6004), ("fd00::3", 7)]
    with pytest.raises(ValueError, match="is no endpoint"):
        _hosts("a:b:7")
