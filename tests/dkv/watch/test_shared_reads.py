"""The waits for one key share a read only if it began after they asked."""

import asyncio

import pytest

from dkv.errors import NoLeader, Timeout
from dkv.kv.commands import Row
from dkv.watch.shared_reads import RECENT_S, Reading, SharedReads
from tests.dkv.api.followers import standing_clock

pytestmark = pytest.mark.asyncio

LATE = 2000.0


class Key:
    """Each read takes the next of ``ends``: a revision or an error."""

    def __init__(self):
        self.ends = asyncio.Queue()
        self.clock = standing_clock()
        self.reads = SharedReads(self.read, self.clock)

    async def read(self, deadline):
        end = await self.ends.get()
        if isinstance(end, Exception):
            raise end
        return Reading(1, end, Row(b"value".decode(), 1))

    async def ask(self, count):
        tasks = [asyncio.create_task(self.reads.read(LATE)) for _ in range(count)]
        await asyncio.sleep(0)
        return tasks


async def test_callers_arriving_during_a_read_share_the_next_read_and_its_value():
    key = Key()
    tasks = await key.ask(3)
    for revision in (1, 2, 3):
        key.ends.put_nowait(revision)
    readings = await asyncio.gather(*tasks)
    assert [reading.revision for reading in readings] == [1, 2, 2]
    assert readings[0].row.value is readings[2].row.value
    assert key.reads.recent() == readings[2]
    key.clock.now = lambda: 1000 + RECENT_S
    assert key.reads.recent() is None


async def test_a_cancelled_shared_read_is_taken_over_by_another_waiting_caller():
    key = Key()
    first, *others = await key.ask(3)
    first.cancel()
    error = NoLeader("None.")
    key.ends.put_nowait(error)
    assert await asyncio.gather(*others, return_exceptions=True) == [error, error]
    assert key.reads.recent() is None


async def test_a_caller_waiting_for_a_shared_read_times_out_at_its_own_deadline():
    key = Key()
    [first] = await key.ask(1)
    with pytest.raises(Timeout):
        await key.reads.read(key.clock.now())
    key.ends.put_nowait(1)
    assert (await first).revision == 1
