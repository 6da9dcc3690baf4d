"""Writes that are forwarded in bundles behave as if each had been forwarded by HTTP."""

import asyncio
import gc

import pytest

from dkv.api.admission.limits import Limits
from dkv.api.forwarding import bundles
from dkv.api.forwarding.failover import Failover
from dkv.api.forwarding.forwarder import Forwarder
from dkv.api.lane.bundled import BundledRoutes
from dkv.api.proxies import TrustedProxies
from dkv.errors import Busy, MarkExpired, SlotMoved, Timeout
from tests.dkv.api.followers import linked_edges, standing_clock
from tests.dkv.api.raw_requests import command
from tests.dkv.api.root_tokens import ROOT, policy, shop
from tests.waiting import until
from tests.zoo.mutant import Mutant, edit

pytestmark = [pytest.mark.asyncio, pytest.mark.parametrize("start_edge", [True], ids=["lane"], indirect=True)]

INCR = {"cmd": "incr", "key": "n"}
MARKED = {"Idempotency_Key": "marked", "X_DKV_Mark": "100"}
REQUESTS = [
    ("PUT", "/v1/kv/m", "v", MARKED),
    ("PUT", "/v1/kv/a%2F%C3%A9", "é", {}),
    ("PUT", "/v1/kv/k?raw&ttl=60", b"\xff\x00", {"If_None_Match": "*"}),
    ("PUT", "/v1/kv/k", "v", {"If_Match": '"1"'}),
    ("PUT", "/v1/kv/k?cas=1", "v", {}),
    ("PATCH", "/v1/kv/k?ttl=5", None, {}),
    ("PATCH", "/v1/kv/missing?ttl=5", None, {}),
    ("DELETE", "/v1/kv/k", None, {}),
    ("POST", "/", INCR, {"Idempotency_Key": "own"}),
    ("POST", "/?forward=1", INCR, {"Idempotency_Key": "own"}),
    ("POST", "/", command("set", "n", "other"), {"Idempotency_Key": "own"}),
]


def bundled(leader):
    return leader.server._metrics.bundled_writes


async def observed(start_edge, *, is_linked):
    seen = []
    async with linked_edges(start_edge) as (leader, follower, link):
        link.is_connected = is_linked
        for method, target, body, headers in REQUESTS:
            answer = await follower.ask(method, target, body, X_Request_Id="mine", **headers)
            seen.append((answer.status, answer.body, {**answer.headers, "Date": "Date" in answer.headers}))
        assert bundled(leader) == len(REQUESTS) * is_linked
        for edge in (leader, follower):
            assert edge.server._admission.is_idle
            lines = (await edge.ask("GET", "/metrics")).body.splitlines()
            seen += [line for line in lines if line.startswith(b"dkv_http_requests_total")]
    return seen


async def test_bundled_writes_give_the_same_replies_and_metrics_as_http_forwarding(start_edge):
    assert await observed(start_edge, is_linked=True) == await observed(start_edge, is_linked=False)


async def in_one_pass(follower, timeouts):
    """Send an increment of its own key for each timeout, and let the follower refuse them together."""
    follower.store.gate = asyncio.Event()
    wanted = len(follower.store.deadlines) + len(timeouts)
    writes = [{"cmd": "incr", "key": str(by), "by": by} for by in range(len(timeouts))]
    asked = asyncio.gather(*(follower.ask("POST", "/", each, X_DKV_Timeout=timeouts[each["by"]]) for each in writes))
    await until(lambda: len(follower.store.deadlines) == wanted)
    follower.store.gate.set()
    return [answer.body.get("val") for answer in await asked]


async def test_writes_in_one_event_loop_pass_share_a_bundle_and_get_their_own_replies(start_edge):
    async with linked_edges(start_edge) as (_, follower, link):
        assert await in_one_pass(follower, ["30"] * 5) == ["0", "1", "2", "3", "4"]
        assert link.sizes == [5]


async def test_an_answered_bundle_is_freed_without_the_garbage_collector(start_edge):
    async with linked_edges(start_edge) as (_, follower, _):
        gc.collect()
        gc.disable()
        try:
            await follower.ask("POST", "/", INCR)
            assert not [each for each in gc.get_objects() if type(each) is bundles._Pending]
        finally:
            gc.enable()


async def test_a_write_with_a_short_timeout_is_not_bundled(start_edge):
    async with linked_edges(start_edge) as (_, follower, link):
        await follower.ask("POST", "/", INCR, X_DKV_Timeout="0.5")
        assert link.sizes == []


async def test_writes_with_different_timeouts_go_into_separate_bundles(start_edge):
    async with linked_edges(start_edge) as (_, follower, link):
        await in_one_pass(follower, ["30", "50", "30"])
        assert sorted(link.sizes) == [1, 2]


