"""``Window`` holds the measurements of one period of a load test. Pure.

The period is the whole test, the time since a reset, or one step of ``--dkv-find-limit``. "The generator" is the Locust
process that sends the requests. In an open loop (load at a given rate), each request has a scheduled time.
"""

from collections import Counter, defaultdict
from collections.abc import Iterator
from typing import Any

from dkv.notation import counted
from dkv_harness.load.counters.by_node import LatenciesByNode
from dkv_harness.load.counters.latency import Latencies, rounded
from dkv_harness.results import wording
from dkv_harness.results.causes import GENERATOR_SHARE_MAX, Nodes
from dkv_harness.results.percentiles import percentile
from dkv_harness.results.record import Affects, Caveat

BY_LOCUST = "failures by Locust"
"""The key in ``Window.counts`` for the number of failures that were reported to Locust's own statistics."""
STREAMS = "streams"
"""The key in ``Window.counts`` for the number of reads from streamed responses.

They are counted here because Locust never reports a stream that lasts for the whole test.
"""
LIGHT = "sent by the light generator"
"""The key in ``Window.counts`` for the number of requests that did not come from Locust's users."""
PAUSE_S_MIN = 1.0
"""A pause in a streamed response is always recorded if it lasts at least this long.

Shorter pauses are recorded only if the test builds a table of events. They cannot affect the verdict otherwise, because
every stream is allowed to be silent for twice this time.
"""
LATE_MS_MAX = 1.0
"""A request that is sent within this time of its scheduled time is punctual, as in ``bench``."""
LATE_SHARE_MAX = 0.5
"""The maximum delay with which the load generator may send requests, as a fraction of their latency.

Delay and latency are compared at the same percentile. With a greater delay, the measured latency says more about the
load generator than about the cluster.
"""
MESSAGES_MAX = 10
"""The maximum number of failure messages that are kept. Locust's own list of failures has all of them."""
BY_PROCESS = ("cpu_s", "core_wait_s", "machine_busy_s", "observed_s", "blocked_s")
"""The fields of ``Window`` that have a time for each process."""


