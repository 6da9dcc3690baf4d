"""A node that forwards a write sees it through a change of leader, once, or says that its outcome is unknown."""

import asyncio

import pytest

from dkv.errors import Busy, LeaderHint, LeadershipLost, NoLeader, NotLeader
from dkv.kv.commands import Command, Op
from tests.dkv.api.followers import marking, pair, standing_clock
from tests.dkv.api.raw_requests import command

pytestmark = pytest.mark.asyncio

INCR = {"cmd": "incr", "key": "n"}


def lose_first_answer(store, then=lambda: None, *, hangs=False):
    write = store.write

    async def applied_but_lost(commands, *, deadline):
        store.write = write
        await write(commands, deadline=deadline)
        then()
        await asyncio.sleep(600 if hangs else 0)
        raise LeadershipLost("Deposed.")

    store.write = applied_but_lost


@pytest.mark.parametrize(
    ("target", "body", "headers", "wanted"),
    [
        ("/", INCR, {}, "1"),
        ("/", INCR, {"Idempotency_Key": "own"}, "1"),
        ("/", INCR, {"Expect": "100-continue"}, "1"),
        ("/", [INCR] * 9 + [command("get", "n")], {}, "9"),
        ("/?atomic=false", [INCR, {**INCR, "id": "own"}], {}, "2"),
        ("/v1/txn", {"compare": [{"key": "n", "exists": False}], "then": [command("set", "n", "t")]}, {}, "t"),
    ],
)
async def test_a_write_whose_answer_was_lost_takes_effect_once(start_edge, target, body, headers, wanted):
    async with pair(start_edge) as (leader, follower):
        lose_first_answer(leader)
        answer = await follower.ask("POST", f"{target}{'&' if '?' in target else '?'}forward=1", body, **headers)
        assert (answer.status, leader.machine.get("n").value) == (200, wanted)
        assert leader.writes[-1] == leader.writes[-2]


@pytest.mark.parametrize(("level", "headers"), [(6, {}), (7, {"X_DKV_Mark": "100", "Idempotency_Key": "own"})])
async def test_a_follower_does_not_retry_a_write_if_the_cluster_is_outdated_or_the_client_does_the_retries(
    start_edge, level, headers
):
    async with pair(start_edge, level) as (leader, follower):
        lose_first_answer(leader)
        answer = await follower.ask("PUT", "/v1/kv/k?forward=1", "v", **headers)
        assert (answer.body["code"], answer.body["outcome"]) == ("LEADERSHIP_LOST", "unknown")


@pytest.mark.slow
async def test_a_follower_that_becomes_leader_stops_waiting_for_the_unresponsive_old_leader(start_edge):
    def elect():
        own = follower.store
        own.machine, own.index, own.fail, own.leader = leader.machine, leader.index, None, LeaderHint("n1", "")

    async with pair(start_edge) as (leader, follower):
        lose_first_answer(leader, elect, hangs=True)
        answer = await follower.ask("POST", "/?forward=1", INCR, X_DKV_Timeout="60")
        assert (answer.body["val"], leader.machine.get("n").value) == ("1", "1")


@pytest.mark.parametrize(
    ("target", "body", "later", "code", "outcome"),
    [
        ("/", INCR, Busy("Full. Nothing was done."), "BUSY", "unknown"),
        ("/", command("set", "k", "w", cas=1), None, "CAS_MISMATCH", "not_applied"),
        ("/", [command("get", "k"), command("delete", "k")], None, "ANSWER_LOST", "unknown"),
        ("/v1/txn", {"then": [command("get", "k"), command("delete", "k")]}, None, "ANSWER_LOST", "unknown"),
    ],
)
async def test_a_refused_retry_has_an_unknown_outcome_unless_the_refusal_is_the_first_attempts_result(
    start_edge, target, body, later, code, outcome
):
    async with pair(start_edge) as (leader, follower):
        await leader.write([Command(Op.SET, "k", "v")], deadline=0)
        lose_first_answer(leader, lambda: setattr(leader, "fail", later))
        error = (await follower.ask("POST", f"{target}?forward=1", body)).body
        assert (error["code"], error["outcome"]) == (code, outcome)
        assert ("Nothing was" in error["error"]) == (outcome == "not_applied")


@pytest.mark.parametrize("later", [NoLeader("None."), NotLeader("Other.", leader=LeaderHint("n3", "127.0.0.1:9"))])
async def test_a_forwarding_node_without_a_majority_stops_retrying_and_does_not_redirect(start_edge, later):
    def lose_majority():
        leader.fail, follower.store.has_majority = later, False
        clock.now = lambda: 1000.0 + (len(leader.deadlines) > attempts + 1)

    clock = standing_clock()
    async with pair(start_edge, clock=clock) as (leader, follower):
        attempts = len(leader.deadlines)
        lose_first_answer(leader, lose_majority)
        answer = await follower.ask("POST", "/?forward=1", INCR)
        assert (answer.status, answer.body["outcome"], len(leader.deadlines)) == (503, "unknown", attempts + 2)


@pytest.mark.parametrize(("is_in_doubt", "status"), [(False, 200), (True, 410)])
async def test_a_write_too_old_to_deduplicate_is_resent_only_if_it_was_certainly_not_applied(
    start_edge, is_in_doubt, status
):
    async def lost_unapplied(commands, *, deadline):
        del leader.write
        raise LeadershipLost("Deposed.")

    async with pair(start_edge) as (leader, follower):
        leader.machine.ids.inherit_transient_floor(10_000)
        if is_in_doubt:
            leader.write = lost_unapplied
        assert (await follower.ask("POST", "/?forward=1", INCR)).status == status


async def test_the_reported_wait_for_a_lock_includes_the_time_spent_at_the_previous_leader(start_edge):
    clock = standing_clock()
    async with pair(start_edge, clock=clock) as (leader, follower):
        lose_first_answer(leader, lambda: setattr(clock, "now", lambda: 1020.0))
        answer = await follower.ask("PUT", "/v1/locks/l?id=me&ttl=10&wait=30&forward=1")
        assert (answer.status, answer.body["waited"] >= 20) == (200, True)


@pytest.mark.parametrize(("level", "stamp", "status"), [(7, "mine", 400), (6, f"{'0' * 24} 100 0", 503)])
async def test_a_write_is_refused_if_the_x_dkv_stamp_header_is_malformed_or_unsupported(
    start_edge, level, stamp, status
):
    async with start_edge(await marking(level)) as edge:
        answer = await edge.ask("PUT", "/v1/kv/k", "v", X_DKV_Stamp=stamp)
        assert (answer.status, edge.store.machine.get("k")) == (status, None)
