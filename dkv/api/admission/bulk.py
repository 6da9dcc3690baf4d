"""Queues large (*bulk*) requests in the order that ``fair_queue`` decides, and logs overload.

A request with a large body passes two queues. First it waits for memory with its body unread, which slows its sender at
no cost to the node. Then it waits for a share of the node's capacity for work. So a slow upload holds memory, but
delays no other request's work.

A request that must be forwarded releases its share of this node's capacity, and waits for a share of the target node's
capacity.
"""

import asyncio
import logging
from typing import Final

from dkv.api.admission.costs import BYTES_PER_UNIT
from dkv.api.admission.fair_queue import WINDOW_MIN, FairQueue, Job, Window
from dkv.errors import Busy
from dkv.runtime.clock import NEVER, Clock
from dkv.runtime.counters import QueueMeter

TICK_S: Final = 0.05
"""The interval at which the queues are searched for requests to refuse, as long as any request is waiting."""

UNREAD_MAX: Final = 512
READ_MAX: Final = 1024
"""The maximum lengths of the two queues for large requests.

``UNREAD_MAX`` requests may wait for memory, and each of them holds up to 400 KB in buffers. ``READ_MAX`` requests may
wait for their turn to run, and each of them holds up to 128 KB that are not counted against the memory limit.

A node with little memory lowers both limits, but only for requests that hold large buffers.
"""

PEER_SPARE_SHARE: Final = 0.4
"""A request that is queued for forwarding is refused when only this fraction of its timeout is left.

The request would need the remaining time, because it has to queue again at the other node.
"""

SPARE_SHARE: Final = 0.1
SPARE_FACTOR: Final = 4.0
"""A queued request is refused when it has too little time left to finish.

To start, it needs a tenth of its timeout (``SPARE_SHARE``) or four times its usual duration (``SPARE_FACTOR``),
whichever is longer. With less time, it would probably time out with the outcome ``unknown``.
"""

STALLED_S_MIN: Final = 0.2
"""A large request that has run for this long may count as stalled. It then lets the next request start.

To count as stalled, it must also have run for ``SPARE_FACTOR`` times its usual duration. Such a request is waiting for
something else, such as a Raft group without a leader, and must not hold up the requests for other groups.
"""

LATE_TICK_S: Final = 0.02
"""If the periodic check of the queues runs this late, the node is short of CPU.

Long-running requests are then merely slow, so no further requests are started in their place. Starting more would only
put more log entries ahead of the renewals of locks and keys.
"""

OVERLOAD_S: Final = 1.0
REPORT_S: Final = 10.0
"""How long a node counts as overloaded after the last sign of overload.

The signs are a refused request, or a request that has waited for ``OVERLOAD_S``. This is also the minimum interval
between two log messages about overload.
"""

_logger = logging.getLogger("dkv.api")


class Work(FairQueue):
    """The queue in which large requests wait for their turn to run at one node.

    Its capacity, the total cost that may run at once, is set by the adaptive limit ``window``.
    """

    def __init__(self) -> None:
        super().__init__(WINDOW_MIN, READ_MAX)
        self.window = Window()
        self.full_at = -NEVER
        """The last time at which a job could not start because the capacity was used up."""


