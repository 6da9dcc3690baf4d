"""What a leader does about kept keys: outdated notes, the quota for versions, and the time in an idle log."""

import asyncio
from contextlib import nullcontext
from types import SimpleNamespace as Double

import pytest

from dkv.errors import Busy, NoSpace, Outcome
from dkv.kv import counters, features
from dkv.kv.commands import Batch, Command, Op, encode_batch
from dkv.kv.sharded import entries
from dkv.kv.sharded.entries import Part, Prepare, TxnId
from dkv.kv.state_machine import KeyValue
from dkv.kv.structs import Transaction
from dkv.kv.transactions import command_of
from dkv.kv.versions import names, rules
from dkv.kv.versions.notes import Retentions
from dkv.kv.versions.rules import Rule, Rules
from dkv.raft.contracts import Entry
from dkv.raft.messages import REGULAR
from dkv.sharding.history_rules import HistoryRules
from dkv.store.quota import Limit
from dkv.store.versions_quota import VersionsQuota, sets_kept_key

RULES = Rules({"c/": Rule(86_400_000, 1)})
TURN_ON = Command(Op.SET, rules.KEY, rules.encode(RULES))
SET, DELETE, OTHER = Command(Op.SET, "c/a", "v"), Command(Op.DELETE, "c/a"), Command(Op.SET, "other", "v")


async def write(inside, *commands: Command):
    return await inside.store.write(inside.store.retentions().noted(commands, "ann", 1), deadline=inside.soon(60))


async def turn_on(inside) -> None:
    await write(inside, Command(Op.SET, features.KEY, str(features.KEPT_HISTORY)))
    await write(inside, TURN_ON)


def prepare(*commands: Command) -> Command:
    return entries.command_of(Prepare(TxnId("n1", 1, 1), [1, 2], Part(then=list(enumerate(commands))), False, []))


@pytest.mark.asyncio
async def test_equal_sets_are_recorded_until_the_cluster_is_at_level_9(inside):
    await turn_on(inside)
    counts = []
    for command in (SET, SET, Command(Op.SET, features.KEY, str(features.SPARSE_HISTORY)), SET):
        await write(inside, command)
        counts.append(inside.replica.machine.versions_count)
    assert counts == [1, 2, 2, 2]


@pytest.mark.parametrize("command", [SET, DELETE, prepare(OTHER, DELETE)])
@pytest.mark.asyncio
async def test_a_leader_refuses_a_write_that_was_noted_before_the_rule(inside, command):
    await turn_on(inside)
    with pytest.raises(Busy, match="turned on while the write was under way"):
        await inside.store.write([command], deadline=inside.soon())
    await inside.store.write([OTHER], deadline=inside.soon())


@pytest.mark.asyncio
async def test_a_new_leader_records_by_a_rule_that_it_has_not_applied_yet(inside):
    replica = inside.replica
    replica.unapplied = [Entry(bytes([REGULAR]) + encode_batch(Batch(0, [TURN_ON])), replica.applied_index + 1, 3)]
    replica.term += 1
    await inside.turn()
    assert inside.store.retentions().prefixes == ["c/"]
    replica.unapplied = []
    await write(inside, OTHER)  # This takes the place of the rule's entry, which therefore was never committed.
    assert inside.store.retentions().prefixes == []


@pytest.mark.asyncio
async def test_a_write_that_waits_for_an_election_is_refused_if_a_rule_arrives_meanwhile(inside):
    replica = inside.replica
    leading = replica.role
    replica.follow(None)
    waiting = asyncio.ensure_future(write(inside, SET))
    await inside.turn()
    replica.machine.apply(replica.applied_index + 1, encode_batch(Batch(0, [TURN_ON])))
    replica.last_index += 1
    await inside.turn()
    replica.role, replica.leader = leading, replica.me
    await inside.turn()
    with pytest.raises(Busy):
        await waiting


@pytest.mark.parametrize(
    ("command", "is_refused"),
    [
        (SET, True),
        (Command(Op.INCR, "c/a", counters.encode(1, None, None)), True),
        (command_of(Transaction([], [DELETE], [SET])), True),
        (command_of(Transaction([], [DELETE, OTHER])), False),
        (OTHER, False),
        (DELETE, False),
        (Command(Op.RENEW, "c/a", ttl_ms=9000), False),
        (Command(Op.DELETE_PREFIX, "c/"), False),
    ],
)
@pytest.mark.asyncio
async def test_a_full_history_refuses_only_sets_and_increments_of_kept_keys(inside, command, is_refused):
    await turn_on(inside)
    await write(inside, SET)
    inside.store.quota.versions.follow(1001, 3000)
    (noted,) = Retentions([RULES]).noted([command], "ann", 1)
    if command.op is not Op.TXN:
        assert sets_kept_key(prepare(noted), KeyValue()) == is_refused
    if is_refused:
        with pytest.raises(NoSpace, match="history purge"):
            await write(inside, command)
    else:
        await write(inside, command)


