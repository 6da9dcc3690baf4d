"""Each mutant of ``watches_and_locks`` breaks its promise, alone and among the others, and no other breaks it.

A scenario has the name of its mutant, and returns whether the promise was kept.
"""

import asyncio
import inspect
import random
from contextlib import ExitStack, asynccontextmanager, closing, suppress
from unittest import mock

import pytest

from dkv.client import AsyncClient, Client, Compacted, LockLost, Retry, UnknownOutcome
from dkv.client.locking import locks as client_locks
from dkv.client.locking.ephemeral import Registration
from dkv.client.locking.lock_objects import Lock
from dkv.client.locking.locks import GrantReply, Tenure, Terms, drive
from dkv.client.watches import failover
from dkv.errors import ShuttingDown
from dkv.kv import locks
from dkv.kv.history import Place
from dkv.watch.contact import CUT_OFF_BEATS
from tests.dkv.api.watching import Watched
from tests.dkv.client import ephemeral_key, lock_cluster, mirrored_store, operations
from tests.dkv.client.conftest import Answer, ScriptedNode
from tests.dkv.client.streaming import PATIENCE_S, ManualNodes, driver, event
from tests.dkv.conftest import Inside
from tests.dkv.membership_stage import N2
from tests.dkv.watch import watched_node
from tests.dkv.watch.fake_connection import Connection
from tests.zoo import effects
from tests.zoo.mutants import SCORED, SETS
from tests.zoo.watches_and_locks import WATCHES_AND_LOCKS

TERMS = Terms.of("l", lock_cluster.TTL_S, None, "me")


class ShortHistory(ScriptedNode):
    """A node that keeps only the changes after the token t5."""

    def answer(self, request):
        if request.path.endswith("from=t5"):
            events = event("t6", "a") + event("t7", "b") + event("t8", "c")
            return Answer(body=events, headers={"Content-Type": "text/event-stream"})
        return Answer(410, {"error": "Gone.", "code": "COMPACTED", "retryable": False, "oldest": "t5"})


@asynccontextmanager
async def async_watch(token):
    node = ShortHistory()
    try:
        async with AsyncClient(node.address, PATIENCE_S) as client, client.watch("", token=token) as watch:
            yield watch
    finally:
        node.stop()


def holder_after(*steps):
    """Apply lock commands, each at its time in milliseconds, and return the id of the lock's holder."""
    state = locks.Locks()
    for index, (clock_ms, command) in enumerate(steps, 1):
        state.execute(command, index, clock_ms)
    lock = state.get("l", clock_ms)
    return lock and lock.holder.id


def standby_outlives_event():
    with (
        mock.patch.multiple(failover, PAUSE_S_MIN=0.0, TIMEOUT_S_MIN=PATIENCE_S, TIMEOUT_S_MAX=PATIENCE_S),
        closing(ManualNodes(2)) as nodes,
        driver(Client, nodes.addresses) as client,
    ):
        opening = client.watch("")
        first = nodes.next().stream()
        first.send(b"id: t0\n\n: no leader\n\n")
        watch = opening.result(PATIENCE_S)
        reading = client.read(watch)
        standby = nodes.next()
        first.send(event("t1", "a"))
        assert reading.result(PATIENCE_S).key == "a"
        is_standby_kept = watch._readings.get().standby is not None
        reading = client.read(watch)
        if is_standby_kept:
            standby.stream().send(event("t1", "a") + event("t2", "b"))
        else:
            standby = nodes.next()
            assert standby.path.endswith("from=t1")
            standby.stream().send(event("t2", "b"))
        return reading.result(PATIENCE_S).key == "b"


def expired_lock_exits_silently():
    cluster = lock_cluster.Cluster()
    with mock.patch.object(client_locks, "now", side_effect=lambda: cluster.now):
        try:
            with Lock(TERMS, cluster.run, None, lambda: cluster):
                cluster.expire()
        except LockLost:
            return True
    return False


async def async_watch_hides_compaction():
    try:
        async with async_watch("t0") as watch:
            await anext(watch)
    except Compacted:
        return True
    return False


