"""Decides when large (*bulk*) requests are served, and which of them are refused. Does no I/O.

The order of writes is fixed once they are in the Raft log, so they are queued before they enter the log. Two large
writes at a time keep a cluster busy, and more would only lengthen the wait of every cheap request behind them. Cheap
requests are never queued here.

Behind a load balancer, callers cannot be told apart, but the costs of requests can. So requests are sorted into
*classes* by their cost, and the classes share the capacity equally. Within a class, *flows* take turns, and each flow
keeps its order of arrival. A flow consists of the requests that have the same caller, as far as the caller is known,
and about the same timeout. With a single queue, a flood of requests would keep the wait just below the flood's timeout,
and shut out every caller with a shorter timeout.

Invariant: a class that has a waiting job also has a running job. So no class starves, and no class waits behind
another.
"""

import math
from collections import OrderedDict
from collections.abc import Callable
from typing import Final

from dkv.runtime.clock import NEVER

WINDOW_MIN: Final = 2700
"""The minimum total cost (see ``costs``) that may run at once: two batches of 1,024 keys, or two 1 MiB values."""

SHARED_S: Final = 0.5
"""For this long after a small request, fewer large requests may run at once.

Their total allowed cost is reduced by half of ``WINDOW_MIN``. That takes about a fifth off the throughput of large
requests, and halves the latency of small ones.
"""

QUEUEING_FACTOR: Final = 1.3
"""A job counts as delayed if it took more than this many times as long as the fastest job of its cost class.

Such a job must have waited somewhere, either in the Raft log or for the CPU.
"""

EPOCH_S: Final = 10.0
"""The interval at which the concurrency limit (``Window``) briefly drops to ``WINDOW_MIN``.

During the drop, the node can measure how long jobs take without any queueing.
"""

USUAL_S: Final = 0.05
"""The duration that is assumed for a job until a real duration has been measured."""

SAMPLES: Final = 16
"""The number of samples in the moving averages.

It is also how many jobs of one caller (a ``_Flow``) must have started before their rate is used for predictions.
"""

DRAIN_FACTOR_MAX: Final = 2.5
"""Limits the estimate of the queue's delay from which a refused job's ``retry_after_s`` is computed.

The estimate is at most this many times as long as the job was able to wait. Without the limit, a new caller's estimate
could be based on one slow job. Multiplied by the length of a full queue, that would come to minutes.
"""


class Job:
    """One request in a ``FairQueue``. It is refused unless it can start by ``start_by``.

    The queue's owner calls ``wake`` when the job has started, or was refused with a ``retry_after_s``.
    """

    __slots__ = ("caller", "cost", "flow", "kind", "queued_at", "retry_after_s", "start_by", "started_at", "wake")

    def __init__(self, kind: int, cost: int) -> None:
        self.kind = kind
        self.cost = cost
        self.queued_at = self.started_at = self.start_by = NEVER
        self.retry_after_s = 0.0
        self.caller = ""
        self.flow = ""
        self.wake: Callable[[], object] = int


