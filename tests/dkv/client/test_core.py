"""Decisions about retries, as tables and by property against a small model of a cluster."""

import json
import random
from dataclasses import dataclass, field
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dkv.client.kernel.attempts import IDS_KEPT_S, LAST_ATTEMPT_S
from dkv.client.kernel.core import Operation
from dkv.client.kernel.nodes import Nodes
from dkv.client.kernel.retry import Retry
from dkv.client.requests import calls
from dkv.client.requests.calls import Call
from dkv.client.requests.protocol import ABSENT, Answer, Reply, last_index, parse_refusal
from dkv.client.requests.steps import Done, Event, Failed, Failure, Raise, Send, Step, Wait
from dkv.errors import Outcome
from tests.dkv.client.operations import LOST, SAFE, A, B, C, operation, play, refusal, with_mark
from tests.tiers import scaled

READ = calls.get("k", "linearizable")
BARE = calls.put("k", "v", cas=None, ttl_s=None, id="")

OK = Reply(200, {}, b'{"val": "v", "revision": 7, "found": true}')
REFUSED = Failed(Failure.NOT_SENT, "refused")
SILENT = Failed(Failure.SILENT, "timed out")


def shape(steps: list[Step[Any]]) -> str:
    return " ".join(type(step).__name__ for step in steps)


UNKNOWN_REPLIES = [
    refusal("LEADERSHIP_LOST"),
    refusal("TIMEOUT"),
    refusal("INTERNAL"),
    Reply(200, {}, b"<html>"),
    Reply(502, {}, b"<html>bad gateway"),
    Reply(301, {"location": "http://elsewhere:1/"}, b""),
    Reply(503, {}, b'{"error": "e", "code": "MADE_UP_LATER", "retryable": true}'),
]
HARMLESS_REPLIES = [
    refusal("NOT_LEADER", leader=B),
    refusal("NO_LEADER"),
    refusal("BUSY"),
    refusal("OVERLOADED"),
    refusal("SHUTTING_DOWN"),
    refusal("NO_SPACE"),
    refusal("TIMEOUT", "not_applied"),
    Reply(307, {"location": f"http://{B}/?x=1"}, b""),
    REFUSED,
]


@pytest.mark.parametrize("event", [LOST, SILENT, *UNKNOWN_REPLIES])
def test_a_write_without_an_idempotency_id_is_not_retried_after_an_unknown_outcome(event: Reply | Failed) -> None:
    steps = play(operation(BARE), event)
    assert shape(steps) == "Send Raise"
    assert isinstance(steps[-1], Raise)
    assert steps[-1].error.code == "UNKNOWN_OUTCOME"
    assert steps[-1].error.outcome is Outcome.UNKNOWN
    assert steps[-1].error.node in (A, B, C)


@pytest.mark.parametrize("event", HARMLESS_REPLIES)
@pytest.mark.parametrize("call", [READ, SAFE, BARE], ids=["read", "safe", "bare"])
def test_a_call_that_was_certainly_not_applied_is_retried(call: Call[Any], event: Reply | Failed) -> None:
    steps = play(operation(call), event, OK)
    assert shape(steps).replace(" Wait", "") == "Send Send Done"


@pytest.mark.parametrize("event", [LOST, SILENT, *(r for r in UNKNOWN_REPLIES if b"INTERNAL" not in r.body)])
@pytest.mark.parametrize("call", [READ, SAFE], ids=["read", "safe"])
def test_reads_and_idempotent_writes_are_retried_after_a_lost_reply(call: Call[Any], event: Reply | Failed) -> None:
    steps = play(operation(call), event, OK)
    assert shape(steps).replace(" Wait", "") == "Send Send Done"


@pytest.mark.parametrize(
    "code", ["BAD_REQUEST", "CAS_MISMATCH", "TOO_LARGE", "ID_REUSED", "UNAUTHORIZED", "ROUTE_NOT_FOUND"]
)
@pytest.mark.parametrize("call", [READ, SAFE, BARE], ids=["read", "safe", "bare"])
def test_definite_refusals_are_raised_at_once(call: Call[Any], code: str) -> None:
    steps = play(operation(call), refusal(code))
    assert shape(steps) == "Send Raise"
    assert isinstance(steps[-1], Raise)
    assert (steps[-1].error.code, steps[-1].error.outcome) == (code, Outcome.NOT_APPLIED)


