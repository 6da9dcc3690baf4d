"""Locks as their holder sees them: when it has one, until when, and what it asks the nodes for."""

import asyncio
import threading
from collections.abc import Iterator
from typing import Any
from urllib.parse import parse_qsl, urlsplit

import pytest

from dkv.client import AsyncClient, BadArgument, Client, Locked, LockLost, Unreachable
from dkv.client.locking import locks
from dkv.client.locking.locks import GrantReply, Tenure, Terms
from dkv.client.requests.calls import Call
from dkv.client.waits import GRACE_S
from dkv.errors import Forbidden, NoLeader, UnknownOutcome, WrongCluster
from tests.dkv.client.pretended_fork import as_child
from tests.waiting import eventually

from .conftest import Answer

HELD = {"name": "jobs", "token": 7, "ttl": 10.0, "waited": 0.0}
GONE = {"name": "jobs", "found": True}


def refusal(code: str) -> Answer:
    return Answer(409, {"error": f"It is {code}.", "code": code, "outcome": "not_applied", "retryable": False})


class Clock:
    """``locks.now``, set by hand."""

    def __init__(self) -> None:
        self.time = 1000.0

    def __call__(self) -> float:
        return self.time


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock = Clock()
    monkeypatch.setattr(locks, "now", clock)
    return clock


class Cluster:
    """Drives a tenure by a script: how long each request takes, and its answer or error."""

    def __init__(self, clock: Clock, *script: tuple[float, Any]) -> None:
        self.clock, self.script = clock, iter(script)
        self.asked: list[str] = []
        self.patience: list[float] = []

    def __call__(self, call: Call[Any], patience_s: float) -> Any:
        url = urlsplit(call.request.path)
        query = dict(parse_qsl(url.query))
        renews = " token" if "token" in query else ""
        self.asked.append(f"{call.request.method}{renews} {float(query.get('wait', 0)):g}")
        self.patience.append(patience_s)
        took_s, answer = next(self.script)
        self.clock.time += took_s
        if isinstance(answer, BaseException):
            raise answer
        return answer


def terms(timeout: float | None = None, ttl: float = 9.0) -> Terms:
    return Terms.of("jobs", ttl, timeout, "me")


def test_a_locks_ttl_counts_from_before_the_request_was_sent(clock: Clock) -> None:
    tenure = Tenure(terms())
    cluster = Cluster(clock, (1.0, GrantReply(7, 9.0, 0.25)))
    locks.drive(tenure.taking(), cluster)
    assert cluster.asked == ["PUT 10"]
    clock.time = 1000 + 0.25 + 9 - 0.001
    assert tenure.is_held
    clock.time += 0.002
    assert not tenure.is_held


def test_a_lock_whose_grant_arrived_late_is_renewed_before_its_block_is_entered(clock: Clock) -> None:
    tenure = Tenure(terms())
    cluster = Cluster(clock, (12.0, GrantReply(7, 9.0, 0.1)), (0.1, GrantReply(7, 9.0, 0.0)))
    locks.drive(tenure.taking(), cluster)
    assert cluster.asked == ["PUT 10", "PUT token 0"]
    assert tenure.is_held
    assert tenure.renews_at == 1012 + 3


def test_a_lock_lost_before_its_first_renewal_is_requested_again_with_a_new_id(clock: Clock) -> None:
    tenure = Tenure(terms())
    cluster = Cluster(
        clock, (12.0, GrantReply(7, 9.0, 0.1)), (0.1, LockLost("late")), (0, None), (0.1, GrantReply(9, 9.0, 0.0))
    )
    first_id = tenure.id
    locks.drive(tenure.taking(), cluster)
    assert tenure.id != first_id, "a delayed copy of the release could end the new grant"
    assert (cluster.asked, tenure.token) == (["PUT 10", "PUT token 0", "DELETE 0", "PUT 10"], 9)


