"""Whether a request is forwarded, and whether it is sent again, as tables."""

import itertools

import pytest
from multidict import CIMultiDict

from dkv.api.exchange import CLUSTER, FORWARDED_BY, KEEPS_TOKEN, MARK, Attempt, Exchange
from dkv.api.forwarding.repeats import Forwarding, Repeats, may_repeat
from dkv.api.stamps import Stamp
from dkv.errors import BadRequest, LeadershipLost, MarkExpired, NoLeader, Outcome, Timeout
from dkv.protocol import auth
from dkv.protocol.progress import Progress
from dkv.runtime.metrics import Metrics

METER = Metrics("test").route("/v1/kv/{key}")
REDIRECTS = Forwarding(by_default=False, is_of_page=lambda exchange: "Origin" in exchange.headers)
FORWARDS = Forwarding(by_default=True, is_of_page=lambda exchange: False)
STAMP = Stamp("0" * 24, 5)


def request(*headers, stamp=None, is_write=True, forward=None, has_token=False):
    exchange = Exchange("PUT", "/v1/kv/k", CIMultiDict(dict.fromkeys(headers, "1")), "id", 0.0, METER)
    exchange.attempt = Attempt(stamp)
    exchange.attempt.is_submitted, exchange.forward = is_write, forward
    exchange.grant = auth.NOBODY if has_token else auth.ANYBODY
    return exchange


@pytest.mark.parametrize(
    ("forwarding", "exchange", "is_forwardable"),
    [
        (REDIRECTS, request(), False),
        (REDIRECTS, request(forward=True), True),
        (REDIRECTS, request("Origin"), True),
        (REDIRECTS, request(has_token=True), True),
        (REDIRECTS, request(KEEPS_TOKEN, has_token=True), False),
        (FORWARDS, request(), True),
        (FORWARDS, request(forward=False), False),
        (FORWARDS, request(FORWARDED_BY, forward=True), False),
    ],
)
def test_the_kind_of_request_determines_whether_a_follower_can_forward_it(forwarding, exchange, is_forwardable):
    assert forwarding.is_forwardable(exchange) is is_forwardable


@pytest.mark.parametrize(
    ("exchange", "error", "is_considered"),
    [
        (request(), NoLeader(""), True),
        (request(), BadRequest(""), False),
        (request(), MarkExpired(""), False),
        (request(stamp=STAMP), MarkExpired(""), True),
        (request(FORWARDED_BY), NoLeader(""), False),
        (request(MARK), NoLeader(""), False),
        (request(CLUSTER), NoLeader(""), True),
        (request(CLUSTER, is_write=False), NoLeader(""), False),
    ],
)
def test_the_node_does_not_retry_for_a_caller_that_retries_by_itself(exchange, error, is_considered):
    assert may_repeat(exchange, error) is is_considered


@pytest.mark.parametrize(
    ("stamp", "error", "age_s", "expects_leader", "is_repeated"),
    [
        (None, NoLeader(""), 0.1, False, True),
        (None, NoLeader(""), 1.0, False, False),
        (None, NoLeader(""), 1.0, True, True),
        (None, NoLeader(""), 4.0, True, True),
        (None, LeadershipLost(""), 0.1, True, False),
        (STAMP, LeadershipLost(""), 4.0, True, True),
        (STAMP, LeadershipLost(""), 4.99, True, False),
    ],
)
def test_a_write_with_an_unknown_outcome_is_retried_only_if_it_can_be_deduplicated(
    stamp, error, age_s, expects_leader, is_repeated
):
    repeats = Repeats(FORWARDS, lambda floor: 9)
    times = {"age_s": age_s, "left_s": 5 - age_s}
    attempt = repeats.next_attempt(request(stamp=stamp), error, **times, expects_leader=expects_leader)
    assert (attempt is not None) is is_repeated
    assert attempt is None or attempt.stamp is stamp
    assert repeats.is_in_doubt is (is_repeated and isinstance(error, LeadershipLost))


def test_the_time_limit_for_finding_a_leader_starts_at_the_first_failed_attempt():
    repeats = Repeats(FORWARDS, lambda floor: 9)
    for age_s, is_retried in [(20.0, True), (22.9, True), (23.1, False)]:
        attempt = repeats.next_attempt(request(), NoLeader(""), age_s=age_s, left_s=30.0, expects_leader=True)
        assert (attempt is not None) is is_retried


def test_a_retry_too_old_to_deduplicate_is_resent_only_if_no_attempt_had_an_unknown_outcome():
    repeats, exchange = Repeats(FORWARDS, lambda floor: 9), request(stamp=STAMP)

    def after(error, left_s=1.0):
        return repeats.next_attempt(exchange, error, age_s=0.0, left_s=left_s, expects_leader=True)

    assert (after(MarkExpired("")).stamp.id, after(MarkExpired("")).stamp.mark) == (STAMP.id, 9)
    with pytest.raises(Timeout):
        after(MarkExpired(""), left_s=0.0)
    assert after(LeadershipLost("")).stamp is STAMP
    assert after(MarkExpired("")) is None


def half_done():
    """The error of a batch of which one group has applied its part."""
    error = NoLeader("")
    error.details["replies"] = [{"revision": 3}, {"code": NoLeader.code, "outcome": "not_applied"}]
    return error


ENDS = {"refused": NoLeader(""), "old mark": MarkExpired(""), "unknown": LeadershipLost(""), "half done": half_done()}


@pytest.mark.parametrize("age_s", [0.0, 1.0, 4.0])
def test_a_write_keeps_the_same_idempotency_id_once_any_attempt_has_an_unknown_outcome(age_s):
    for ends in itertools.product(ENDS, repeat=4):
        repeats = Repeats(FORWARDS, lambda floor: 9)
        stamp = STAMP
        may_have_run = False
        for end in ends:
            exchange = request(stamp=stamp)
            attempt = repeats.next_attempt(exchange, ENDS[end], age_s=age_s, left_s=1.0, expects_leader=True)
            may_have_run |= end in ("unknown", "half done")
            assert repeats.is_in_doubt is may_have_run, ends
            if may_have_run:  # Only an answer ends the doubt, and under a new mark the write could run twice.
                assert (attempt is None) if end == "old mark" else (attempt.stamp is stamp), ends
            if attempt is None:
                break
            stamp = attempt.stamp


def test_after_an_attempt_in_doubt_only_the_commands_of_a_batch_with_a_final_answer_keep_their_outcome():
    stored = {"val": "v", "revision": 7}
    mismatch = {"error": "It has another revision.", "code": "CAS_MISMATCH", "outcome": "not_applied"}
    refused = {"error": "No node leads. Nothing was changed.", "code": "NO_LEADER", "outcome": "not_applied"}
    lost = {"error": "Another node leads now.", "code": "LEADERSHIP_LOST", "outcome": "unknown"}
    error = NoLeader("No node leads. Nothing was changed.")
    error.details["replies"] = [stored, mismatch, refused, lost]
    progress = Progress()
    progress.took_effect("An earlier attempt may have been applied.")
    judged = progress.judge(error)
    doubted = refused | {"error": "No node leads. An earlier attempt may have been applied.", "outcome": "unknown"}
    assert judged.outcome is Outcome.UNKNOWN
    assert judged.details["replies"] == [stored, mismatch, doubted, lost]