@pytest.mark.parametrize(
    ("last", "code", "outcome"),
    [
        (refusal("CAS_MISMATCH"), "CAS_MISMATCH", "not_applied"),  # the state machine's word, under the id
        (refusal("TOO_LARGE"), "UNKNOWN_OUTCOME", "unknown"),
        (refusal("NO_LEADER", retry_after="60"), "UNKNOWN_OUTCOME", "unknown"),
        (refusal("ID_REUSED"), "UNKNOWN_OUTCOME", "unknown"),
    ],
)
def test_after_a_lost_reply_a_cas_mismatch_is_definite_but_other_refusals_leave_the_outcome_unknown(
    last: Reply, code: str, outcome: str
) -> None:
    steps = play(operation(SAFE, A), LOST, last)
    assert isinstance(steps[-1], Raise)
    assert (steps[-1].error.code, steps[-1].error.outcome) == (code, outcome)


FULL, ELECTION, ELSEWHERE = refusal("NO_SPACE"), refusal("NO_LEADER"), refusal("NOT_LEADER", leader=B)
LATE, DEPOSED, MISMATCH = refusal("TIMEOUT", "not_applied"), refusal("LEADERSHIP_LOST"), refusal("CAS_MISMATCH")
NEVER_BEGUN = refusal("LEADERSHIP_LOST", "not_applied")


@pytest.mark.parametrize(
    ("events", "code"),
    [
        # Refused each time, or never sent: the last reason that a node gave, else why none could be asked.
        ([FULL, FULL], "NO_SPACE"),
        ([ELECTION, FULL], "NO_SPACE"),
        ([FULL, ELECTION], "NO_LEADER"),
        ([FULL, LATE], "TIMEOUT"),
        ([FULL, NEVER_BEGUN], "LEADERSHIP_LOST"),
        ([FULL, REFUSED], "NO_SPACE"),
        ([REFUSED, FULL], "NO_SPACE"),
        ([FULL, ELSEWHERE, REFUSED], "NO_SPACE"),
        ([REFUSED, REFUSED], "UNREACHABLE"),
        ([ELSEWHERE, REFUSED], "UNREACHABLE"),
        ([ELSEWHERE, ELSEWHERE], "NOT_LEADER"),
        ([MISMATCH], "CAS_MISMATCH"),
        # One attempt may have taken effect: no later refusal takes that back.
        ([LOST, FULL], None),
        ([SILENT, FULL, FULL], None),
        ([DEPOSED, REFUSED], None),
        ([FULL, LOST], None),
        ([FULL, SILENT], None),
        ([REFUSED, DEPOSED], None),
        ([LOST, ELSEWHERE], None),
        ([LOST, LATE], None),
        ([LOST, NEVER_BEGUN], None),
    ],
)
@pytest.mark.parametrize("call", [SAFE, BARE], ids=["safe", "bare"])
def test_a_write_that_exhausts_the_retries_has_an_unknown_outcome_if_any_attempt_had_one(
    call: Call[Any], events: list[Event], code: str | None
) -> None:
    """``code`` None: nobody knows."""
    steps = play(operation(call, A, B, retry=Retry(max_attempts=len(events)), timeout_s=60.0), *events)
    end = next(step for step in steps if isinstance(step, Raise))
    expected = ("UNKNOWN_OUTCOME", "unknown") if code is None else (code, "not_applied")
    assert (end.error.code, end.error.outcome) == expected


@pytest.mark.parametrize("timeout_s", [0.02, 0.4, 1.0, 5.0])
@pytest.mark.parametrize("call", [READ, SAFE, BARE], ids=["read", "safe", "bare"])
def test_no_attempt_starts_too_close_to_the_deadline_to_be_answered(call: Call[Any], timeout_s: float) -> None:
    """Else its lost answer would make "nobody knows" of plain refusals."""
    for seed in range(20):
        rng = random.Random(seed)
        op: Operation[Any] = Operation(
            call, with_mark(Nodes([A], rng)), Retry(1000, 0.001, 0.1), rng, deadline=timeout_s
        )
        now, sent, step = 0.0, 0, op.start(0.0)
        while not isinstance(step, Raise):
            if isinstance(step, Send):
                assert step.timeout_s >= min(LAST_ATTEMPT_S, timeout_s / 8) or not sent
                sent += 1
                now += min(0.003, step.timeout_s)
                step = op.advance(FULL, now)
            else:
                assert isinstance(step, Wait)
                now += step.seconds + rng.choice([0.0, 0.001, 0.1])  # woken late, as on a busy machine
                step = op.advance(None, now)
        assert (step.error.code, step.error.outcome) == ("NO_SPACE", Outcome.NOT_APPLIED)
        assert now >= timeout_s - 2 * min(LAST_ATTEMPT_S, timeout_s / 8) - 0.01, "it gave up early"