class _Flow:
    """One caller's waiting jobs with similar timeouts, in order. ``pace_s`` is the mean time between two starts."""

    def __init__(self, now: float) -> None:
        self.jobs: OrderedDict[Job, None] = OrderedDict()
        self.starts = 0
        self.pace_s = 0.0
        self._advanced_at = now
        self._returns_until = now

    def note_start(self, now: float) -> None:
        self.starts += 1
        self.pace_s += (now - self._advanced_at - self.pace_s) / min(self.starts, 4 * SAMPLES)
        self._advanced_at = now

    @property
    def drain_s(self) -> float:
        return len(self.jobs) * (self.pace_s if self.starts else USUAL_S)

    def put_off(self, now: float, limit_s: float) -> float:
        """Return the extra retry delay for one more job that was refused because the queue is full.

        The delays space the retries out at the pace at which they can be served. If all refused requests came back at
        once, most of them would send their bodies in vain.
        """
        later_s = min(limit_s, max(0.0, self._returns_until - now))
        self._returns_until = now + later_s + (self.pace_s if self.starts else USUAL_S)
        return later_s

    def late_jobs(self, now: float, later_s: float) -> list[Job]:
        """Return the waiting jobs that are to be refused because they cannot start by their ``start_by``.

        These are all jobs that have already missed that time, plus the newest of those that are predicted to miss it.
        Only one job is refused on a prediction, because a refusal can be expensive: a caller that ignores
        ``Retry-After`` sends its large body again at once. A waiting request costs no CPU time.
        """
        if self.starts < SAMPLES:
            return [job for job in self.jobs if job.start_by <= now]
        overdue: list[Job] = []
        hopeless: list[Job] = []
        starts_at = now + later_s
        for job in self.jobs:
            if job.start_by > starts_at:
                starts_at += self.pace_s
            else:
                (overdue if job.start_by <= now else hopeless).append(job)
        return overdue + hopeless[-1:]


class _Class:
    """The jobs of one cost class. ``flows`` holds the waiting jobs by caller; its first item is served next."""

    def __init__(self) -> None:
        self.flows: dict[str, _Flow] = {}
        self.running_cost = 0


class FairQueue:
    """Shares a ``capacity`` of work or of memory among jobs.

    The queue is full when ``waiting_max`` jobs are waiting. It then refuses a new job if that job's caller already has
    more than an equal share of the waiting jobs.
    """

    def __init__(self, capacity: int, waiting_max: int) -> None:
        self.capacity = capacity
        self._waiting_max = waiting_max
        self.running: dict[Job, None] = {}
        self.waiting: dict[Job, _Flow] = {}
        self._running_cost = self._flows_count = 0
        self._classes: dict[int, _Class] = {}

    def try_start(self, job: Job, now: float) -> bool:
        """Start the job if it need not wait."""
        own = self._classes.get(job.kind)
        if own is None:
            own = self._classes[job.kind] = _Class()
        if own.running_cost and (self.waiting or not self._fits(job)):
            return False
        self._start(job, now)
        return True

    def add(self, job: Job, now: float, timeout_s: float, fraction: float = 1.0) -> bool:
        """Queue a job that ``try_start`` could not start. Return False if the queue is full and the job is refused.

        ``fraction`` scales the queue's maximum length for this job: with 0.5, a half-full queue counts as full.
        """
        flows = self._classes[job.kind].flows
        job.flow = f"{job.caller} {math.frexp(timeout_s)[1]}"
        job.queued_at = now
        if job.flow not in flows:
            flows[job.flow] = _Flow(now)
            self._flows_count += 1
        flow = self.waiting[job] = flows[job.flow]
        flow.jobs[job] = None
        if min(len(self.waiting), len(flow.jobs) * self._flows_count) > fraction * self._waiting_max:
            self._refuse(job, 0.0)
            job.retry_after_s += flow.put_off(now, timeout_s)
        return job in self.waiting

    def remove(self, job: Job, now: float) -> list[Job]:
        """Remove a job, whether it is running, waiting or already removed. Return the jobs that start in its place."""
        if job in self.running:
            del self.running[job]
            self._classes[job.kind].running_cost -= job.cost
            self._running_cost -= job.cost
        elif job in self.waiting:
            self._dequeue(job)
        started = []
        while self.waiting and (successor := self._start_next(now)) is not None:
            started.append(successor)
        return started

    def take_refused(self, now: float, later_s: float = 0.0) -> list[Job]:
        """Remove and return the waiting jobs that cannot start in time.

        A job may have to pass a second queue after this one. ``later_s`` is the expected wait in that second queue.
        """
        refused = [job for flow in self._flows() for job in flow.late_jobs(now, later_s)]
        for job in refused:
            self._refuse(job, later_s)
        return refused

    @property
    def drain_s(self) -> float:
        """Estimate how long it will take until all waiting jobs have started, based on each caller's recent rate."""
        return max([0.0, *[flow.drain_s for flow in self._flows() if flow.starts >= SAMPLES]])

    def _flows(self) -> list[_Flow]:
        return [flow for each in self._classes.values() for flow in each.flows.values()]

    def _start_next(self, now: float) -> Job | None:
        """Start the next job of the class with the lowest running cost, if the capacity allows it."""
        least = min([each for each in self._classes.values() if each.flows], key=lambda each: each.running_cost)
        flow = next(iter(least.flows.values()))
        job = next(iter(flow.jobs))
        if least.running_cost and not self._fits(job):
            return None
        flow.note_start(now)
        least.flows[job.flow] = least.flows.pop(job.flow)
        self._dequeue(job)
        self._start(job, now)
        return job

    def _refuse(self, job: Job, later_s: float) -> None:
        """Remove a waiting job from the queue as refused, and set its ``retry_after_s``.

        The retry is timed for when the queue has become short enough. For example, a job that can wait for 4 s is told
        to come back when the expected wait has fallen to half of that, 2 s.
        """
        patience_s = job.start_by - job.queued_at
        drain_s = min(self.waiting[job].drain_s + later_s, DRAIN_FACTOR_MAX * patience_s)
        job.retry_after_s = max(2 * USUAL_S, drain_s - patience_s / 2)
        self._dequeue(job)

    def _dequeue(self, job: Job) -> None:
        flow = self.waiting.pop(job)
        del flow.jobs[job]
        if not flow.jobs:
            del self._classes[job.kind].flows[job.flow]
            self._flows_count -= 1

    def _fits(self, job: Job) -> bool:
        return self._running_cost + job.cost <= self.capacity

    def _start(self, job: Job, now: float) -> None:
        self.running[job] = None
        job.started_at = now
        self._classes[job.kind].running_cost += job.cost
        self._running_cost += job.cost