async def test_a_bundled_write_is_served_separately_if_the_leader_cannot_queue_it_at_once(start_edge):
    async with linked_edges(start_edge) as (leader, follower, _):
        queue_of = leader.store.write_queue
        leader.store.write_queue = lambda commands, group: queue_of(commands, group) if commands[0].key != "1" else None
        assert await in_one_pass(follower, ["30"] * 3) == ["0", "1", "2"]
        assert bundled(leader) == 2


async def test_a_bundled_write_is_resent_by_http_if_the_key_moved_to_another_shard(start_edge):
    async with linked_edges(start_edge) as (leader, follower, _):
        leader.store.take_write = lambda commands, ticket, deadline: ticket.fail(SlotMoved("Moved."))
        assert (await follower.ask("POST", "/", INCR)).status == 200


async def test_the_leader_checks_the_token_of_a_bundled_write_against_its_own_state(start_edge):
    async with linked_edges(start_edge, policy=policy()) as (leader, follower, _):
        token = await shop(leader)
        assert (await follower.ask("PUT", "/v1/kv/w/k", "v", **token)).status == 200
        assert (await follower.ask("PUT", "/v1/kv/r/k", "v", **token)).status == 403
        assert (await follower.ask("PUT", "/v1/kv/w/k", "v")).status == 401
        assert bundled(leader) == 3
        await leader.ask("DELETE", "/v1/tokens/shop", **ROOT)
        assert (await follower.ask("PUT", "/v1/kv/w/k", "v", **token)).status == 401


async def test_the_leader_logs_request_id_and_client_of_a_refused_bundled_write(start_edge, caplog):
    async with linked_edges(start_edge, policy=policy()) as (_, follower, _):
        follower.server._handling.proxies = TrustedProxies(["127.0.0.1"])
        await follower.ask("PUT", "/v1/kv/k", "v", X_Request_Id="mine", X_Forwarded_For="192.0.2.7")
    (line,) = [each for each in caplog.records if "refused" in each.message]
    assert (line.request_id, line.client, line.forwarded_for) == ("mine", "n1.test", "192.0.2.7")


async def test_admission_limits_apply_to_each_bundled_write_and_refusals_are_not_resent(start_edge):
    async with linked_edges(start_edge, limits=Limits(in_flight_max=1, pipelined_max=2)) as (leader, follower, _):
        assert (await in_one_pass(follower, ["30"] * 5)).count(None) == 2
        assert bundled(leader) == 5


async def test_a_bundled_write_that_times_out_at_the_leader_is_reported_as_a_timeout(start_edge):
    async with linked_edges(start_edge) as (leader, follower, _):
        leader.store.fail = Timeout("Not confirmed.")
        error = (await follower.ask("POST", "/", INCR)).body
        assert (error["code"], error["outcome"], bundled(leader)) == ("TIMEOUT", "unknown", 1)


async def with_held_answer(leader, follower, link, **headers):
    """Return the task of an increment that was applied, and whose answer stays on the link."""
    await follower.ask("PUT", "/v1/kv/greeting", "")
    link.holds_answers = True
    asking = asyncio.create_task(follower.ask("POST", "/", INCR, **headers))
    await until(lambda: leader.store.machine.get("n"))
    return asking


async def test_a_write_on_a_lost_link_takes_effect_once(start_edge):
    async with linked_edges(start_edge) as (leader, follower, link):
        asking = await with_held_answer(leader, follower, link)
        link.rpcs["n1"].lost("n9")
        assert ((await asking).body["val"], leader.store.machine.get("n").value) == ("1", "1")


async def test_a_write_whose_answer_was_dropped_is_sent_again_before_its_deadline(start_edge):
    async with linked_edges(start_edge) as (leader, follower, link):
        await follower.ask("PUT", "/v1/kv/greeting", "")
        deliver = link.rpcs["n1"].deliver
        link.rpcs["n1"].deliver = lambda sender, body: link.probes and deliver(sender, body)
        answer = await asyncio.wait_for(follower.ask("POST", "/", INCR), 30)
        assert (answer.body["val"], leader.store.machine.get("n").value) == ("1", "1")


async def test_a_write_that_is_not_safe_to_send_again_is_not_bundled(start_edge):
    async with linked_edges(start_edge) as (_, follower, link):
        assert (await follower.ask("POST", "/", INCR, X_DKV_Mark="100")).status == 200
        assert link.sizes == []


