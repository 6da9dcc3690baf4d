"""Delays that are shorter than a step of the event loop's timers."""

import asyncio
import random
import time
from contextlib import closing

import pytest
import uvloop

from dkv.faults.links import Direction, LinkFaults
from dkv.faults.pipe import Kind, Pipe, Shape
from dkv.faults.timers import FineTimers
from dkv.runtime import linux

pytestmark = pytest.mark.skipif(not linux.has_timers(), reason="this system has no timerfd")


@pytest.mark.parametrize(("base_s", "fault_s"), [(0.0005, 0), (0, 0.0005), (0.0004, 0.0004)])
def test_a_sub_millisecond_delay_applies_to_messages_and_forwarded_requests(base_s, fault_s):
    async def message(faults):
        arrived = asyncio.Event()
        faults.shaper("n2", Direction.RECEIVE).put(arrived.set, 1, Kind.MESSAGE)
        await arrived.wait()

    async def main():
        with closing(FineTimers()) as timers:
            faults = LinkFaults(random.Random(0), base_delay_s=base_s, timers=timers)
            faults.set({"n2": {"receive": {"delay_s": fault_s}}})
            for crossing in 10 * [message, lambda faults: faults.cross("n2")]:
                began = time.monotonic()
                await crossing(faults)
                assert time.monotonic() - began >= 0.7 * (base_s + fault_s)

    uvloop.run(main())


def test_timers_keep_their_order_and_wake_the_loop_only_when_one_is_due(monkeypatch):
    calls = []
    wake_ups = []
    fire = FineTimers._fire
    monkeypatch.setattr(FineTimers, "_fire", lambda self: wake_ups.append(fire(self)))

    async def main():
        with closing(FineTimers()) as timers:
            timers.call_later(600, lambda: calls.append("late"))
            timers.call_later(0.001, lambda: calls.append("first"))
            timers.call_later(0.001, lambda: calls.append("cancelled")).cancel()
            timers.call_later(0.001, lambda: calls.append("second"))
            await timers.sleep(0.01)
            await asyncio.sleep(0.01)

    uvloop.run(main())
    assert calls == ["first", "second"]
    assert len(wake_ups) <= 4


def test_an_injected_delay_is_added_to_the_base_delay_of_the_link():
    pipe = Pipe(random.Random(0), base_delay_s=1.0)
    pipe.put("message", 1, now=10.0)
    assert (pipe.next_due(), pipe.effects) == (11.0, {})
    pipe.reshape(Shape(delay_s=2.0), now=10.0)
    assert pipe.next_due() == 13.0
    pipe.reshape(Shape(), now=10.0)
    assert pipe.next_due() == 11.0