async def cancelled_read_drops_event():
    async with async_watch("t5") as watch:
        events = [await anext(watch)]
        with suppress(TimeoutError):
            async with asyncio.timeout(0):
                events.append(await anext(watch))
        events.append(await anext(watch))
    return events[1].key == "b"


def renewal_counts_from_answer():
    cluster = lock_cluster.Cluster()
    tenure = Tenure(TERMS, lambda: cluster.now)
    drive(tenure.taking(), cluster.run)

    def answer_late(call, timeout_s):
        cluster.now += 4
        return GrantReply(tenure.token, TERMS.ttl_s, 0.0)

    cluster.now = renewed_at = 3
    drive(tenure.renewing(), answer_late)
    cluster.now = renewed_at + TERMS.ttl_s
    return not tenure.is_held


def reload_keeps_deleted_keys():
    world = mirrored_store.World(a="1", b="1")
    world.run(4)
    world.write(("delete", "a", None))
    world.errors = [Compacted("")]
    world.run(8)
    return world.mirror.snapshot == {"b": "1"}


def ephemeral_key_stays_gone():
    key = ephemeral_key.Key(random.Random(1))
    registration = Registration("k", "v", 10.0)
    drive(registration.registering(5.0), key.run)
    key.owner = None
    drive(registration.renewing(), key.run)
    return key.owner == "me"


def refused_retry_ends_doubt():
    write = operations.operation(operations.SAFE, retry=Retry(max_attempts=2))
    steps = operations.play(write, operations.LOST, operations.refusal("NO_LEADER"))
    return isinstance(steps[-1].error, UnknownOutcome)


def last_id_skips_unsent_changes():
    world = watched_node.World(seed=1)
    connection = Connection("", Place(world.index))
    world.begin(connection)
    world.write()
    world.publish()
    world.watchers.send_away(ShuttingDown("Stopping."))
    world.watchers.step()
    assert connection.has_ended
    resumed, _ = world.node.history.read(watched_node.place_of(connection.last), "", world.index, 1000)
    return len(connection.events) + len(resumed) == len(world.all)


async def known_leader_counts_as_contact():
    inside = Inside()
    feed = Watched(inside).feed
    inside.replica.follow(N2.identity)
    inside.replica.hold = True  # No read is confirmed.
    errors = [feed.beat(inside.clock.now()) for _ in range(CUT_OFF_BEATS)]
    await inside.host.stop()
    return errors[-1] is not None


def late_release_frees_successor():
    steps = (0, locks.lock("l", "a", 1000)), (2000, locks.lock("l", "b", 1000)), (2001, locks.unlock("l", "a"))
    return holder_after(*steps) == "b"


def retry_loses_place_in_queue():
    requests = [(0, locks.lock("l", client, 1000, wait_ms=1000)) for client in "abcb"]
    return holder_after(*requests, (1, locks.unlock("l", "a"))) == "b"


@pytest.mark.plain
@pytest.mark.parametrize("company", ["none", "alone", "others", "all"])
@pytest.mark.parametrize("name", WATCHES_AND_LOCKS)
def test_each_mutant_breaks_exactly_one_guarantee(name, company, tmp_path, monkeypatch):
    others = [other for other in WATCHES_AND_LOCKS if other != name]
    carried = {"none": [], "alone": [name], "others": others, "all": [*others, name]}[company]
    path = tmp_path / effects.EFFECTS
    path.touch()
    monkeypatch.setattr(effects, "recorder", effects.Recorder(path))
    scenario = globals()[name.replace("-", "_")]
    with ExitStack() as stack:
        for each in carried:
            stack.enter_context(WATCHES_AND_LOCKS[each].applied())
        is_kept = asyncio.run(scenario()) if inspect.iscoroutinefunction(scenario) else scenario()
    assert is_kept == (name not in carried)
    assert set(effects.read(path)) == (set() if is_kept else {name})


def test_the_set_is_scored_and_shares_no_name_with_another():
    assert SETS["watches-and-locks"] is WATCHES_AND_LOCKS
    assert len(SCORED) == sum(len(mutants) for mutants in SETS.values())
