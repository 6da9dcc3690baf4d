"""``/v1/locks``: who gets a lock, who waits for it, what the others are told."""

import asyncio
from typing import Any

import pytest

from dkv.api.admission.limits import Limits
from dkv.api.admission.long_requests import LongRequest
from dkv.api.routes import locks as routes
from dkv.errors import Busy, LeaderHint, NotLeader
from dkv.kv import features
from dkv.kv.commands import Command, Op
from dkv.kv.locks import unlock
from dkv.runtime.clock import MonotonicClock
from tests.dkv.api.lock_requests import begin, path
from tests.waiting import until

pytestmark = pytest.mark.asyncio


def promised_s(answer: Any) -> Any:
    """The time to live that was granted: the answer's ``ttl``, and at most the time that the request has taken."""
    return pytest.approx(answer.body["ttl"], abs=answer.body["waited"] + 0.002)


async def test_a_lock_can_be_acquired_renewed_inspected_and_released(start_edge: Any) -> None:
    async with start_edge() as edge:
        assert (await edge.ask("GET", "/v1/locks/jobs")).body == {"name": "jobs", "holder": None, "waiting": 0}
        taken = await edge.ask("PUT", path("a", ttl=10, label="host%201"))
        assert (taken.status, taken.body["token"], promised_s(taken)) == (200, 11, 10)
        assert 0 <= taken.body["waited"] < 10
        seen = {"name": "jobs", "holder": {"label": "host 1", "token": 11, "ttl": 10}, "waiting": 0}
        assert (await edge.ask("GET", "/v1/locks/jobs")).body == seen
        assert (await edge.ask("GET", "/v1/locks?prefix=j")).body == {"locks": [seen]}
        renewed = await edge.ask("PUT", path("a", ttl=30, token=11))
        assert (renewed.status, renewed.body["token"], promised_s(renewed)) == (200, 11, 30)
        assert (await edge.ask("DELETE", path("b"))).body == {"name": "jobs", "found": False}
        assert (await edge.ask("DELETE", path("a"))).body == {"name": "jobs", "found": True}
        lost = await edge.ask("PUT", path("a", ttl=30, token=11))
        assert (lost.status, lost.body["code"], lost.body["outcome"]) == (409, "LOCK_LOST", "not_applied")


RENEWAL = {"name": "jobs", "id": "a", "ttl": 30, "token": 11}


async def test_a_batch_renewal_renews_held_locks_and_returns_null_for_lost_ones(start_edge: Any) -> None:
    async with start_edge() as edge:
        await edge.ask("PUT", path("a", ttl=10))
        lost = [RENEWAL | wrong for wrong in ({"name": "free"}, {"id": "b"}, {"token": 10}, {"token": 0})]
        *others, held = (await edge.ask("POST", "/v1/locks", {"renew": [*lost, RENEWAL]})).body["renewed"]
        assert others == [None] * 4
        assert (held["name"], held["token"], held["ttl"]) == ("jobs", 11, pytest.approx(30, abs=held["waited"] + 0.002))
        assert [each["holder"]["ttl"] for each in (await edge.ask("GET", "/v1/locks")).body["locks"]] == [30]


@pytest.mark.parametrize(
    ("target", "body"), [("/v1/locks", {"renew": [RENEWAL] * 11}), ("/", [{"cmd": "set", "key": "k", "val": "v"}] * 11)]
)
async def test_multi_command_requests_accept_idempotency_keys_of_up_to_128_characters(
    start_edge: Any, target, body
) -> None:
    async with start_edge() as edge:
        for key in ("k" * 126, "k" * 128, "k" * 127 + "x", "k" * 128):
            assert (await edge.ask("POST", target, body, Idempotency_Key=key)).status == 200
        assert (await edge.ask("POST", target, body, Idempotency_Key="k" * 129)).status == 400
    assert len({command.id for write in edge.store.writes for command in write}) == 3 * 11


async def test_one_invalid_renewal_makes_the_whole_batch_fail_with_400(start_edge: Any) -> None:
    async with start_edge() as edge:
        await edge.ask("PUT", path("a", ttl=10))
        wrongs = ({"name": ""}, {"name": "\0a"}, {"id": ""}, {"ttl": 0}, {"token": -1}, {"token": 2**64}, {"wait": 1})
        for renewals in ([], [RENEWAL] * 1001, *([RENEWAL, RENEWAL | wrong] for wrong in wrongs)):
            assert (await edge.ask("POST", "/v1/locks", {"renew": renewals})).status == 400, renewals[-1:]
        assert (await edge.ask("GET", "/v1/locks/jobs")).body["holder"]["ttl"] == 10


