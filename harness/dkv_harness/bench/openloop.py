"""The open-loop HTTP load generator: it starts operations at a constant rate, whether or not replies have come.

Latency counts from an operation's scheduled start, so a pause of the system shows in every operation that was due
during the pause. If no connection is free when an operation is due, the wait for one is blamed on the system under
test. Any other delay before sending is the generator's own lag, which is reported if it exceeds LATE_MS_MAX.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections import Counter, deque
from collections.abc import Callable, Sequence

import msgspec

from dkv_harness.bench import generator_process
from dkv_harness.bench.generator_process import LoadResult, cpu_s
from dkv_harness.bench.traffic import Traffic
from dkv_harness.cluster.processes.child_process import Parent
from dkv_harness.generators.link import LAST_ANSWERS_S, Link, connect
from dkv_harness.results.statistics import p99_ms
from dkv_harness.runtime import linux

TICK_NS_MIN = 200_000
"""The shortest period of the load generator's timer.

More than 5,000 wake-ups per second would only cost CPU, since each tick sends all requests that are due.
"""


class PeriodicTimer:
    """Calls ``tick`` on the running loop every ``period_ns``, or TICK_NS_MIN if that is longer, until ``close``.

    It uses timerfd(2), which is accurate to tens of microseconds. uvloop's own timers have a resolution of 1 ms.
    """

    def __init__(self, period_ns: float, tick: Callable[[], None]) -> None:
        self._descriptor = linux.open_timer(max(int(period_ns), TICK_NS_MIN))
        self._tick = tick
        asyncio.get_running_loop().add_reader(self._descriptor, self._expired)

    def _expired(self) -> None:
        try:
            os.read(self._descriptor, 8)
        except BlockingIOError:
            return
        self._tick()

    def close(self) -> None:
        """Stop the ticks."""
        asyncio.get_running_loop().remove_reader(self._descriptor)
        os.close(self._descriptor)


NAME = "open loop of dkv-harness"
LATE_MS_MAX = 1.0
"""The limit on the load generator's own delay in sending an operation.

If more than 1 % of the operations exceed it, the generator reports that the measured latencies include its own delay.
"""
NS_PER_S = 1_000_000_000


class Job(msgspec.Struct, frozen=True, kw_only=True):
    """The input of the generator's process.

    ``requests`` has a list of encoded HTTP requests for each address, and ``order`` has indices into each such list.
    """

    addresses: list[str]
    connections: int
    requests: list[list[bytes]]
    order: list[int]
    duration_s: float
    offered_per_s: int


async def load(
    addresses: Sequence[str], connections: int, traffic: Traffic, duration_s: float, offered_per_s: int
) -> LoadResult:
    """Run an open loop in a process of its own. Raises HarnessError."""
    job = Job(
        addresses=list(addresses),
        connections=connections,
        requests=[[request.encoded(address) for request in traffic.requests] for address in addresses],
        order=list(traffic.order),
        duration_s=duration_s,
        offered_per_s=offered_per_s,
    )
    return await generator_process.run(_generate, job, duration_s)


class OpenLoop:
    """Runs one job, using the connections in rotation.

    ``_due`` holds the scheduled start times of the operations that are waiting for a free connection.
    """

    def __init__(self, job: Job) -> None:
        self._job = job
        self._period_ns = NS_PER_S / job.offered_per_s
        self._total = int(job.duration_s * job.offered_per_s)
        self._links: list[Link] = []
        self._started: list[int] = [0] * job.connections
        """For each connection, the scheduled start of its current request, in ns."""
        self._free: deque[tuple[int, int]] = deque()
        """The idle connections, and since when each is idle."""
        self._due: deque[int] = deque()
        self._begun = self._sent = self.completed = self.failed = 0
        self.latencies: list[int] = []
        self.lags: list[int] = []
        self._began = 0
        self._over = asyncio.Event()

    async def run(self) -> LoadResult:
        """Send the load, and return its result. Raises OSError if a node cannot be reached."""
        for number in range(self._job.connections):
            self._links.append(await self._connect(number))
        cpu_before_s = cpu_s()
        self._began = time.monotonic_ns()
        self._free.extend((number, self._began) for number in range(self._job.connections))
        timer = PeriodicTimer(self._period_ns, self._tick)
        try:
            async with asyncio.timeout(self._job.duration_s + LAST_ANSWERS_S):
                await self._over.wait()
        except TimeoutError:
            pass
        finally:
            timer.close()
        used_s = cpu_s() - cpu_before_s
        duration_s = (time.monotonic_ns() - self._began) / NS_PER_S
        for link in self._links:
            link.close()
        return self._report(used_s, duration_s)

    def _report(self, used_s: float, duration_s: float) -> LoadResult:
        lag_ms = p99_ms(Counter(lag_ns // 1_000 for lag_ns in self.lags))
        late = (
            f"it fell behind, and sent 1% of the operations {lag_ms:.1f} ms or more late"
            if lag_ms > LATE_MS_MAX
            else ""
        )
        return LoadResult(
            duration_s=duration_s,
            completed=self.completed,
            replies=self.completed,
            failed=self._total - self.completed,
            cpu_s=used_s,
            latencies=Counter(latency_ns // 1_000 for latency_ns in self.latencies),
            late=late,
        )

    async def _connect(self, number: int) -> Link:
        address = self._job.addresses[number % len(self._job.addresses)]
        return await connect(address, lambda status, _: self._answered(number, status))

    def _tick(self) -> None:
        now = time.monotonic_ns()
        while self._begun < self._total and (intended := self._intended(self._begun)) <= now:
            self._due.append(intended)
            self._begun += 1
        while self._due and self._free:
            number, since = self._free.popleft()
            self._send(number, since)

    def _intended(self, operation: int) -> int:
        return self._began + int(operation * self._period_ns)

    def _send(self, number: int, since: int) -> None:
        intended = self._due.popleft()
        self._started[number] = intended
        request = self._job.requests[number % len(self._job.addresses)][
            self._job.order[self._sent % len(self._job.order)]
        ]
        self._sent += 1
        self.lags.append(time.monotonic_ns() - max(intended, since))
        self._links[number].send(request)

    def _answered(self, number: int, status: int) -> None:
        now = time.monotonic_ns()
        if status == 0 and self._is_idle(number):
            self._free = deque(place for place in self._free if place[0] != number)
            return
        if status == 200:
            self.completed += 1
            self.latencies.append(now - self._started[number])
        else:
            self.failed += 1
        if self.completed + self.failed >= self._total:
            self._over.set()
        if status == 0:
            return  # The connection is lost, and is not replaced.
        if self._due:
            self._send(number, now)
        else:
            self._free.append((number, now))

    def _is_idle(self, number: int) -> bool:
        return any(number == free for free, _ in self._free)


async def _work(job: Job) -> LoadResult:
    return await OpenLoop(job).run()


def _generate(job: Job, parent: Parent) -> None:
    generator_process.report(_work(job), parent)