def test_a_write_is_not_retried_after_the_cluster_would_have_forgotten_the_idempotency_id() -> None:
    op = operation(SAFE, A, timeout_s=10_000.0)
    now, step, last_sent = 0.0, op.start(0.0), 0.0
    while not isinstance(step, Raise):
        if isinstance(step, Send):
            last_sent = now
            step = op.advance(FULL if now else LOST, now)
        elif isinstance(step, Wait):
            now += max(step.seconds, 20.0)
            step = op.advance(None, now)
    assert (step.error.code, step.error.outcome) == ("UNKNOWN_OUTCOME", Outcome.UNKNOWN)
    assert IDS_KEPT_S / 2 < last_sent < IDS_KEPT_S


def test_a_failed_read_never_has_an_unknown_outcome() -> None:
    for event in (LOST, SILENT, *UNKNOWN_REPLIES):
        steps = play(operation(READ, retry=Retry(max_attempts=1)), event)
        assert isinstance(steps[-1], Raise)
        assert steps[-1].error.outcome is Outcome.NOT_APPLIED


def test_key_not_found_is_a_normal_result_for_get_and_delete_but_an_error_for_set() -> None:
    missing = refusal("KEY_NOT_FOUND")
    for call in (READ, calls.delete("k", cas=None, id="")):
        done = play(operation(call), missing)[-1]
        assert isinstance(done, Done)
        assert done.value is ABSENT
    assert isinstance(play(operation(BARE), missing)[-1], Raise)


def test_a_leader_hint_is_followed_at_once_and_remembered() -> None:
    rng = random.Random(0)
    nodes = with_mark(Nodes([A], rng))
    first = Operation(SAFE, nodes, Retry(), rng, deadline=5)
    steps = play(first, refusal("NOT_LEADER", leader=B), OK)
    assert [step.node for step in steps if isinstance(step, Send)] == [A, B]
    again = Operation(SAFE, nodes, Retry(), rng, deadline=5).start(0.0)
    assert isinstance(again, Send)
    assert again.node == B


def test_a_redirect_loop_is_slowed_by_pauses_and_ends_at_the_attempt_limit() -> None:
    op, now, waits, sent = operation(SAFE, A, B, retry=Retry(max_attempts=12)), 0.0, 0, 0
    step = op.start(now)
    for _ in range(100):
        if isinstance(step, Send):
            sent += 1
            step = op.advance(refusal("NOT_LEADER", leader=B if step.node == A else A), now)
        elif isinstance(step, Wait):
            waits += 1
            now += step.seconds
            step = op.advance(None, now)
        else:
            break
    assert isinstance(step, Raise)
    assert (step.error.code, step.error.outcome) == ("NOT_LEADER", Outcome.NOT_APPLIED)
    assert (sent, waits) == (12, 2)


def test_the_client_asks_a_follower_to_forward_if_redirected_to_a_node_that_just_timed_out() -> None:
    op = operation(SAFE, A, B)
    first = op.start(0.0)
    assert isinstance(first, Send)
    second = op.advance(SILENT, 2.5)
    assert isinstance(second, Send)
    assert second.node != first.node
    third = op.advance(refusal("NOT_LEADER", leader=first.node), 2.5)
    assert isinstance(third, Send)
    assert (third.node, third.request.path) == (second.node, "/?forward=1")
    assert isinstance(op.advance(refusal("NOT_LEADER", leader=first.node), 2.5), Wait)