async def test_a_refused_lock_request_reports_the_holder_and_the_queue_position(start_edge: Any) -> None:
    async with start_edge() as edge:
        await edge.ask("PUT", path("a", ttl=10, label="one"))
        refused = await edge.ask("PUT", path("b", ttl=10))
        assert (refused.status, refused.body["code"], refused.body["retryable"]) == (409, "LOCKED", False)
        assert refused.body["holder"] == {"label": "one", "token": 11, "ttl": 10}
        assert (refused.body["waiting"], refused.body["place"]) == (0, 0)
        waited = await edge.ask("PUT", path("b", ttl=10, wait="50ms"))
        assert (waited.status, waited.body["place"]) == (409, 1)
        by_deadline = await edge.ask("PUT", path("c", ttl=10, wait=60), X_DKV_Timeout="0.2")
        assert (by_deadline.status, by_deadline.body["place"]) == (409, 2)


async def test_releasing_a_lock_wakes_only_the_first_waiter(start_edge: Any) -> None:
    async with start_edge() as edge:
        await edge.ask("PUT", path("a", ttl=10))
        waiting = [await begin(edge, number, path(f"w{number}", ttl=10, wait=20)) for number in (1, 2)]
        assert edge.server._admission.in_flight == 0, "they take no place among the requests"
        assert (await edge.ask("GET", "/v1/locks/jobs")).body["waiting"] == 2
        await edge.ask("DELETE", path("a"))
        first = await waiting[0]
        assert first.status == 200
        assert len(edge.store.locks()) == 1
        await edge.ask("DELETE", path("w1"))
        assert (await waiting[1]).body["token"] > first.body["token"]
        assert edge.server._admission.in_flight == 0


async def test_a_lock_granted_to_a_disconnected_waiter_passes_to_the_next_waiter(start_edge: Any) -> None:
    async with start_edge() as edge:
        await edge.ask("PUT", path("a", ttl=10))
        killed = await begin(edge, 1, path("killed", ttl=10, wait=20))
        waiting = await begin(edge, 2, path("b", ttl=10, wait=20))
        killed.cancel()
        await asyncio.gather(killed, return_exceptions=True)
        await edge.ask("GET", "/livez")  # the end of the other connection has been read by then, or soon
        await asyncio.sleep(0.05)
        await edge.ask("DELETE", path("a"))
        assert (await waiting).status == 200


async def test_a_lock_granted_to_an_absent_waiter_lasts_only_five_seconds(
    start_edge: Any,
) -> None:
    async with start_edge() as edge:
        await edge.store.write([Command(Op.SET, features.KEY, str(features.LATEST))], deadline=0)
        await edge.ask("PUT", path("a", ttl=10))
        waiting = await begin(edge, 1, path("b", ttl=3600, wait=20))
        assert (await edge.ask("PUT", path("gone", ttl=3600, wait="1ms"))).body["place"] == 2
        await edge.ask("DELETE", path("a"))
        assert promised_s(await waiting) == 3600
        await edge.ask("DELETE", path("b"))
        assert (await edge.ask("GET", "/v1/locks/jobs")).body["holder"]["ttl"] == 5
        assert promised_s(await edge.ask("PUT", path("gone", ttl=3600))) == 3600, "it came back in time"


async def test_an_abandoned_lock_request_does_not_release_a_lock_that_the_same_client_requested_again(
    start_edge: Any,
) -> None:
    async with start_edge() as edge:
        await edge.ask("PUT", path("ann", ttl=30))
        reader, writer = await asyncio.open_connection("127.0.0.1", edge.port)
        writer.write(f"PUT {path('bob', ttl=30, wait=20)} HTTP/1.1\r\nHost: h\r\n\r\n".encode())
        writer.write_eof()
        await until(lambda: len(edge.store.locks()) == 1)
        edge.store.gate = asyncio.Event()
        release = asyncio.create_task(edge.ask("DELETE", path("ann")))
        await until(lambda: len(edge.store.deadlines) == 3)
        again = asyncio.create_task(edge.ask("PUT", path("bob", ttl=30, wait=20)))
        await until(lambda: len(edge.store.deadlines) == 4)
        edge.store.gate.set()
        assert [(await release).status, (await again).status] == [200, 200]
        assert b" 409 " in await reader.read()
        writer.close()
        assert (await edge.ask("PUT", path("cat", ttl=30))).status == 409


