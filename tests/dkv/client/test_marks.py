"""Which mark each attempt of a write carries, and how a call ends when the cluster refuses it."""

import json
import random
from typing import Any

import pytest

from dkv.client import Set
from dkv.client.kernel import marks
from dkv.client.kernel.core import Operation
from dkv.client.kernel.marks import MARK_WAITS_MAX, NEW_MARKS_MAX
from dkv.client.kernel.nodes import Nodes
from dkv.client.kernel.retry import Retry
from dkv.client.locking import locks
from dkv.client.requests import calls, scans, tokens
from dkv.client.requests.calls import Call
from dkv.client.requests.protocol import Answer, Reply
from dkv.client.requests.steps import Done, Event, Failed, Failure, Raise, Send, Wait

A, B = "127.0.0.1:1", "127.0.0.1:2"
SET = calls.put("k", "v", cas=None, ttl_s=None, id="one")
STORED = {"val": "v", "revision": 7, "found": True}
EXPIRED = {"error": "Expired.", "code": "MARK_EXPIRED", "outcome": "unknown"}
LOST, REFUSED = Failed(Failure.LOST, "reset"), Failed(Failure.NOT_SENT, "refused")


def reply(mark: int | None, body: Any = STORED, status: int = 200, **headers: str) -> Reply:
    named = {f"x-dkv-{name}": text for name, text in headers.items()}
    return Reply(status, named if mark is None else {**named, "x-dkv-mark": str(mark)}, json.dumps(body).encode())


def expired(mark: int, reach_s: float = 6.0, **more: Any) -> Reply:
    return reply(mark, {**EXPIRED, "mark": mark, "reach_s": reach_s, **more}, 410)


def no_leader(mark: int) -> Reply:
    return reply(mark, {"error": "None.", "code": "NO_LEADER", "outcome": "not_applied"}, 503)


class Caller:
    """One client. Each exchange takes a tenth of a second."""

    def __init__(self, *nodes: str, mark: int | None = None) -> None:
        self.nodes, self.now, self.sent = Nodes(nodes or (A,), random.Random(1)), 0.0, list[Send]()
        if mark is not None:
            self.nodes.marks.hear({"x-dkv-mark": str(mark)}, 0.0)

    def call(self, call: Call[Any], *events: Event, attempts: int = 20) -> tuple[list[str], Any]:
        """→ the mark of each request, "ask" for one that asks for a mark; and the value or the error's code."""
        operation = Operation(call, self.nodes, Retry(attempts), random.Random(1), deadline=self.now + 5)
        step, self.sent = operation.start(self.now), []
        for event in events:
            assert isinstance(step, Send), step
            self.sent.append(step)
            self.now += 0.1
            step = operation.advance(event, self.now)
            if isinstance(step, Wait):
                step = operation.advance(None, self.now)
        assert isinstance(step, Done | Raise), step
        requests = [send.request for send in self.sent]
        carried = ["ask" if each.path == marks.PATH else each.headers.get("X-DKV-Mark", "-") for each in requests]
        return carried, step.value if isinstance(step, Done) else step.error.code


DONE = Answer("v", 7)


def test_the_client_fetches_a_deduplication_mark_only_before_the_first_write_or_after_idling() -> None:
    caller = Caller()
    assert caller.call(SET, reply(100), reply(200)) == (["ask", "100"], DONE)
    caller.now += marks.REST_S - 1
    assert caller.call(SET, reply(300)) == (["200"], DONE)
    caller.now += marks.REST_S
    assert caller.call(SET, reply(400), reply(500)) == (["ask", "400"], DONE)


@pytest.mark.parametrize("is_answered", [True, False], ids=["answered", "cancelled"])
def test_concurrent_first_writes_share_one_request_for_a_deduplication_mark(is_answered: bool) -> None:
    nodes = Caller().nodes
    first, second = (Operation(SET, nodes, Retry(), random.Random(1), deadline=5) for _ in range(2))
    asked, steps = first.start(0.0), [second.start(0.0)]
    assert isinstance(asked, Send)
    if is_answered:
        first.advance(reply(100), 0.0)
    while isinstance(steps[-1], Wait) and len(steps) < 100:
        steps.append(second.advance(None, 0.0))
    assert isinstance(steps[-1], Send)
    request = steps[-1].request
    wanted = (1, "/", "100") if is_answered else (MARK_WAITS_MAX, marks.PATH, None)
    assert (len(steps) - 1, request.path, request.headers.get("X-DKV-Mark")) == wanted


