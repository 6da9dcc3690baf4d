"""Lets bulk requests wait, as ``fair_queue`` decides, and tells the operator of overload.

A request with a large body passes two queues. It waits for memory with its body unread, which slows its sender at no
cost. Then it waits for a share of the work. So a slow upload holds memory, but delays no other request's work.
"""

from __future__ import annotations

import asyncio
import logging
from typing import Final

from dkv.api.admission.costs import BYTES_PER_UNIT
from dkv.api.admission.fair_queue import WINDOW_MIN, FairQueue, Job, Window
from dkv.errors import Busy
from dkv.runtime.clock import NEVER, Clock
from dkv.runtime.counters import QueueMeter

TICK_S: Final = 0.05
"""How often the queues are searched for requests to refuse, while any waits."""

UNREAD_MAX: Final = 512
READ_MAX: Final = 1024
"""How many requests may wait for memory, and for work. The first kind holds up to 400 KB in buffers, and
the second up to 128 KB that are not counted as memory.
"""

SPARE_SHARE: Final = 0.1
SPARE_FACTOR: Final = 4.0
"""A request starts only while it has a tenth of its timeout left, and four times its usual duration. With less, it
might well end as ``unknown``.
"""

STALLED_S_MIN: Final = 0.2
"""A request that has run for this long, and for ``SPARE_FACTOR`` times its usual duration, gives up its share. It waits
for something else, such as a group without a leader, and must not hold up the requests for other groups.
"""

OVERLOAD_S: Final = 1.0
REPORT_S: Final = 10.0
"""A node is *overloaded* for ``REPORT_S`` after a refusal or a wait of ``OVERLOAD_S``, and logs that once as often."""

_logger = logging.getLogger("dkv.api")


class Bulk:
    """The two queues of one node. ``memory_bytes`` is the room for bodies."""

    def __init__(self, memory_bytes: int, clock: Clock, meter: QueueMeter, waiting_share: float = 1.0) -> None:
        self.window = Window()
        self._clock = clock
        self._meter = meter
        self.memory = FairQueue(memory_bytes, int(UNREAD_MAX * waiting_share))
        self.work = FairQueue(WINDOW_MIN, int(READ_MAX * waiting_share))
        self._is_ticking = False
        self._full_at = self._reported_at = -NEVER

    @property
    def waiting(self) -> int:
        return self._meter.waiting

    def try_start(self, job: Job) -> bool:
        """Give the job a share of the work, unless it would have to wait."""
        now = self._clock.now()
        if self.work.try_start(job, now):
            return True
        self._full_at = now
        return False

    async def wait(self, queue: FairQueue, job: Job, arrived_at: float, deadline: float, caller: str) -> None:
        """Wait until the job has started, or raise ``Busy``. In either case ``leave`` must follow."""
        now = self._clock.now()
        if queue.try_start(job, now):
            return
        timeout_s = deadline - arrived_at
        spare_s = max(SPARE_SHARE * timeout_s, SPARE_FACTOR * self.window.usual_s(job))
        job.start_by = deadline - min(timeout_s / 2, spare_s)
        job.caller = caller
        if queue.add(job, now, round(timeout_s, 3)):
            await self._until_woken(job)
        waited_s = self._clock.now() - now
        self._meter.waits.observe(waited_s)
        if job.retry_after_s or waited_s > OVERLOAD_S:
            self._report(caller, waited_s)
        if job.retry_after_s:
            self._meter.refused += 1
            busy = Busy(
                f"{self.waiting} large requests wait at this node, and this one would not be served within its "
                "timeout. Nothing was done; send fewer at once, or ask again later.",
                retry_after_s=round(job.retry_after_s, 2),
            )
            busy.details["waiting"] = self.waiting
            raise busy

    async def _until_woken(self, job: Job) -> None:
        woken = asyncio.Event()
        job.wake = woken.set
        self._meter.waiting += 1
        if not self._is_ticking:
            self._schedule_tick()
        try:
            await woken.wait()
        finally:
            self._meter.waiting -= 1

    def leave(self, queue: FairQueue, job: Job, *, has_succeeded: bool = False) -> None:
        """End a job. Only a success tells how long such work takes."""
        now = self._clock.now()
        if has_succeeded:
            self.window.record(job, now, is_full=bool(queue.waiting) or self._full_at >= job.started_at)
            queue.capacity = self.window.size(now)
        for started in queue.remove(job, now):
            started.wake()

    def _schedule_tick(self) -> None:
        self._is_ticking = self.waiting > 0
        if self._is_ticking:
            asyncio.get_running_loop().call_later(TICK_S, self._tick)

    def _tick(self) -> None:
        now = self._clock.now()
        for job in self.work.take_refused(now) + self.memory.take_refused(now, self.work.drain_s):
            job.wake()
        for job in list(self.work.running):
            if now - job.started_at > max(STALLED_S_MIN, SPARE_FACTOR * self.window.usual_s(job)):
                self.leave(self.work, job)
        self._schedule_tick()

    def _report(self, caller: str, waited_s: float) -> None:
        now = self._clock.now()
        self._meter.overloaded_until = now + REPORT_S
        if now - self._reported_at < REPORT_S:
            return
        costs = {caller: 0}
        for queue, unit in ((self.memory, BYTES_PER_UNIT), (self.work, 1)):
            for job in queue.waiting:
                costs[job.caller] = costs.get(job.caller, 0) + job.cost // unit
        self._meter.heaviest_caller = max(costs, key=lambda each: costs[each])
        self._reported_at = now
        fields = {"waiting": self.waiting, "waited_s": round(waited_s, 2), "refused": self._meter.refused}
        _logger.warning("overloaded with large requests, most of all by %s", self._meter.heaviest_caller, extra=fields)