@pytest.mark.parametrize(
    ("timeout", "script", "asked"),
    [
        (0, [(0.1, Locked("a"))], ["PUT 0"]),
        (12, [(10, Locked("a")), (2, Locked("a")), (0, None)], ["PUT 10", "PUT 2", "DELETE 0"]),
        (5, [(5, Unreachable("a")), (0, None)], ["PUT 5", "DELETE 0"]),
        (0, [(0.1, Unreachable("a")), (0, None)], ["PUT 0", "DELETE 0"]),
        (None, [(1, Forbidden("a")), (0, None)], ["PUT 10", "DELETE 0"]),
        (None, [(1, WrongCluster("a")), (0, None)], ["PUT 10", "DELETE 0"]),
        (5, [(1, KeyboardInterrupt()), (0, Unreachable("a"))], ["PUT 5", "DELETE 0"]),
    ],
)
def test_a_failed_lock_acquisition_leaves_the_wait_queue(
    clock: Clock, timeout: float, script: list[tuple[float, Any]], asked: list[str]
) -> None:
    tenure, cluster = Tenure(terms(timeout)), Cluster(clock, *script)
    with pytest.raises(type(script[-2 if len(script) > 1 else -1][1])):
        locks.drive(tenure.taking(), cluster)
    assert cluster.asked == asked
    assert not tenure.is_held


def test_a_lock_wait_without_timeout_outlasts_outages_and_warns_once_per_outage(clock: Clock) -> None:
    outage = [(25, Unreachable("refused")), (25, UnknownOutcome("silent")), (0, NoLeader("election"))] * 500
    warnings, pauses = [], []
    tenure = Tenure(terms(), warn=warnings.append)
    cluster = Cluster(clock, *outage, (10, Locked("held")), *outage, (0.1, GrantReply(7, 9.0, 0.0)))
    locks.drive(tenure.taking(), cluster, pauses.append)
    assert (tenure.is_held, set(cluster.asked), len(pauses)) == (True, {"PUT 10"}, 2 * len(outage))
    assert warnings == ["dkv: no node serves lock 'jobs'; still waiting. refused"] * 2


def test_a_lock_wait_with_a_timeout_retries_during_an_outage_until_the_timeout(clock: Clock) -> None:
    cluster = Cluster(clock, *[(4, Unreachable("refused"))] * 3, (0, None))
    with pytest.raises(Unreachable):
        locks.drive(Tenure(terms(12), warn=len).taking(), cluster, lambda seconds: None)
    assert cluster.asked == ["PUT 10", "PUT 8", "PUT 4", "DELETE 0"]
    assert cluster.patience[:3] == pytest.approx([left_s + GRACE_S for left_s in (12, 8, 4)])


def test_a_lock_is_requested_again_if_the_grant_arrives_late_and_cannot_be_renewed(clock: Clock) -> None:
    tenure = Tenure(terms(), warn=len)
    cluster = Cluster(clock, (12.0, GrantReply(7, 9.0, 0.1)), (9, Unreachable("a")), (0.1, GrantReply(9, 9.0, 0.0)))
    locks.drive(tenure.taking(), cluster, lambda seconds: None)
    assert (tenure.token, tenure.is_held) == (9, True)


def test_a_lock_granted_just_before_the_timeout_is_kept_even_if_extending_the_ttl_fails(clock: Clock) -> None:
    tenure = Tenure(terms(0.2, ttl=300))
    locks.drive(tenure.taking(), Cluster(clock, (0.6, GrantReply(7, 10.0, 0.0)), (0.4, UnknownOutcome("silent"))))
    assert (tenure.token, tenure.held_until, tenure.renews_at) == (7, 1010, 1000 + 10 / 3)
    locks.drive(tenure.renewing(), Cluster(clock, (0.6, GrantReply(7, 300.0, 0.0))))
    assert tenure.renews_at == 1101


def test_a_lock_waiter_requests_a_short_ttl_and_renews_to_the_full_ttl_once_granted(node: Any) -> None:
    node.script = [Answer(body=HELD), Answer(body={**HELD, "ttl": 3600}), Answer(body=GONE)]
    with Client(node.address) as client, client.lock("jobs", ttl=3600) as lock:
        assert lock.held_until > locks.now() + 3000
    assert [dict(parse_qsl(urlsplit(each.path).query))["ttl"] for each in node.seen[:2]] == ["10.000000", "3600.000000"]


def test_a_lock_requests_timeout_leaves_time_to_try_a_second_node(clock: Clock) -> None:
    cluster = Cluster(clock, (0.1, GrantReply(7, 9.0, 0.0)))
    locks.drive(Tenure(terms()).taking(), cluster)
    assert cluster.patience[0] / 2 > locks.POLL_S