async def test_a_holders_request_with_a_shorter_ttl_never_shortens_the_granted_lease(start_edge: Any) -> None:
    async with start_edge() as edge:
        await edge.store.write([Command(Op.SET, features.KEY, str(features.LATEST))], deadline=0)
        await edge.ask("PUT", path("a", ttl=10))
        waits = [await begin(edge, count, path("b", ttl=ttl, wait=20)) for count, ttl in ((1, 600), (2, 8))]
        await edge.ask("DELETE", path("a"))
        assert promised_s((await asyncio.gather(*waits))[0]) == 600
        await edge.ask("PUT", path("b", ttl=8))
        assert (await edge.ask("GET", "/v1/locks/jobs")).body["holder"]["ttl"] == 600


@pytest.mark.parametrize("more", [{}, {"token": 11}], ids=["asked for", "renewed"])
async def test_a_delay_before_the_reply_is_deducted_from_the_reported_lock_ttl(start_edge: Any, more: Any) -> None:
    clock = MonotonicClock()
    clock.now = lambda: 100.0
    async with start_edge(clock=clock) as edge:
        await edge.ask("PUT", path("a", ttl=3))
        edge.store.gate = asyncio.Event()
        asking = asyncio.create_task(edge.ask("PUT", path("a", ttl=3, **more)))
        await until(lambda: len(edge.store.deadlines) == 2)
        clock.now = lambda: 106.0
        edge.store.gate.set()
        assert (await asking).body == {"name": "jobs", "token": 11, "ttl": 0, "waited": 2.999}


@pytest.mark.parametrize("kind", [Busy, NotLeader])
async def test_a_lock_request_has_an_unknown_outcome_if_confirming_the_grant_fails(start_edge: Any, kind: Any) -> None:
    async with start_edge() as edge:
        await edge.ask("PUT", path("a", ttl=10))
        waiting = await begin(edge, 1, path("b", ttl=10, wait=20, forward=1))
        await edge.store.write([unlock("jobs", "a")], deadline=0)
        edge.store.gate = asyncio.Event()
        await until(lambda: len(edge.store.deadlines) == 4)
        edge.store.fail = kind("It cannot be done. Nothing was changed.", leader=LeaderHint("n2", edge.rest))
        edge.store.gate.set()
        answer = await waiting
    assert (answer.body["outcome"], answer.body["retryable"], answer.status != 307) == ("unknown", True, True)
    assert answer.body["error"].startswith("It cannot be done. The lock, or a place in its queue, may be yours")


async def test_an_admin_revokes_a_lock(start_edge: Any) -> None:
    async with start_edge() as edge:
        assert (await edge.ask("POST", "/v1/unlock/jobs")).body == {"name": "jobs", "token": None, "ttl": 0}
        token = (await edge.ask("PUT", path("a", ttl=10))).body["token"]
        waiting = await begin(edge, 1, path("b", ttl=10, wait=20))
        assert (await edge.ask("POST", "/v1/unlock/jobs")).body == {"name": "jobs", "token": token, "ttl": 10}
        for renewal in (path("a", ttl=10, token=token), path("a", ttl=10)):
            assert (await edge.ask("PUT", renewal)).body["code"] == "LOCK_LOST"
        assert (await edge.ask("GET", "/v1/locks/jobs")).body["holder"]["revoked"] is True
        assert (await edge.ask("POST", f"/v1/unlock/jobs?now&token={token + 1}")).body["code"] == "CAS_MISMATCH"
        assert not waiting.done()
        for _ in ("first", "repeated"):
            freed = await edge.ask("POST", f"/v1/unlock/jobs?now&token={token}", Idempotency_Key="once")
            assert freed.body == {"name": "jobs", "token": token, "ttl": 0}
        assert (await waiting).body["token"] > token


async def test_lock_waiters_are_told_to_retry_when_the_leader_is_deposed_or_stops(start_edge: Any) -> None:
    async with start_edge() as edge:
        await edge.ask("PUT", path("a", ttl=10))
        waiting = await begin(edge, 1, path("b", ttl=10, wait=20))
        edge.store.fail = RuntimeError("leads no more")
        edge.store.locks().follow()
        answer = await waiting
        assert (answer.status, answer.body["code"], answer.body["retryable"]) == (503, "LEADERSHIP_LOST", True)
        edge.store.fail = None
        waiting = await begin(edge, 1, path("b", ttl=10, wait=20))
        edge.server.drain()
        answer = await waiting
        assert (answer.status, answer.body["code"], answer.body["retryable"]) == (503, "SHUTTING_DOWN", True)
        assert answer.body["outcome"] == "unknown", "it is in the queue, and may get the lock yet"