def test_the_reply_to_a_read_supplies_the_deduplication_mark_for_later_writes() -> None:
    caller = Caller()
    assert caller.call(calls.get("k", "none"), reply(200)) == (["-"], DONE)
    assert caller.call(calls.get("k", "none"), reply(100)) == (["-"], DONE)
    assert caller.call(SET, reply(300)) == (["200"], DONE)


def test_the_client_adopts_the_deduplication_mark_of_a_new_cluster_even_if_it_is_lower() -> None:
    caller = Caller()
    caller.call(calls.get("k", "none"), reply(900, cluster="wiped"))
    caller.call(calls.get("k", "none"), reply(100, cluster="new"))
    assert caller.call(SET, reply(100, cluster="new")) == (["100"], DONE)


@pytest.mark.parametrize("headers", [{"term": "3"}, {}], ids=["an old node", "a proxy that drops headers"])
def test_the_client_asks_for_a_deduplication_mark_only_once_if_the_nodes_send_none(headers: dict[str, str]) -> None:
    caller, silent = Caller(), reply(None, **headers)
    assert caller.call(SET, silent, silent) == (["ask", "0"], DONE)
    assert caller.call(SET, silent) == (["0"], DONE)


def test_a_request_for_a_deduplication_mark_is_retried_at_another_node_after_a_timeout() -> None:
    caller = Caller(A, B)
    assert caller.call(SET, Failed(Failure.SILENT, ""), reply(100), reply(100), attempts=1) == (
        ["ask", "ask", "100"],
        DONE,
    )
    assert caller.sent[0].node != caller.sent[1].node == caller.sent[2].node


@pytest.mark.parametrize(
    ("call", "has_mark"),
    [
        (calls.delete("k", cas=None, id="one"), True),
        (calls.renew("k", 1, cas=None, id="one"), True),
        (calls.batch([Set("k", "v")], "none", "one"), True),
        (calls.sets([Set("k", "v")], "one", atomic=False), True),
        (calls.sets_in_txn([Set("k", "v")], "one"), True),
        (calls.txn([], [Set("k", "v")], None, "one"), True),
        (scans.delete_prefix("k", "one"), True),
        (locks.ask("l", "me", 1, 0, "", "one"), True),
        (locks.revoke("l", None, False, "one"), True),
        (tokens.revoke("books", "one"), True),
        (calls.put("k", "v", cas=None, ttl_s=None, id=""), False),
        (calls.batch([{**Set("a", "v"), "id": "own"}, Set("b", "v")], "none", ""), False),
        (locks.give_back("l", "me"), False),
    ],
)
def test_every_call_with_an_idempotency_id_sends_the_x_dkv_mark_header(call: Call[Any], has_mark: bool) -> None:
    assert Caller(mark=100).call(call, REFUSED, attempts=1)[0] == ["100" if has_mark else "-"]


@pytest.mark.parametrize(
    ("mark", "events", "carried", "end"),
    [
        (100, [LOST, no_leader(200), LOST, reply(300)], "100 100 100 100", DONE),
        (100, [LOST, expired(900)], "100 100", "UNKNOWN_OUTCOME"),
        (100, [expired(900), reply(900)], "100 900", DONE),
        (100, [no_leader(200), expired(900), LOST, reply(999)], "100 100 900 900", DONE),
        (100, [expired(900), LOST, expired(999)], "100 900 900", "UNKNOWN_OUTCOME"),
        # A proxy may have sent the attempt twice, and the first copy may be forgotten already.
        (100, [expired(900, reach_s=0.1)], "100", "UNKNOWN_OUTCOME"),
        (100, [expired(900)] * (NEW_MARKS_MAX + 1), "100 900 900 900", "UNKNOWN_OUTCOME"),
        (5000, [expired(900), reply(900)], "5000 900", DONE),
        # The cluster comes to the level of marks during the call.
        (0, [no_leader(900), reply(900)], "0 900", DONE),
        (0, [LOST, no_leader(900), expired(900), reply(900)], "0 0 0 900", DONE),
        (0, [LOST, expired(900, reach_s=0.2)], "0 0", "UNKNOWN_OUTCOME"),
        (0, [LOST, expired(900), expired(999)], "0 0 900", "UNKNOWN_OUTCOME"),
    ],
)
def test_a_write_gets_a_new_deduplication_mark_only_if_it_was_certainly_not_applied(
    mark: int, events: list[Event], carried: str, end: Any
) -> None:
    assert Caller(mark=mark).call(SET, *events) == (carried.split(), end)