class Window:
    """The measurements of one period. Times are those of ``shared_clock``.

    A worker regularly sends its window to the master with ``encode``, and begins a new one.
    """

    def __init__(self, began_s: float) -> None:
        self.began_s = self.ended_s = began_s
        self.latencies = Latencies()
        self.by_node = LatenciesByNode()
        self.failed_at: Counter[tuple[float, bool]] = Counter()
        """Counts failures by their end time, rounded to 0.1 s, and by whether the request was a write.

        Failures that a requirement term covers (``Row.has_term``) are not included.
        """
        self.last_s: dict[tuple[str, bool, bool], float] = {}
        """The time of the latest success and of the latest failure for each request name.

        The key is (name, is a write, failed). Only the failures that ``failed_at`` counts are included.
        """
        self.answered: Counter[tuple[str, bool]] = Counter()
        """Counts successes by (name, is a write). ``last_s`` has the time of the latest success for each."""
        self.pauses_s: dict[tuple[str, str, float], float] = {}
        """Maps (name, method, start time) to the longest wait for a streamed response's data that began at
        that time.
        """
        self.cpu_s: defaultdict[str, float] = defaultdict(float)
        """The CPU time of each process that generates load."""
        self.core_wait_s: defaultdict[str, float] = defaultdict(float)
        """For each process that generates load: how long it was ready to run but had to wait for a CPU core."""
        self.machine_busy_s: defaultdict[str, float] = defaultdict(float)
        """For each process that generates load: the mean time for which the cores that it may use were not idle."""
        self.observed_s: defaultdict[str, float] = defaultdict(float)
        """For each process that generates load: the elapsed time that its CPU counters cover.

        Those counters are ``cpu_s``, ``core_wait_s`` and ``machine_busy_s``.
        """
        self.blocked_s: defaultdict[str, float] = defaultdict(float)
        """For each process that generates load: how long it was blocked, measured as the total delay of a periodic
        timer.
        """
        self.late_micros: Counter[int] = Counter()
        """Counts an open loop's requests by how many µs late they were sent. ``queued`` requests are not included."""
        self.counts: Counter[str] = Counter()
        """Further counters, by name.

        The keys are BY_LOCUST, STREAMS and LIGHT. A test at a fixed rate also has ``queued`` and ``unsent`` for its
        requests, and ``added`` for the users that were added to keep the rate.
        """
        self.empty: Counter[str] = Counter()
        """The number of successful reads that found nothing, by kind: ``get`` or ``scan``."""
        self.messages: dict[tuple[str, str], str] = {}
        """The text of the first failure of a locustfile's own requests, by its name and its code."""
        self.nodes: Nodes = {}
        """The CPU and memory usage of the nodes. It is filled in only when the window is checked against
        requirements.
        """
        self.due = 0.0
        """The number of requests that should have been sent at the requested rate.

        Only the process that sets the rate counts them, not a worker.
        """
        self.user_s = 0.0
        """The total running time of all Locust users. Only the process that leads the test counts it, not a worker."""

    @property
    def seconds(self) -> float:
        return max(self.ended_s - self.began_s, 1e-9)

    @property
    def rate_per_s(self) -> float:
        return self.latencies.rate_per_s(self.seconds)

    @property
    def generator_share(self) -> float:
        """The share of a core that the busiest process used."""
        return max(self.cpu_s.values(), default=0) / self.seconds

    @property
    def late_s(self) -> float:
        """The sum of the delays with which requests were sent after their scheduled times."""
        return sum(micros * count for micros, count in self.late_micros.items()) / 1e6

    @property
    def late_p99_ms(self) -> float:
        return self._late_ms(99)

    def _late_ms(self, per_cent: float) -> float:
        return (percentile(per_cent, self.late_micros) or 0) / 1e3

    @property
    def was_late(self) -> bool:
        """Whether the generator's own lateness dominates the median or the p99 of the latencies."""
        return any(
            self._late_ms(at) > max(LATE_MS_MAX, LATE_SHARE_MAX * (self.latencies.percentile_ms(at) or 0))
            for at in (50, 99)
        )

    def begin(self, now_s: float) -> None:
        """Restart the measurement period at ``now_s``. Earlier requests stay counted, but as outside the period."""
        self.began_s = now_s
        self.latencies.put_outside()
        self.by_node = LatenciesByNode()
        for name in BY_PROCESS:
            getattr(self, name).clear()
        self.due = 0.0
        self.late_micros.clear()
        del self.counts["queued"], self.counts["unsent"]

    def sent(self, late_s: float) -> None:
        """Count a request that is sent ``late_s`` after its scheduled time."""
        self.late_micros[rounded(int(late_s * 1e6))] += 1

    def encode(self) -> dict[str, Any]:
        """Return the measurements as plain values, for the master's ``add``."""
        own = {"late": list(self.late_micros.items()), "loop": dict(self.counts), "by_node": self.by_node.encode()}
        own |= {name: dict(getattr(self, name)) for name in BY_PROCESS}
        times = {name: [*getattr(self, name).items()] for name in ("failed_at", "last_s", "answered", "pauses_s")}
        return self.latencies.encode() | own | times | {"empty": dict(self.empty), "messages": [*self.messages.items()]}

    def add(self, encoded: dict[str, Any], *, is_later: bool = False) -> None:
        """Add the measurements that a worker's ``encode`` returned. ``is_later`` says that the period had already
        ended.
        """
        self.latencies.add(encoded, is_later=is_later)
        self.by_node.add(encoded.get("by_node", ()))
        self.failed_at.update({tuple(key): count for key, count in encoded["failed_at"]})
        self.answered.update({tuple(key): count for key, count in encoded.get("answered", ())})
        greatest: dict[Any, float]
        for greatest, pairs in ((self.last_s, encoded["last_s"]), (self.pauses_s, encoded.get("pauses_s", ()))):
            for key, seconds in pairs:
                greatest[tuple(key)] = max(seconds, greatest.get(tuple(key), 0))
        for name in BY_PROCESS:
            for process, seconds in encoded.get(name, {}).items():
                getattr(self, name)[process] += seconds
        self.late_micros.update(dict(encoded["late"]))
        self.counts.update(encoded["loop"])
        self.empty.update(encoded.get("empty", {}))
        for (name, code), text in encoded.get("messages", ())[: MESSAGES_MAX - len(self.messages)]:
            self.messages.setdefault((name, code), text)

    def empty_lines(self) -> Iterator[str]:
        """Yield a line for each kind of read that found nothing. Such reads are fast whatever the value size."""
        for kind, count in sorted(self.empty.items()):
            reads = max(count, self.latencies.successes(f"kv:{kind}") + self.latencies.successes("kv:rmw"))
            yield f"{count:,} of {reads:,} {kind}s ({count / reads:.1%}) found no value, and count as successes"

    def generator_line(self) -> str:
        """Return a line that names the generator, with its CPU use and punctuality."""
        parts = [f"{'light' if self.counts[LIGHT] else "Locust's users"}, {self.generator_share:.0%} of a core"]
        if self.late_micros:
            free = "connection" if self.counts[LIGHT] else "user"
            requests = f"requests that had a free {free}" if self.counts["queued"] else "requests"
            parts.append(f"99% of the {requests} were sent within {wording.number(self.late_p99_ms)} ms of schedule")
        if added := self.counts["added"]:
            parts.append(f"{counted(added, 'user')} added to keep the rate")
        return f"load generator: {'; '.join(parts)}"

    def generator_warnings(self) -> Iterator[Caveat]:
        """Yield a warning for each way in which the load generator has distorted the results."""
        latency = (Affects.LATENCY,)
        both = (Affects.LATENCY, Affects.THROUGHPUT)
        if self.generator_share > GENERATOR_SHARE_MAX:
            less = "a lower --dkv-rate" if self.late_micros else "fewer users"
            text = f"the load generator was too busy: its queueing inflates the latencies. Use {less} or --processes."
            yield Caveat(text, latency if self.late_micros else both, is_generator_delay=True)
        elif self.was_late:
            text = "Locust fell behind schedule, which inflates the whole test's latencies. Give it its own CPU core."
            yield Caveat(text, latency, is_generator_delay=True)
        unsent = self.counts["unsent"]
        if queued := self.counts["queued"]:
            lack = "connections could be used" if self.counts[LIGHT] else "users could be added"
            text = f"no more {lack}: {queued:,} requests waited for one, which inflates their latencies."
            yield Caveat(f"{text} {unsent:,} were never sent.", both) if unsent else Caveat(text, latency)
        elif unsent > self.latencies.successes() / 100:
            text = f"the load generator was behind: {unsent:,} requests were never sent."
            yield Caveat(text, both, is_generator_delay=True)