class Window:
    """An adaptive limit on the total cost of the jobs that run at once.

    As in TCP Vegas, the limit ``size`` grows as long as jobs get no slower. So it stays small if CPUs or disks are the
    bottleneck, and grows if the round trip to a majority of the nodes is long.
    """

    def __init__(self) -> None:
        self._size = self._former_size = WINDOW_MIN
        self.cheap_count = 0
        """The number of small, unqueued requests since the last call of ``size``. The window's owner increments it."""
        self._shared_until = -NEVER
        self._epoch_at = -NEVER
        self._quickest_s: dict[int, float] = {}
        self._usual_s: dict[int, float] = {}

    def size(self, now: float) -> int:
        if self.cheap_count:
            self.cheap_count = 0
            self._shared_until = now + SHARED_S
        return self._size - (WINDOW_MIN // 2 if now < self._shared_until else 0)

    def usual_s(self, job: Job) -> float:
        """How long such a job usually runs."""
        return self._usual_s.get(job.kind, USUAL_S)

    def record(self, job: Job, now: float, *, is_full: bool) -> None:
        """Adapt the window to the duration of a successful job. ``is_full`` says that other jobs had to wait."""
        took_s = now - job.started_at
        usual_s = self.usual_s(job)  # It rises faster than it falls, since too low a value leaves writes in doubt.
        self._usual_s[job.kind] = usual_s + (took_s - usual_s) / (SAMPLES / 4 if took_s > usual_s else SAMPLES)
        if now - self._epoch_at > EPOCH_S:
            self._former_size, self._size = self._size, WINDOW_MIN
            self._epoch_at = now
            self._quickest_s = {}
        if job.started_at < self._epoch_at:
            return
        quickest_s = self._quickest_s.get(job.kind, NEVER)
        if took_s > QUEUEING_FACTOR * quickest_s:
            self._size = max(WINDOW_MIN, self._size - job.cost // 2)
        elif is_full and quickest_s < NEVER:
            self._size = max(self._size + job.cost // 2, self._former_size * 3 // 4)
            self._former_size = 0
        self._quickest_s[job.kind] = min(quickest_s, took_s)