# On the wire


@pytest.fixture(params=["sync", "async"])
def hold(request: pytest.FixtureRequest, node: Any) -> Iterator[Any]:
    """``hold(body, **more)``: run ``body(lock)`` within a lock of either client."""
    kind = request.param

    def run(body: Any, **more: Any) -> None:
        more = {"ttl": 10, "label": "me", **more}
        if kind == "sync":
            with Client(node.address, timeout=2) as client, client.lock("a/b", **more) as lock:
                body(lock)
            return

        async def work() -> None:
            async with AsyncClient(node.address, timeout=2) as client, client.lock("a/b", **more) as lock:
                await asyncio.to_thread(body, lock)

        asyncio.run(work())

    return run


def test_a_lock_is_requested_until_granted_and_released_under_the_same_holder_id(node: Any, hold: Any) -> None:
    node.script = [refusal("LOCKED"), Answer(body=HELD), Answer(body=GONE)]
    seen = []
    hold(lambda lock: seen.append((lock.token, lock.is_held)), timeout=30)
    assert seen == [(7, True)]
    first, second, last = [
        (each.method, dict(parse_qsl(urlsplit(each.path).query)), each.headers) for each in node.seen
    ]
    assert [each.path.partition("?")[0] for each in node.seen] == ["/v1/locks/a%2Fb"] * 3
    assert (first[0], second[0], last[0]) == ("PUT", "PUT", "DELETE")
    assert first[1]["id"] == second[1]["id"] == last[1]["id"]
    assert (first[1]["ttl"], first[1]["label"]) == ("10.000000", "me")
    assert first[2]["idempotency-key"] != second[2]["idempotency-key"]


def test_the_with_block_is_not_entered_if_the_lock_is_refused(node: Any, hold: Any) -> None:
    node.script = [refusal("LOCKED")]
    with pytest.raises(Locked, match="It is LOCKED"):
        hold(lambda lock: pytest.fail("entered"), timeout=0)


def test_a_lock_is_renewed_every_third_of_its_ttl_and_a_loss_is_reported(node, hold, clock, monkeypatch):
    monkeypatch.setattr("dkv.client.locking.renewals.CLOCK_POLL_S", 0.01)
    first_renewal_at, second_renewal_at = clock.time + 3, clock.time + 6
    renewed_at = set()
    told = threading.Event()

    def answer(request):  # Not a script, because the client repeats a request whose answer is late.
        if request.method == "DELETE":
            return Answer(body=GONE)
        if "token=7" in request.path:
            renewed_at.add(clock.time)
        return Answer(body={**HELD, "ttl": 9}) if clock.time < second_renewal_at else refusal("LOCK_LOST")

    node.answer = answer

    def body(lock: Any) -> None:
        clock.time = first_renewal_at
        eventually(lambda: lock.held_until, clock.time + 9)
        clock.time = second_renewal_at
        assert told.wait(30)
        assert not lock.is_held
        with pytest.raises(LockLost):
            lock.check()

    with pytest.raises(LockLost, match="may be done twice"):
        hold(body, ttl=9, on_lost=told.set)
    asked = {(each.method, "token=7" in each.path) for each in node.seen}
    assert asked == {("PUT", False), ("PUT", True), ("DELETE", False)}
    assert renewed_at == {first_renewal_at, second_renewal_at}


def test_on_lost_is_called_when_the_ttl_ends_although_no_node_confirms_the_loss(node, hold, clock, monkeypatch):
    monkeypatch.setattr("dkv.client.locking.renewals.CLOCK_POLL_S", 0.01)
    no_leader = Answer(503, {"error": "No leader.", "code": "NO_LEADER", "outcome": "not_applied", "retryable": True})
    told = threading.Event()

    def answer(request):
        return no_leader if "token=7" in request.path else Answer(body=GONE if request.method == "DELETE" else HELD)

    node.answer = answer

    def body(lock: Any) -> None:
        clock.time += HELD["ttl"]
        assert told.wait(30)

    with pytest.raises(LockLost):
        hold(body, ttl=HELD["ttl"], on_lost=told.set)


