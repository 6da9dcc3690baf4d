"""Scans through the store: how new a page is, and how long a state is held."""

import asyncio
from typing import Any

import pytest
import pytest_asyncio

from dkv.errors import BadRequest, Busy, Compacted, DkvError, NotLeader, Timeout, UpgradePending
from dkv.kv import features, pages, read_views, state_machine
from dkv.kv.commands import Batch, Command, Op, encode_batch
from dkv.kv.deletions import EXPIRED_KEYS_MAX
from dkv.kv.state_machine import KeyValue
from dkv.protocol.levels import Level
from dkv.store import long_counts
from dkv.store import scans as module
from dkv.store.contract import InspectReply, Scan, ScanReply
from dkv.store.cursors import decode_cursor
from dkv.store.scans import Scans
from tests.dkv.membership_stage import member

pytestmark = pytest.mark.asyncio


async def fill(inside: Any, *keys: str) -> None:
    await inside.store.write([Command(Op.SET, key, "v") for key in keys], deadline=inside.soon())


async def scan(inside: Any, token: str | None = None, *, held: bool = False, **more: Any) -> ScanReply:
    asked = Scan(None, "", 2, False, held, token, more.pop("level", Level.LINEARIZABLE), **more)
    reply: ScanReply = await inside.scans.scan(asked, deadline=inside.soon(0.5))
    return reply


def keys(reply: ScanReply) -> list[str]:
    return [key for key, _ in reply.page.rows]


@pytest.mark.parametrize("level", Level)
async def test_a_scan_returns_a_page_at_every_consistency_level(inside: Any, level: Level) -> None:
    await fill(inside, "a", "b", "c")
    reply = await scan(inside, level=level)
    assert (keys(reply), reply.level) == (["a", "b"], level)
    assert inside.replica.rounds == (level is Level.LINEARIZABLE)
    assert decode_cursor(reply.token, "c1").positions[0].index >= 2


@pytest.mark.parametrize("level", [Level.WEAK, Level.STRONG])
async def test_a_follower_refuses_a_scan_at_a_level_that_needs_the_leader(inside: Any, level: Level) -> None:
    inside.replica.follow(member(2).identity)
    with pytest.raises(NotLeader, match="n2"):
        await scan(inside, level=level)


async def test_a_later_scan_page_is_never_served_from_a_state_older_than_the_first_page(inside: Any) -> None:
    """A token may come to a node that is behind the one that gave it."""
    await fill(inside, "a", "b", "c")
    await fill(inside, "d")
    first = await scan(inside)
    inside.replica.last_index -= 1
    with pytest.raises(Timeout) as caught:
        await scan(inside, first.next, level=Level.NONE)
    assert caught.value.outcome == "not_applied"
    inside.replica.last_index += 1
    assert keys(await scan(inside, first.next, level=Level.NONE)) == ["c", "d"]


async def test_a_snapshot_scan_reads_one_state_and_releases_it_after_the_last_page(inside: Any) -> None:
    await fill(inside, "a", "b", "c", "d", "e")
    first = await scan(inside, held=True)
    await fill(inside, "c1")
    second = await scan(inside, first.next)
    await inside.store.write([Command(Op.DELETE, "e")], deadline=inside.soon())
    third = await scan(inside, second.next)
    assert [*keys(first), *keys(second), *keys(third)] == ["a", "b", "c", "d", "e"]
    assert keys(await scan(inside, second.next)) == keys(third), "its reply may have been lost"
    assert first.index == second.index == third.index
    inside.pass_time(module.LINGERING_S)
    await inside.turn()
    assert len(inside.scans._held) == 0
    assert inside.replica.machine._rows.views == []
    for _ in range(5):
        await inside.turn()
    assert inside.scans._held._released == []


async def test_a_snapshot_scan_that_fits_on_one_page_holds_no_snapshot(inside: Any) -> None:
    await fill(inside, "a", "b")
    assert (await scan(inside, held=True)).next is None
    assert len(inside.scans._held) == 0


async def lost(inside: Any, token: str | None) -> DkvError:
    with pytest.raises(Compacted, match="begin the scan again") as caught:
        await scan(inside, token)
    return caught.value


async def test_an_idle_scan_snapshot_is_released_after_the_idle_timeout(inside: Any) -> None:
    await fill(inside, "a", "b", "c", "d", "e")
    first, other = await scan(inside, held=True), await scan(inside, held=True)
    inside.pass_time(module.IDLE_S_MAX - 1)
    second = await scan(inside, first.next)
    inside.pass_time(2)
    await inside.turn()
    await lost(inside, other.next)
    assert keys(await scan(inside, second.next)) == ["e"]


