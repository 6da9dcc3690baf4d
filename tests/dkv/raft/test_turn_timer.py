"""The timer tells its caller a time from which the event loop's lag can be read."""

import asyncio
from types import SimpleNamespace

import pytest

from dkv.raft.turn_timer import TurnTimer


@pytest.mark.asyncio
@pytest.mark.parametrize(("due", "reported"), [(0.0, 1000.0), (1000.002, 1000.002)])
async def test_a_timer_set_for_a_past_time_reports_the_time_at_which_it_was_set(due, reported):
    clock = SimpleNamespace(now=lambda: 1000.0, until=lambda deadline: deadline - 1000.0)
    fired = asyncio.get_running_loop().create_future()

    TurnTimer(clock, fired.set_result).set(due)

    assert await fired == reported