def test_a_with_block_whose_lock_was_revoked_raises_lock_lost_on_exit(node: Any, clock: Clock) -> None:
    async def work() -> None:
        async with AsyncClient(node.address) as client, client.lock("jobs", ttl=10):
            pass

    node.script = [Answer(body=HELD), Answer(body={**GONE, "found": False})] * 2
    with Client(node.address) as client, pytest.raises(LockLost, match="taken away"), client.lock("jobs", ttl=10):
        pass
    with pytest.raises(LockLost, match="taken away"):
        asyncio.run(work())


def test_a_retried_lock_release_keeps_its_idempotency_key(node: Any, clock: Clock) -> None:
    node.script = [Answer(body=HELD), Answer(body=GONE, cut_to=0), Answer(body=GONE)]
    with Client(node.address) as client, client.lock("jobs", ttl=10):
        pass
    taken, *released = (seen.headers["idempotency-key"] for seen in node.seen)
    assert taken != released[0] == released[1]


def test_a_lock_that_expires_during_its_release_is_not_reported_as_revoked(clock: Clock) -> None:
    tenure, cluster = Tenure(terms()), Cluster(clock, (0.0, GrantReply(7, 9.0, 0.0)), (10.0, False))
    locks.drive(tenure.taking(), cluster)
    locks.drive(tenure.giving_back(), cluster)
    assert not tenure.was_taken_away


def test_an_exception_in_the_with_block_takes_priority_over_lock_lost(node: Any, clock: Clock) -> None:
    node.script = [Answer(body=HELD), Answer(body=GONE)]
    with Client(node.address) as client:
        lock = client.lock("jobs", ttl=10)

        def work() -> None:
            with lock:
                clock.time += 11
                raise ZeroDivisionError

        with pytest.raises(ZeroDivisionError) as caught:
            work()
        assert "was lost" in caught.value.__notes__[0]


def test_a_forked_child_does_not_hold_its_parents_lock(node: Any) -> None:
    node.script = [Answer(body=HELD), Answer(body=GONE)]
    with Client(node.address) as client, client.lock("jobs", ttl=10) as lock:
        with as_child():
            assert not lock.is_held
            with pytest.raises(LockLost, match="forked"):
                lock.check()
        lock.check()


def test_a_lock_object_is_not_reentrant_and_has_no_token_outside_its_block(node: Any) -> None:
    node.script = [Answer(body=HELD), Answer(body=GONE)]
    with Client(node.address) as client:
        lock = client.lock("jobs", ttl=10)
        with lock, pytest.raises(BadArgument, match="not reentrant"):
            lock.__enter__()
        with pytest.raises(LockLost, match="inside its `with` block"):
            _ = lock.token


def test_a_cancelled_lock_waiter_leaves_the_queue(node: Any) -> None:
    node.script = [Answer(silent=True), Answer(body=GONE)]

    async def work() -> None:
        async with AsyncClient(node.address) as client:
            lock = client.lock("jobs", ttl=10)
            task = asyncio.create_task(lock.__aenter__())
            await asyncio.to_thread(node.wait_for_requests, 1)
            task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await task

    asyncio.run(work())
    assert [each.method for each in node.seen] == ["PUT", "DELETE"]


def test_an_election_object_reports_the_current_leader_and_campaigns_by_acquiring_a_lock(node: Any) -> None:
    node.script = [Answer(body={"name": "jobs", "holder": {"label": "one", "token": 3, "ttl": 2.5}, "waiting": 1})]
    with Client(node.address) as client:
        election = client.election("jobs")
        leader = election.leader()
        assert leader is not None
        assert (leader.label, leader.token) == ("one", 3)
        node.script = [Answer(body=HELD), Answer(body=GONE)]
        with election.campaign("two") as lock:
            assert lock.token == 7
    assert "label=two" in node.seen[1].path


@pytest.mark.parametrize("wrong", [{"ttl": 0}, {"ttl": float("nan")}, {"timeout": -1}, {"label": 5}, {"ttl": "10"}])
def test_arguments_are_checked_before_anything_is_sent(node: Any, wrong: dict[str, Any]) -> None:
    with Client(node.address) as client, pytest.raises(BadArgument):
        client.lock("jobs", **wrong)
    assert not node.seen
