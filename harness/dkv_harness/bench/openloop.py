"""The benchmark's open-loop load: operations start at a constant rate, whether or not replies have come.

Latency counts from an operation's scheduled start, so a pause of the system shows in every operation that was due
during the pause. If no connection is free when an operation is due, the wait for one is blamed on the system under
test. Any other delay before sending is the generator's own lag, which is reported if it exceeds LATE_MS_MAX.
"""

import time
from collections import Counter
from collections.abc import Sequence
from contextlib import closing
from itertools import count

import msgspec

from dkv.client.transport.dialling import dial
from dkv_harness.bench import generator_process
from dkv_harness.bench.generator_process import LoadResult, cpu_s
from dkv_harness.bench.traffic import Traffic
from dkv_harness.cluster.processes.child_process import Parent
from dkv_harness.generators.link import CONNECT_S, LAST_ANSWERS_S
from dkv_harness.generators.open_loop import OpenLoop, OpenRequest
from dkv_harness.generators.responses import Response
from dkv_harness.results.statistics import p99_ms

TICK_S_MIN = 0.0002
"""The shortest period of the load generator's timer.

More than 5,000 wake-ups per second would only cost CPU, since each tick sends all requests that are due.
"""
NAME = "open loop of dkv-harness"
LATE_MS_MAX = 1.0
"""The limit on the load generator's own delay in sending an operation.

If more than 1 % of the operations exceed it, the generator reports that the measured latencies include its own delay.
"""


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


class _JobSender:
    """Sends one job's requests to its addresses in turn, and counts their results."""

    def __init__(self, job: Job) -> None:
        self._job = job
        self._numbers = count()
        self._latencies_us: list[int] = []
        self._lags_us: list[int] = []
        self._timeout_s = job.duration_s + LAST_ANSWERS_S
        self._loop = OpenLoop(
            self, open_max=job.connections, dialling_max=1, timeout_s=self._timeout_s, tick_s_min=TICK_S_MIN
        )

    def run(self) -> LoadResult:
        """Send the load, and return its result. Raises OSError if a node cannot be reached."""
        job = self._job
        total = int(job.duration_s * job.offered_per_s)
        with closing(self._loop) as loop:
            for number in range(job.connections):
                address = job.addresses[number % len(job.addresses)]
                loop.add(address, dial(address, CONNECT_S, None))
            cpu_before_s = cpu_s()
            began_s = time.monotonic()
            loop.allow(total)
            loop.set_rate(job.offered_per_s)
            while (loop.allowed or loop.open) and time.monotonic() < began_s + self._timeout_s:
                loop.poll(LAST_ANSWERS_S)
            used_s = cpu_s() - cpu_before_s
            duration_s = time.monotonic() - began_s
        lag_ms = p99_ms(Counter(self._lags_us))
        late = f"it fell behind, and sent 1% of the operations {lag_ms:.1f} ms or more late"
        completed = len(self._latencies_us)
        return LoadResult(
            duration_s=duration_s,
            completed=completed,
            replies=completed,
            failed=total - completed,
            cpu_s=used_s,
            latencies=Counter(self._latencies_us),
            late=late if lag_ms > LATE_MS_MAX else "",
        )

    def begin(self, due_s: float, late_s: float | None) -> OpenRequest:
        job = self._job
        number = next(self._numbers)
        place = number % len(job.addresses)
        request = OpenRequest()
        request.due_s = due_s
        request.node = job.addresses[place]
        request.data = job.requests[place][job.order[number % len(job.order)]]
        request.may_repeat = False
        self._lags_us.append(int((late_s or 0) * 1e6))
        return request

    def take_response(self, request: OpenRequest, response: Response) -> bool:
        if response.status_code == 200:
            self._latencies_us.append(int((time.monotonic() - request.due_s) * 1e6))
        return False

    def dial(self, node: str) -> None:
        try:
            connected = dial(node, CONNECT_S, None)
        except OSError as error:
            self._loop.end_dial(node, error)
        else:
            self._loop.end_dial(node, connected)


async def _work(job: Job) -> LoadResult:
    return _JobSender(job).run()


def _generate(job: Job, parent: Parent) -> None:
    generator_process.report(_work(job), parent)