async def test_a_scan_snapshot_that_exceeds_its_memory_limit_is_released(
    inside: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(read_views, "HELD_BYTES_MAX", 500)
    await fill(inside, "a", "b", "c")
    first = await scan(inside, held=True)
    await fill(inside, *(f"x{number}" for number in range(9)))
    await lost(inside, first.next)
    await inside.turn()
    assert len(inside.scans._held) == 0


async def test_installing_a_raft_snapshot_invalidates_open_snapshot_scans(inside: Any) -> None:
    await fill(inside, "a", "b", "c")
    first = await scan(inside, held=True)
    inside.replica.machine = KeyValue.load(inside.replica.machine.freeze())
    await lost(inside, first.next)


async def test_a_snapshot_scan_beyond_the_maximum_number_is_refused_as_busy(inside: Any) -> None:
    await fill(inside, "a", "b", "c")
    readers = [await scan(inside, held=True) for _ in range(module.HOLDS_MAX)]
    with pytest.raises(Busy, match="without snapshot"):
        await scan(inside, held=True)
    await scan(inside, readers[0].next)  # the last page
    assert keys(await scan(inside, held=True)) == ["a", "b"]


async def test_continuing_a_snapshot_scan_at_the_wrong_node_fails_and_names_the_right_node(inside: Any) -> None:
    await fill(inside, "a", "b", "c")
    first = await scan(inside, held=True)
    other = Scans(inside.store, inside.clock, cluster="c1", group=1, node="n2", first_number=1)
    with pytest.raises(Compacted, match="kept by the node n1, and this is n2"):
        await other.scan(Scan(None, "", 2, False, False, first.next, Level.NONE), deadline=inside.soon())
    stranger = Scans(inside.store, inside.clock, cluster="c2", group=1, node="n1", first_number=1)
    with pytest.raises(BadRequest, match="from another cluster"):
        await stranger.scan(Scan(None, "", 2, False, False, first.next, Level.NONE), deadline=inside.soon())


async def test_delete_prefix_is_refused_until_all_members_support_it(inside: Any) -> None:
    with pytest.raises(UpgradePending, match=r"needs dkv 0\.3 at every member"):
        await inside.store.write([Command(Op.DELETE_PREFIX, "a")], deadline=inside.soon())


async def test_the_rows_of_a_deleted_prefix_are_freed_without_further_client_writes(
    inside: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(KeyValue, "cleared_rows_max", 3)
    await inside.store.write([Command(Op.SET, features.KEY, "2")], deadline=inside.soon())
    await fill(inside, *(f"a/{number}" for number in range(10)), "b")
    (result,) = await inside.store.write([Command(Op.DELETE_PREFIX, "a/")], deadline=inside.soon())
    machine = inside.replica.machine
    assert (result.value, machine.count) == (10, 1)
    for _ in range(1000):
        if machine.next_expiry_ms() is None:
            break
        await asyncio.sleep(0.001)
    assert machine.next_expiry_ms() is None
    assert machine.size_bytes < 100


JOBS = 2 * pages.PAGE_NAMES_MAX + 1


@pytest_asyncio.fixture
async def expiring(inside: Any, monkeypatch: pytest.MonkeyPatch) -> Any:
    """Three pages of keys in jobs/, beside so many expired keys that a count must examine each key."""
    monkeypatch.setattr(state_machine, "SWEEP_ROWS_MAX", 0)
    commands = [Command(Op.SET, f"jobs/m{number}", "") for number in range(JOBS - 1)]
    commands += [Command(Op.SET, f"cache/{number}", "", ttl_ms=1) for number in range(EXPIRED_KEYS_MAX + 1)]
    for first in range(0, len(commands), 1000):
        await inside.store.write(commands[first : first + 1000], deadline=inside.soon())
    inside.pass_time(0.2)
    await fill(inside, "jobs/a")
    assert inside.replica.machine.count_from("jobs/", "")[1] is not None
    yield inside
    assert inside.replica.machine._rows.views == []


async def begin_count(inside: Any, level: Level = Level.NONE) -> asyncio.Task[Any]:
    """Returns between the count's first two pages."""
    views = len(inside.replica.machine._rows.views)
    task = asyncio.create_task(inside.store.count(count_of_jobs(level), deadline=inside.soon(60)))
    while len(inside.replica.machine._rows.views) == views and not task.done():  # noqa: ASYNC110
        await asyncio.sleep(0)
    assert not task.done()
    return task


def count_of_jobs(level: Level = Level.NONE) -> Scan:
    return Scan("jobs/", "", 1, True, False, None, level)


def apply_at_once(inside: Any, *commands: Command) -> None:
    inside.replica.last_index += 1
    inside.replica.machine.apply(inside.replica.last_index, encode_batch(Batch(0, [*commands])))


@pytest.mark.plain
@pytest.mark.parametrize("level", Level)
async def test_a_key_count_spanning_several_pages_ignores_concurrent_writes(expiring: Any, level: Level) -> None:
    counting, index = await begin_count(expiring, level), expiring.store.applied_index
    apply_at_once(expiring, Command(Op.DELETE, "jobs/a"), Command(Op.SET, "jobs/z", ""))
    assert await counting == InspectReply(JOBS, index, level)
    assert bool(expiring.replica.rounds) == (level is Level.LINEARIZABLE)


@pytest.mark.plain
async def test_a_count_restarts_when_its_snapshot_is_dropped(expiring: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(read_views, "HELD_BYTES_MAX", 0)
    counting = await begin_count(expiring)
    apply_at_once(expiring, Command(Op.DELETE, "jobs/a"), Command(Op.DELETE, "jobs/m9999"))
    assert (await counting).value == JOBS - 2


@pytest.mark.plain
@pytest.mark.slow
async def test_a_long_key_count_waits_while_the_maximum_number_of_counts_is_running(
    expiring: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(long_counts, "PAUSE_S", 60.0)
    cancelled = [await begin_count(expiring) for _ in range(long_counts.AT_ONCE_MAX)]
    last = asyncio.create_task(expiring.store.count(count_of_jobs(), deadline=expiring.soon(60)))
    with pytest.raises(Timeout, match="examine each key"):
        await expiring.store.count(count_of_jobs(), deadline=expiring.soon(0.05))
    assert len(expiring.replica.machine._rows.views) == long_counts.AT_ONCE_MAX
    monkeypatch.setattr(long_counts, "PAUSE_S", 0.0)
    for task in cancelled:
        task.cancel()
    await asyncio.wait(cancelled)
    assert (await last).value == JOBS