def test_after_a_busy_error_a_read_tries_another_node_and_a_write_retries_at_the_leader() -> None:
    steps = play(operation(READ), refusal("BUSY", retry_after="1"), OK)
    assert shape(steps) == "Send Send Done"
    op = operation(SAFE, A, B)
    asked = op.start(0.0)
    assert isinstance(asked, Send)
    leader = B if asked.node == A else A
    op.advance(refusal("NOT_LEADER", leader=leader), 0.0)
    pause = op.advance(refusal("BUSY", retry_after="1"), 0.0)
    assert isinstance(pause, Wait)
    assert pause.seconds >= 1
    again = op.advance(None, pause.seconds)
    assert isinstance(again, Send)
    assert again.node == leader


def test_a_batch_refused_as_busy_does_not_divert_other_calls_from_the_leader() -> None:
    nodes = with_mark(Nodes((A, B, C), rng := random.Random(1)))
    nodes.answered(A, at_leader=True)
    busy = Reply(429, {}, b'{"error": "Full.", "code": "BUSY", "retry_after_s": 30, "waiting": 200}')
    assert shape(play(Operation(SAFE, nodes, Retry(), rng, deadline=5.0), busy)) == "Send Raise"
    assert Operation(SAFE, nodes, Retry(), rng, deadline=5.0).start(0.0).node == A


def test_retry_after_beyond_the_deadline_ends_the_operation() -> None:
    steps = play(operation(SAFE, timeout_s=1.0), refusal("OVERLOADED", retry_after="2"))
    assert shape(steps) == "Send Raise"
    assert isinstance(steps[-1], Raise)
    assert steps[-1].error.code == "OVERLOADED"


@pytest.mark.parametrize(("told", "seconds"), [(0.5, 0.5), (-1, None), (1e300, None), ("nan", None), ("inf", None)])
def test_an_invalid_retry_after_value_is_ignored(told: float | str, seconds: float | None) -> None:
    body = {"error": "e", "code": "NO_LEADER", "retry_after_s": None if isinstance(told, str) else told}
    reply = Reply(503, {"retry-after": str(told)}, json.dumps(body).encode())
    assert parse_refusal(reply).error.retry_after_s == seconds


def test_an_invalid_index_header_is_read_as_zero() -> None:
    assert [last_index(Reply(200, {"x-dkv-index": text}, b"")) for text in ("12", "-1", "٣", "9" * 5000)] == [
        12,
        0,
        0,
        0,
    ]


def test_an_attempt_gets_half_the_timeout_if_it_can_be_retried_at_another_node() -> None:
    for call, nodes, share_s in ((READ, (A, B), 2.0), (SAFE, (A, B), 2.0), (BARE, (A, B), 4.0), (READ, (A,), 4.0)):
        step = operation(call, *nodes, timeout_s=4.0).start(0.0)
        assert isinstance(step, Send)
        assert step.timeout_s == share_s
        assert step.request.headers["X-DKV-Timeout"] == f"{share_s:.3f}"


@pytest.mark.parametrize(("timeout_s", "told"), [(0.001, "0.010"), (3.0, "3.000"), (600.0, "60.000")])
def test_the_timeout_header_stays_within_the_range_that_nodes_accept(timeout_s: float, told: str) -> None:
    step = operation(READ, A, timeout_s=timeout_s).start(0.0)
    assert isinstance(step, Send)
    assert (step.timeout_s, step.request.headers["X-DKV-Timeout"]) == (timeout_s, told)


def test_a_deadline_that_passes_before_sending_gives_timeout_and_not_applied() -> None:
    step = operation(BARE, timeout_s=1.0).start(2.0)
    assert isinstance(step, Raise)
    assert (step.error.code, step.error.outcome) == ("TIMEOUT", Outcome.NOT_APPLIED)


def test_a_call_pinned_to_one_node_is_never_sent_to_another() -> None:
    rng = random.Random(0)
    op: Operation[Any] = Operation(calls.status(), Nodes([A, B], rng), Retry(max_attempts=3), rng, deadline=5, only=C)
    steps = play(op, REFUSED, refusal("NOT_LEADER", leader=A), Reply(200, {"x-dkv-index": "9"}, b'{"role": "leader"}'))
    assert {step.node for step in steps if isinstance(step, Send)} == {C}
    assert steps[-1] == Done({"role": "leader"}, C, 9)


