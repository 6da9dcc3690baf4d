"""Each mutant of ``promises`` breaks its promise, alone and among the others, and none of the others breaks it.

A scenario has the name of its mutant, and returns whether the promise was kept.
"""

import asyncio
from contextlib import ExitStack

import pytest

from dkv.backup import bootstrap
from dkv.kv import features, locks
from dkv.kv.commands import Batch, Code, Command, Op, encode_batch
from dkv.kv.sharded import entries
from dkv.kv.state_machine import KeyValue
from dkv.kv.structs import Compare, CompareTarget, Relation
from dkv.protocol.backup_format import Part
from dkv.raft.storage.checkpoint import encode_record_head
from tests.dkv.api.conftest import start_edge  # noqa: F401 - a fixture
from tests.dkv.api.root_tokens import ROOT, policy, shop
from tests.dkv.api.watching import Watched, listening
from tests.dkv.conftest import inside  # noqa: F401 - a fixture
from tests.waiting import until
from tests.zoo import effects
from tests.zoo.promises import PROMISES


class Node:
    """The HTTP server, store and state machine of a node in this process."""

    def __init__(self, edge):
        self.edge = edge
        self.ask = edge.ask
        self.set = edge.store.set
        self.inside = edge.store.inside
        self.replica = self.inside.replica

    async def write(self, *commands):
        return await self.inside.store.write(commands, deadline=self.inside.soon())

    async def get(self, target):
        return (await self.ask("GET", target)).body

    async def has(self, key):
        return (await self.ask("GET", f"/v1/kv/{key}")).status == 200

    async def pass_time(self, time_s):
        self.inside.pass_time(time_s)
        await self.write(Command(Op.CLOCK))

    async def cursor(self):
        return (await self.get("/v1/kv"))["token"]

    async def first_change(self, cursor):
        """The key of the first event after the cursor, or "end" if there was none."""
        await self.set("end")
        async with listening(self.edge, f"?from={cursor}") as watch:
            return (await watch.hear(1))[0]


def apply(machine, command):
    return machine.apply(machine.applied_index + 1, encode_batch(Batch(1, [command])))[0]


def group_that_prepared(part):
    machine = KeyValue()
    apply(machine, entries.command_of(entries.Begin()))
    apply(machine, entries.command_of(entries.Prepare(entries.TxnId("n1", 1, 1), [1, 2], part)))
    return machine


async def set_keeps_old_ttl(node):
    await node.ask("PUT", "/v1/kv/a?ttl=100", "1")
    await node.ask("PUT", "/v1/kv/a", "2")
    await node.pass_time(200)
    return await node.has("a")


async def update_drops_ttl(node):
    for _ in range(2):
        await node.ask("POST", "/", {"cmd": "incr", "key": "a", "ttl": 100})
    await node.pass_time(200)
    return not await node.has("a")


async def leaderless_time_counts(node):
    await node.ask("PUT", "/v1/kv/a?ttl=100", "1")
    node.replica.leader = None
    node.inside.pass_time(1)
    await node.inside.turn()
    node.replica.leader = node.replica.me
    await node.pass_time(200)
    return await node.has("a")


async def silent_expiry(node):
    await node.ask("PUT", "/v1/kv/a?ttl=100", "1")
    cursor = await node.cursor()
    await node.pass_time(200)
    return await node.first_change(cursor) == "a"


async def resume_skips_rest_of_entry(node):
    async with listening(node.edge) as watch:
        await node.set("a", "b")
        await watch.hear(2)
    return await node.first_change(watch.events[0].token) == "b"


async def checkpoint_drops_delete_events(node):
    await node.set("a")
    cursor = await node.cursor()
    await node.ask("DELETE", "/v1/kv/a")
    node.replica.machine = KeyValue.load(node.replica.machine.freeze())
    return await node.first_change(cursor) == "a"


async def wait_misses_brief_state(node):
    wait = asyncio.create_task(node.get("/v1/wait/a"))
    await until(lambda: node.edge.store.feed._on_home_news)
    rounds = node.replica.rounds
    await node.write(Command(Op.SET, "a", "brief"), Command(Op.DELETE, "a"))
    await until(lambda: node.replica.rounds > rounds)
    await node.set("a", value="lasting")
    return (await wait)["val"] == "brief"


async def min_index_ignored(node):
    answer = await node.ask("GET", "/v1/kv/a?level=none", X_DKV_Min_Index="1000", X_DKV_Timeout="0.02")
    return answer.status == 504


async def leaderless_node_counts_as_fresh(node):
    node.replica.follow(None)
    node.replica.freshness.state_age_s = 60
    return (await node.ask("GET", "/v1/kv/a?level=none&freshness=1s")).status == 504