def test_resending_a_write_with_a_new_deduplication_mark_does_not_count_as_an_attempt() -> None:
    assert Caller(mark=100).call(SET, expired(900), reply(900), attempts=1) == (["100", "900"], DONE)


THREE = [Set("a", "v"), Set("b", "v"), Set("c", "v")]
TIMED_OUT = {"error": "Late.", "code": "TIMEOUT", "outcome": "unknown"}


def test_an_atomic_batch_with_an_expired_deduplication_mark_is_resent_or_fails_as_a_whole() -> None:
    call, refused = calls.batch(THREE, "none", "one"), expired(900, replies=[EXPIRED] * 3)
    assert Caller(mark=100).call(call, refused, reply(900, [STORED] * 3)) == (["100", "900"], [DONE] * 3)
    assert Caller(mark=100).call(call, LOST, refused) == (["100", "100"], "UNKNOWN_OUTCOME")
    assert Caller(mark=0).call(call, LOST, refused, reply(900, [STORED] * 3)) == (["0", "0", "900"], [DONE] * 3)


@pytest.mark.parametrize(
    ("call", "ids"),
    [
        (calls.batch(THREE, "none", "one", atomic=False), ["one-0", "one-2"]),
        (calls.sets(THREE, "one", atomic=False), ["one/0", "one/2"]),
    ],
)
def test_only_the_expired_commands_of_a_non_atomic_batch_are_resent(call: Call[Any], ids: list[str]) -> None:
    caller, again = Caller(mark=100), reply(900, [{**STORED, "revision": 8}, {**STORED, "revision": 9}])
    carried, answers = caller.call(call, expired(900, replies=[EXPIRED, STORED, EXPIRED]), again)
    assert (carried, [answer.revision for answer in answers]) == (["100", "900"], [8, 7, 9])
    assert [command["id"] for command in json.loads(caller.sent[1].request.body)] == ids
    assert "Idempotency-Key" not in caller.sent[1].request.headers


@pytest.mark.parametrize(
    ("events", "attempts", "carried", "outcomes"),
    [
        ([LOST, expired(900, replies=[EXPIRED, STORED, EXPIRED])], 20, "100 100", "unknown ok unknown"),
        ([expired(900, replies=[EXPIRED, STORED, TIMED_OUT])], 1, "100", "unknown ok unknown"),
        ([expired(900, replies=[EXPIRED, STORED, EXPIRED]), LOST], 1, "100 900", "unknown ok unknown"),
        ([expired(900, replies=[EXPIRED, STORED, EXPIRED]), REFUSED], 1, "100 900", "not_applied ok not_applied"),
        (
            [
                expired(900, replies=[EXPIRED, STORED, TIMED_OUT]),
                expired(900, replies=[EXPIRED, STORED, STORED]),
                reply(900, [STORED]),
            ],
            20,
            "100 100 900",
            "ok ok ok",
        ),
        # The cluster comes to the level of marks during the call.
        ([LOST, expired(900, replies=[EXPIRED, STORED, STORED]), reply(900, [STORED])], 20, "0 0 900", "ok ok ok"),
        ([LOST, expired(900, replies=[EXPIRED, STORED, STORED]), REFUSED], 2, "0 0 900", "unknown ok ok"),
        ([LOST, expired(900, 0.2, replies=[EXPIRED, STORED, STORED])], 20, "0 0", "unknown ok ok"),
        ([expired(900, replies=[EXPIRED, STORED, TIMED_OUT])], 1, "0", "unknown ok unknown"),
    ],
)
def test_each_command_of_a_non_atomic_batch_gets_a_separate_outcome_if_retries_become_too_old(
    events: list[Event], attempts: int, carried: str, outcomes: str
) -> None:
    call = calls.batch(THREE, "none", "one", atomic=False)
    sent, answers = Caller(mark=int(carried.split()[0])).call(call, *events, attempts=attempts)
    assert sent == carried.split()
    assert ["ok" if isinstance(each, Answer) else each.outcome for each in answers] == outcomes.split()