@pytest.mark.asyncio
async def test_a_retry_gets_its_result_from_a_full_history_and_a_new_id_is_refused(inside):
    await turn_on(inside)
    first = await write(inside, Command(Op.SET, "c/a", "v", id="once"))
    inside.store.quota.versions.follow(1001, 3000)
    assert await write(inside, Command(Op.SET, "c/a", "v", id="once")) == first
    with pytest.raises(NoSpace):
        await write(inside, Command(Op.SET, "c/a", "v", id="another"))


@pytest.mark.asyncio
async def test_a_full_store_accepts_renewals_deletes_purges_and_the_end_of_a_rule(inside):
    await turn_on(inside)
    await write(inside, SET, Command(Op.SET, "c/b", "v"))
    inside.store.quota.follow(1000, Limit(1000, "n1"))
    inside.store.quota.versions.follow(1000, 1000)
    for command in (Command(Op.RENEW, "c/a", ttl_ms=9000), DELETE, Command(Op.DELETE_PREFIX, "c/")):
        await write(inside, command)
    assert inside.replica.machine.versions_count == 5
    with pytest.raises(NoSpace, match="Deleting a kept key frees nothing"):
        await write(inside, OTHER)
    await write(inside, Command(Op.DELETE_PREFIX, names.under("c/")))
    await write(inside, Command(Op.SET, rules.KEY, rules.encode(Rules())))
    assert (inside.replica.machine.versions_count, inside.store.retentions().prefixes) == (0, [])


@pytest.mark.parametrize(("used_bytes", "refusal"), [(900, None), (1001, Busy)])
@pytest.mark.asyncio
async def test_purged_versions_that_are_still_stored_refuse_no_write_for_good(inside, used_bytes, refusal):
    await turn_on(inside)
    quota = inside.store.quota
    quota.versions.follow(used_bytes, 3000, purged_bytes=5000)
    quota.follow(used_bytes + 5000, Limit(3000, "n1"))
    with pytest.raises(refusal) if refusal else nullcontext():
        await write(inside, SET)
    await write(inside, OTHER)


def test_versions_are_reported_before_their_limit_and_accepted_again_somewhat_below_it():
    quota = VersionsQuota()
    states = []
    for used_bytes, free_bytes in ((0, 0), (700, 3000), (701, 3000), (1001, 3000), (951, 3000), (950, 3000), (9, -5)):
        quota.follow(used_bytes, free_bytes)
        states.append("full" if quota.is_full else "nearly" if quota.is_nearly_full else "")
    assert states == ["", "", "nearly", "full", "full", "nearly", "full"]


@pytest.mark.parametrize(("free_bytes", "limit_bytes"), [(3000, 1000), (0, 0), (-3000, 0)])
def test_the_limit_for_versions_is_never_negative_so_a_store_without_versions_is_not_full_of_them(
    free_bytes, limit_bytes
):
    quota = VersionsQuota()
    quota.follow(0, free_bytes)
    assert (quota.limit_bytes, quota.is_full, quota.is_nearly_full) == (limit_bytes, False, False)


@pytest.mark.parametrize(("ttl_ms", "entries_per_minute"), [(0, 1), (86_400_000, 30)])
@pytest.mark.asyncio
async def test_an_idle_leader_writes_the_time_once_a_minute_if_only_versions_expire(inside, ttl_ms, entries_per_minute):
    await turn_on(inside)
    await write(inside, Command(Op.SET, "c/a", "v", ttl_ms=ttl_ms))
    before = inside.replica.last_index
    for _ in range(30):
        inside.pass_time(2.01)
        await inside.turn()
        await inside.turn()
    assert entries_per_minute <= inside.replica.last_index - before < 2 * entries_per_minute


def history_rules(inside, confirm) -> HistoryRules:
    """Those of a cluster of one node. ``confirm`` is called before each reading of the rules."""

    async def nobody(*arguments):
        return []

    async def raise_level(*arguments):
        return False

    routing = Double(home=Double(store=inside.store), table=Double(groups={}), clock=inside.clock, confirm=confirm)
    routing.directory = Double(members=list)
    sharding = Double(routing=routing, revocation=Double(not_caught_up=nobody), wall_ms=lambda: inside.wall_ms)
    return HistoryRules(sharding, raise_level)


@pytest.mark.parametrize("theirs", [Rules(), Rules({"d/": Rule(7_200_000, None)})], ids=["stopped", "changed"])
@pytest.mark.asyncio
async def test_a_new_history_rule_does_not_overwrite_what_another_admin_has_made_of_it_meanwhile(inside, theirs):
    async def confirm(deadline):
        if "d/" in rules.rules_in(inside.store.system()).by_prefix:
            await write(inside, Command(Op.SET, rules.KEY, rules.encode(theirs)))

    await turn_on(inside)
    with pytest.raises(Busy, match=r"Another admin is changing the rules of the history\. Changes may be") as caught:
        await history_rules(inside, confirm).keep("d/", 3_600_000, inside.soon(600))
    assert (caught.value.outcome, caught.value.retry_after_s) == (Outcome.UNKNOWN, 1.0)
    assert rules.rules_in(inside.store.system()) == theirs