@pytest.mark.parametrize("headers", [{}, MARKED])
async def test_writes_are_not_bundled_while_the_link_to_the_leader_is_congested(start_edge, headers):
    clock = standing_clock()
    async with linked_edges(start_edge, clock=clock) as (leader, follower, link):
        asking = await with_held_answer(leader, follower, link, **headers)
        await until(lambda: link.probes)
        clock.now = lambda: 1001.0
        assert (await asking).body["val"] == "1"
        link.holds_answers = False
        assert ((await follower.ask("POST", "/", INCR)).body["val"], bundled(leader)) == ("2", 2)
        clock.now = lambda: 1003.0
        for _ in range(3):
            await follower.ask("POST", "/", INCR)
        assert bundled(leader) > 2


async def test_a_refused_retry_of_an_unanswered_bundled_write_has_an_unknown_outcome(start_edge):
    clock = standing_clock()
    async with linked_edges(start_edge, clock=clock) as (leader, follower, link):
        asking = await with_held_answer(leader, follower, link)
        leader.store.fail = Busy("Full. Nothing was done.")
        await until(lambda: link.probes)
        clock.now = lambda: 1001.0
        assert (await asking).body["outcome"] == "unknown"


async def test_a_bundled_write_has_an_unknown_outcome_if_the_retry_is_too_old_to_deduplicate(start_edge):
    clock = standing_clock()
    async with linked_edges(start_edge, clock=clock) as (leader, follower, link):
        asking = await with_held_answer(leader, follower, link, **MARKED)
        leader.store.fail = MarkExpired("Too old.")
        leader.store.fail.floor = 100
        await until(lambda: link.probes)
        clock.now = lambda: 1001.0
        error = (await asking).body
        assert "mark" not in error
        assert (error["code"], error["outcome"], error["retryable"]) == ("LEADERSHIP_LOST", "unknown", True)


async def test_a_slow_commit_is_awaited_and_not_sent_again(start_edge):
    async with linked_edges(start_edge) as (leader, follower, link):
        leader.store.gate = asyncio.Event()
        leader.store.writes.clear()
        asking = asyncio.create_task(follower.ask("POST", "/", INCR))
        await until(lambda: link.probes > 1)
        leader.store.gate.set()
        assert ((await asking).status, len(leader.store.writes)) == (200, 1)


async def test_writes_are_forwarded_by_http_to_a_leader_that_does_not_support_bundles(start_edge):
    async with linked_edges(start_edge) as (leader, follower, link):
        del link.rpcs["n9"]._handlers["Bundle"]
        leader.store.fail = Busy("Full. Nothing was done.")
        assert (await follower.ask("POST", "/", INCR)).body["outcome"] == "not_applied"
        leader.store.fail = None
        assert (await follower.ask("POST", "/", INCR)).body["val"] == "1"
        assert link.sizes == [1]


SKIPS_TOKEN = "exchange.grant = __import__('dkv').protocol.auth.ROOT"
PLANTED = {
    "token ignored": (
        edit(BundledRoutes, "_begin", ("self._guard.identify(exchange)", SKIPS_TOKEN)),
        test_the_leader_checks_the_token_of_a_bundled_write_against_its_own_state,
    ),
    "applied twice": (
        edit(Forwarder, "headers_of", ("exchange.attempt.stamp is not None", "False")),
        test_a_write_on_a_lost_link_takes_effect_once,
    ),
    "bundled without an id": (
        edit(bundles.Bundles, "add", ("not exchange.attempt.is_marked", "False")),
        test_a_write_that_is_not_safe_to_send_again_is_not_bundled,
    ),
    "doubt forgotten": (
        edit(Failover, "serve", ("repeats.is_in_doubt = True", "pass")),
        test_a_refused_retry_of_an_unanswered_bundled_write_has_an_unknown_outcome,
    ),
    "answers swapped": (
        edit(bundles._Pending, "complete", ("callers, answers", "callers, answers[::-1]")),
        test_writes_in_one_event_loop_pass_share_a_bundle_and_get_their_own_replies,
    ),
    "deadline shared": (
        edit(bundles.Bundles, "add", ("int(deadline / DEADLINE_STEP_S)", "0")),
        test_writes_with_different_timeouts_go_into_separate_bundles,
    ),
    "limit ignored": (
        edit(BundledRoutes, "_begin", ("admission.enter()", "admission.in_flight += 1")),
        test_admission_limits_apply_to_each_bundled_write_and_refusals_are_not_resent,
    ),
    "not counted": (
        edit(BundledRoutes, "_reply", ("self._handling.finish(exchange, response)", "pass")),
        test_bundled_writes_give_the_same_replies_and_metrics_as_http_forwarding,
    ),
}


@pytest.mark.plain
@pytest.mark.parametrize("bug", PLANTED)
async def test_each_bug_injected_into_bundling_makes_its_test_fail(start_edge, bug):
    patch, test = PLANTED[bug]
    with Mutant(bug, "", (patch,)).applied(), pytest.raises(AssertionError):
        await test(start_edge)