def test_pauses_have_full_jitter_within_their_bounds() -> None:
    retry, rng = Retry(), random.Random(5)
    for pauses, most_s in ((0, 0.02), (1, 0.04), (3, 0.16), (9, 1.0), (1000, 1.0)):
        drawn = [retry.pause_s(pauses, rng) for _ in range(200)]
        assert max(drawn) <= most_s
        assert min(drawn) < most_s / 4


@pytest.mark.parametrize(
    "bad",
    [
        *({"max_attempts": number} for number in (0, float("nan"), float("inf"), "3")),
        *({"base_s": number} for number in (0, 2.0, float("nan"))),
        *({"max_s": number} for number in (float("inf"), float("nan"), None)),
    ],
)
def test_a_retry_policy_with_invalid_settings_raises_value_error(bad: dict[str, Any]) -> None:
    with pytest.raises(ValueError, match="at least one attempt"):
        Retry(**bad)


# A cluster whose every request may go wrong in any way, and whose truth is known.


@dataclass
class Register:
    """One key under an idempotency table. What was lost on the way may still arrive later."""

    applied: int = 0
    answered: dict[str, bool] = field(default_factory=dict)
    exists: bool = False

    def execute(self, body: bytes) -> bool:
        """Whether it took effect; ``cas`` 0: only if absent."""
        command = json.loads(body)
        id = command.get("id", "")
        if id in self.answered:
            return self.answered[id]
        effect = not (command.get("cas") == 0 and self.exists)
        self.applied += effect
        self.exists |= effect
        if id:
            self.answered[id] = effect
        return effect


REFUSALS = ("NOT_LEADER", "NO_LEADER", "BUSY", "OVERLOADED", "SHUTTING_DOWN", "NO_SPACE", "TOO_LARGE", "BAD_REQUEST")
UNKNOWNS = ("LEADERSHIP_LOST", "TIMEOUT", "INTERNAL", "LOST", "SILENT", "GARBAGE")
FATES = st.tuples(
    st.sampled_from(("ok", "refused", "foreign delete", *REFUSALS, *UNKNOWNS)),
    st.sampled_from(("now", "later", "never")),
    st.sampled_from((A, B, C, "127.0.0.1:4", "nonsense")),
    st.sampled_from(("0", "0.3", "1", "60", "x")),
    st.floats(0, 1),
)


def meet(fate: tuple[str, str, str, str, float], body: bytes, register: Register, later: list[bytes]) -> Reply | Failed:
    kind, when, leader, retry_after, _ = fate
    if kind == "refused":
        return REFUSED
    if kind in REFUSALS:
        return refusal(kind, leader=leader, retry_after=retry_after)
    if kind == "foreign delete":
        register.exists = False
        return refusal("NO_LEADER")
    if kind == "ok":
        return OK if register.execute(body) else refusal("CAS_MISMATCH")
    if when == "now":
        register.execute(body)
    elif when == "later":
        later.append(body)
    failures = {"LOST": LOST, "SILENT": SILENT, "GARBAGE": Reply(200, {}, b"\xff")}
    return failures[kind] if kind in failures else refusal(kind)


@settings(max_examples=scaled(200), deadline=None, derandomize=True)
@given(
    fates=st.lists(FATES, min_size=40, max_size=40),
    id=st.sampled_from(("", "id")),
    cas=st.sampled_from((None, 0)),
    exists=st.booleans(),
    nodes=st.sampled_from(((A,), (A, B), (A, B, C))),
    attempts=st.integers(1, 25),
    seed=st.integers(0, 2**32),
)
def test_every_write_ends_by_its_deadline_and_reports_a_correct_outcome(
    fates: list[tuple[str, str, str, str, float]],
    id: str,
    cas: int | None,
    exists: bool,
    nodes: tuple[str, ...],
    attempts: int,
    seed: int,
) -> None:
    register, later, now, deadline = Register(exists=exists), [], 0.0, 5.0
    call = calls.put("k", "v", cas=cas, ttl_s=None, id=id)
    op = operation(call, *nodes, retry=Retry(max_attempts=attempts))
    step: Step[Answer] = op.start(now)
    sent, may_be_applied = 0, False
    for _ in range(2 * attempts + 2):
        if isinstance(step, Send):
            assert not (may_be_applied and not id), "sent again without an id after an unknown outcome"
            assert 0 < step.timeout_s <= deadline - now
            event = meet(fates[sent], step.request.body, register, later)
            may_be_applied |= fates[sent][0] in UNKNOWNS
            now += step.timeout_s if event is SILENT else step.timeout_s * fates[sent][4] ** 4
            sent += 1
            step = op.advance(event, now)
        elif isinstance(step, Wait):
            assert 0 <= step.seconds < deadline - now
            now += step.seconds
            step = op.advance(None, now)
        else:
            break
    assert isinstance(step, Done | Raise), "it never ended"
    assert sent <= attempts
    assert now <= deadline + 1e-9
    register.exists = register.exists and seed % 2 == 0
    for body in later:
        register.execute(body)
    if isinstance(step, Done):
        assert register.applied == 1, "done, but not exactly once"
    elif step.error.outcome is Outcome.NOT_APPLIED:
        assert register.applied == 0, f"{step.error.code} says not_applied, but it was"
    else:
        assert step.error.code == "UNKNOWN_OUTCOME"
        assert register.applied <= 1, "applied twice"