@pytest.mark.plain
async def test_lock_waiters_have_their_own_limit_and_excess_waiters_get_429(
    start_edge: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(routes, "WAITERS_MAX", 1)
    async with start_edge(limits=Limits(in_flight_max=2, drain_timeout_s=0.2)) as edge:
        await edge.ask("PUT", path("a", ttl=10))
        waiting = await begin(edge, 1, path("b", ttl=10, wait=20))
        refused = await edge.ask("PUT", path("c", ttl=10, wait=20))
        assert (refused.status, refused.body["code"], refused.headers["Retry-After"]) == (429, "BUSY", "1")
        assert (await edge.ask("PUT", path("c", ttl=10))).status == 409, "who does not wait needs no place"
        await edge.ask("DELETE", path("a"))
        assert (await waiting).status == 200


async def test_a_late_duplicate_lock_request_does_not_reacquire_a_released_lock(start_edge: Any) -> None:
    async with start_edge() as edge:
        first = await edge.ask("PUT", path("a", ttl=10), Idempotency_Key="i1")
        again = await edge.ask("PUT", path("a", ttl=10), Idempotency_Key="i1")
        assert again.body["token"] == first.body["token"]
        await edge.ask("DELETE", path("a"))
        late = await edge.ask("PUT", path("a", ttl=10), Idempotency_Key="i1")
        assert late.status == 409, "it does not take the lock once more"
        assert (await edge.ask("PUT", path("b", ttl=10), Idempotency_Key="i1")).status == 422


@pytest.mark.parametrize(("passed_s", "left_s"), [(0, 60), (45, 15), (61, 0)])
async def test_a_retried_lock_request_waits_only_until_its_queue_entry_expires(
    start_edge: Any, monkeypatch: pytest.MonkeyPatch, passed_s: int, left_s: int
) -> None:
    async def sleep(request: LongRequest, until: float) -> None:
        ends.append(until)

    clock, ends = MonotonicClock(), []
    clock.now = lambda: 100.0
    monkeypatch.setattr(LongRequest, "sleep", sleep)
    async with start_edge(clock=clock) as edge:
        await edge.ask("PUT", path("a", ttl=600))
        await edge.ask("PUT", path("b", ttl=10, wait=60), Idempotency_Key="i1")
        edge.store.machine.clock_ms += passed_s * 1000
        again = await edge.ask("PUT", path("b", ttl=10, wait=60), Idempotency_Key="i1")
        assert (again.body["code"], again.body["place"]) == ("LOCKED", 1)
        assert ends == ([160, 100 + left_s] if left_s else [160])


@pytest.mark.parametrize(
    ("method", "target", "status", "says"),
    [
        ("PUT", "/v1/locks/jobs?id=a", 400, "needs ttl"),
        ("PUT", "/v1/locks/jobs?ttl=5", 400, "needs an id"),
        ("PUT", "/v1/locks/jobs?id=a&ttl=0", 400, "more than 0"),
        ("PUT", "/v1/locks/jobs?id=a&ttl=5&wait=61", 400, "from 0 to 60 seconds"),
        ("PUT", "/v1/locks/jobs?id=a&ttl=5&token=3&wait=1", 400, "renews a lock"),
        ("PUT", "/v1/locks/jobs?id=a&ttl=5&cas=1", 400, "Unknown query parameter"),
        ("PUT", "/v1/locks/?id=a&ttl=5", 400, "name is missing"),
        ("PUT", "/v1/locks/%00a?id=a&ttl=5", 400, "NUL"),
        ("PUT", "/v1/locks/" + "x" * 513 + "?id=a&ttl=5", 413, "512 bytes"),
        ("DELETE", "/v1/locks/jobs", 400, "needs an id"),
        ("POST", "/v1/unlock/jobs?now", 400, "holder's token"),
        ("POST", "/v1/unlock/", 400, "name is missing"),
        ("GET", "/v1/locks?limit=0", 400, "1 to 1000"),
        ("POST", "/v1/locks/jobs", 405, "DELETE, GET, HEAD, PUT"),
    ],
)
async def test_an_invalid_lock_request_is_refused_with_a_reason_and_writes_nothing(
    start_edge: Any, method: str, target: str, status: int, says: str
) -> None:
    async with start_edge() as edge:
        answer = await edge.ask(method, target)
    assert (answer.status, answer.body["outcome"]) == (status, "not_applied")
    assert says in answer.body["error"]
    assert not edge.store.writes