async def snapshot_scan_loses_deleted_keys(node):
    await node.set("a", "b")
    first = await node.get("/v1/kv?limit=1&snapshot")
    await node.ask("DELETE", "/v1/kv/b")
    second = await node.get(f"/v1/kv?token={first['next']}")
    return len(second["items"]) == 1


async def scan_token_of_latest_page(node):
    await node.set("a", "b")
    first = await node.get("/v1/kv?limit=1")
    await node.set("a")
    second = await node.get(f"/v1/kv?token={first['next']}")
    return await node.first_change(second["token"]) == "a"


async def refusal_not_remembered(node):
    await node.set("a")
    first = await node.ask("PUT", "/v1/kv/a?cas=0", "1", Idempotency_Key="once")
    await node.ask("DELETE", "/v1/kv/a")
    second = await node.ask("PUT", "/v1/kv/a?cas=0", "1", Idempotency_Key="once")
    return first.status == second.status


async def created_compares_last_write(node):
    (made,) = await node.write(Command(Op.SET, "a", "1"))
    await node.set("a")
    txn = {"compare": [{"key": "a", "created": made.revision}], "then": [{"cmd": "get", "key": "a"}]}
    return (await node.ask("POST", "/v1/txn", txn)).status == 200


async def newest_waiter_first(node):
    for client in "abc":
        await node.write(locks.lock("l", client, 100_000, label=client, wait_ms=900_000))
    await node.ask("DELETE", "/v1/locks/l?id=a")
    return (await node.get("/v1/locks/l"))["holder"]["label"] == "b"


async def expired_lock_keeps_its_token(node):
    first = await node.ask("PUT", "/v1/locks/l?id=a&ttl=100")
    await node.write(locks.lock("l", "b", 100_000, wait_ms=900_000))
    await node.pass_time(200)
    second = await node.ask("PUT", "/v1/locks/l?id=b&ttl=100")
    return second.body["token"] > first.body["token"]


async def revoked_token_stays_cached(node):
    token = await shop(node.edge)
    await node.ask("GET", "/v1/kv/r/a", **token)
    await node.ask("DELETE", "/v1/tokens/shop", **ROOT)
    await node.set("r/a")
    return (await node.ask("GET", "/v1/kv/r/a", **token)).status == 401


async def else_branch_needs_no_rights(node):
    txn = {"compare": [{"key": "r/a", "exists": True}], "then": [], "else": [{"cmd": "set", "key": "a", "val": "1"}]}
    await node.ask("POST", "/v1/txn", txn, **await shop(node.edge))
    return not await node.has("a")


async def prepare_locks_only_writes(node):
    is_missing = Compare("a", CompareTarget.REVISION, Relation.EQUAL, 0)
    machine = group_that_prepared(entries.Part(compares=[(0, is_missing)]))
    return apply(machine, Command(Op.SET, "a", "1")).code is not Code.OK


async def get_passes_prepared_write(node):
    machine = group_that_prepared(entries.Part(then=[(0, Command(Op.SET, "a", "1"))]))
    return not machine.shard.shows(["a"])


async def restore_frees_locks(node):
    await node.ask("PUT", "/v1/locks/l?id=a&ttl=100")
    machine = node.replica.machine
    records = [encode_record_head(block) + block for block in machine.freeze()]
    seed = bootstrap.Seed(10**9, (Part(1, machine.applied_index, len(records), 0, machine.digest()),))
    restored = bootstrap.load(bootstrap.blocks(seed, records))
    return apply(restored, locks.lock("l", "b", 1000)).code is Code.LOCKED


@pytest.mark.plain
@pytest.mark.asyncio
@pytest.mark.parametrize("start_edge", [True], ids=["lane"], indirect=True)
@pytest.mark.parametrize("company", ["none", "alone", "others", "all"])
@pytest.mark.parametrize("name", PROMISES)
async def test_each_mutant_breaks_exactly_one_guarantee(
    name,
    company,
    inside,  # noqa: F811
    start_edge,  # noqa: F811
    tmp_path,
    monkeypatch,
):
    others = [other for other in PROMISES if other != name]
    carried = {"none": [], "alone": [name], "others": others, "all": [*others, name]}[company]
    path = tmp_path / effects.EFFECTS
    path.touch()
    monkeypatch.setattr(effects, "recorder", effects.Recorder(path))
    with ExitStack() as stack:
        for each in carried:
            stack.enter_context(PROMISES[each].applied())
        async with start_edge(Watched(inside), policy=policy(allows_anonymous=True)) as edge:
            node = Node(edge)
            await node.write(Command(Op.SET, features.KEY, str(features.LATEST)))
            is_kept = await globals()[name.replace("-", "_")](node)
    assert is_kept == (name not in carried)
    assert is_kept == (name not in effects.read(path))