@settings(max_examples=200, deadline=None, derandomize=True)
@given(
    events=st.lists(st.sampled_from([LOST, SILENT, *UNKNOWN_REPLIES, *HARMLESS_REPLIES]), min_size=30, max_size=30),
    attempts=st.integers(1, 25),
    level=st.sampled_from(["linearizable", "weak", "none", "strong"]),
)
def test_every_read_ends_in_time_without_an_effect(events: list[Reply | Failed], attempts: int, level: str) -> None:
    op, now, sent = operation(calls.get("k", level), retry=Retry(max_attempts=attempts)), 0.0, 0
    step = op.start(now)
    while isinstance(step, Send | Wait):
        assert sent <= attempts
        if isinstance(step, Wait):
            now += step.seconds
            step = op.advance(None, now)
        else:
            now += step.timeout_s if events[sent] is SILENT else min(step.timeout_s, 0.001)
            sent += 1
            step = op.advance(events[sent - 1], now)
    assert isinstance(step, Raise)
    assert step.error.outcome is Outcome.NOT_APPLIED
    assert now <= 5.0 + 1e-9


def parts(*rows: str) -> Reply:
    """The reply to a split batch: "ok", or a code with its outcome."""
    told = [
        {"val": "v", "revision": 7}
        if row == "ok"
        else dict(zip(("code", "outcome"), row.split(), strict=True), error="e")
        for row in rows
    ]
    return Reply(
        503, {}, json.dumps({"error": "e", "code": "NO_LEADER", "outcome": "unknown", "replies": told}).encode()
    )


DOWN, LATE, MISMATCH = "NO_LEADER not_applied", "TIMEOUT unknown", "CAS_MISMATCH not_applied"


@pytest.mark.parametrize(
    ("id", "events", "wanted"),
    [
        ("one", [parts("ok", MISMATCH)], ["Answer", "CasMismatch"]),
        ("one", [parts("ok", DOWN), parts(DOWN, "ok")], ["Answer", "Answer"]),
        ("one", [parts("ok", DOWN), parts("ok", DOWN)], ["Answer", "NoLeader"]),
        ("one", [parts("ok", LATE), parts("ok", DOWN)], ["Answer", "UnknownOutcome"]),
        ("one", [parts("ok", LATE), parts("ok", MISMATCH)], ["Answer", "CasMismatch"]),
        ("one", [LOST, parts("ok", DOWN)], ["Answer", "UnknownOutcome"]),
        ("one", [parts("ok", DOWN), LOST], ["Answer", "UnknownOutcome"]),
        ("one", [parts("ok", DOWN), REFUSED], ["Answer", "NoLeader"]),
        ("", [parts(DOWN, LATE)], ["NoLeader", "UnknownOutcome"]),
    ],
)
def test_each_command_of_a_retried_non_atomic_batch_gets_a_result_that_reflects_all_attempts(
    id, events, wanted
) -> None:
    call = calls.batch([{"cmd": "set", "key": key, "val": "v"} for key in "ab"], "linearizable", id, atomic=False)
    assert call.request.path == "/?atomic=false"
    done = play(operation(call, retry=Retry(max_attempts=2)), *events)[-1]
    assert [type(each).__name__ for each in done.value] == wanted