class Bulk:
    """One node's queues for large requests.

    ``memory_bytes`` is the memory available for request bodies. ``waiting_fraction`` is described in ``Limits``.
    """

    def __init__(self, memory_bytes: int, clock: Clock, meter: QueueMeter, waiting_fraction: float = 1.0) -> None:
        self._clock = clock
        self._meter = meter
        self._waiting_fraction = waiting_fraction
        self.memory = FairQueue(memory_bytes, UNREAD_MAX)
        self.work = Work()
        self.window = self.work.window
        self._peers: dict[str, Work] = {}
        self._is_ticking = False
        self._busy_at = self._reported_at = -NEVER

    def work_at(self, node: str) -> Work:
        """Return the queue of the large requests that wait to be forwarded to ``node``."""
        if node not in self._peers:
            self._peers[node] = Work()
        return self._peers[node]

    @property
    def waiting(self) -> int:
        return self._meter.waiting

    def try_start(self, job: Job) -> bool:
        """Start the job if it does not have to wait for capacity, and return whether it was started."""
        now = self._clock.now()
        if self.work.try_start(job, now):
            return True
        self.work.full_at = now
        return False

    async def wait(
        self, queue: FairQueue, job: Job, arrived_at: float, deadline: float, caller: str, *, holds_much: bool
    ) -> None:
        """Wait until the job has started, or raise ``Busy``. In either case the caller must call ``leave`` later.

        ``holds_much`` says that the waiting request holds a large buffer that is not counted against the memory limit.
        """
        now = self._clock.now()
        if queue.try_start(job, now):
            return
        timeout_s = deadline - arrived_at
        fraction = self._waiting_fraction if holds_much else 1.0
        if queue is self.work or queue is self.memory:
            spare_s = max(SPARE_SHARE * timeout_s, SPARE_FACTOR * self.window.usual_s(job))
        else:
            spare_s = PEER_SPARE_SHARE * timeout_s
            if holds_much:  # The queues of all peers share the memory.
                fraction /= len([peer for peer in self._peers.values() if peer.running])
        job.start_by = deadline - min(timeout_s / 2, spare_s)
        job.caller = caller
        if queue.add(job, now, round(timeout_s, 3), fraction):
            await self._until_woken(job)
        waited_s = self._clock.now() - now
        self._meter.waits.observe(waited_s)
        if job.retry_after_s or waited_s > OVERLOAD_S:
            self._report(caller, waited_s)
        if job.retry_after_s:
            self._meter.refused += 1
            busy = Busy(
                f"{self.waiting} large requests wait at this node, and this one would not be served within its "
                "timeout. Nothing was done; send fewer at once, or retry later.",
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
        """Remove a job from its queue. Only a successful job updates the estimate of how long such jobs take."""
        now = self._clock.now()
        if has_succeeded and isinstance(queue, Work):
            queue.window.record(job, now, is_full=bool(queue.waiting) or queue.full_at >= job.started_at)
            queue.capacity = queue.window.size(now)
        for started in queue.remove(job, now):
            started.wake()

    def _schedule_tick(self) -> None:
        self._is_ticking = self.waiting > 0
        if self._is_ticking:
            asyncio.get_running_loop().call_later(TICK_S, self._tick, self._clock.now() + TICK_S)

    def _tick(self, due: float) -> None:
        now = self._clock.now()
        if now - due > LATE_TICK_S:
            self._busy_at = now
        works = [self.work, *self._peers.values()]
        refused = [job for work in works for job in work.take_refused(now)]
        refused += self.memory.take_refused(now, max([work.drain_s for work in works]))
        for job in refused:
            job.wake()
        for job in list(self.work.running):
            stalled_s = now - max(job.started_at, self._busy_at)
            if stalled_s > max(STALLED_S_MIN, SPARE_FACTOR * self.window.usual_s(job)):
                self.leave(self.work, job)
        self._schedule_tick()

    def _report(self, caller: str, waited_s: float) -> None:
        now = self._clock.now()
        self._meter.overloaded_until = now + REPORT_S
        if now - self._reported_at < REPORT_S:
            return
        costs = {caller: 0}
        for queue in [self.memory, self.work, *self._peers.values()]:
            unit = BYTES_PER_UNIT if queue is self.memory else 1
            for job in queue.waiting:
                costs[job.caller] = costs.get(job.caller, 0) + job.cost // unit
        self._meter.heaviest_caller = max(costs, key=lambda each: costs[each])
        self._reported_at = now
        fields = {"waiting": self.waiting, "waited_s": round(waited_s, 2), "refused": self._meter.refused}
        _logger.warning("overloaded with large requests, mostly from %s", self._meter.heaviest_caller, extra=fields)
