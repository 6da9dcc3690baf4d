"""A load test second by second: the users' requests, and the cluster's leader, faults and resource use. Pure.

Times are those of ``shared_clock``.
"""

import zlib
from array import array
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import accumulate, chain, pairwise
from typing import Any, NamedTuple

import msgspec

from dkv_harness.load.counters.by_name import LongestByName
from dkv_harness.load.counters.by_second import BySecond
from dkv_harness.load.counters.latency import coarser, rounded
from dkv_harness.load.counters.resources import Resources
from dkv_harness.load.counters.shares import Shares
from dkv_harness.results.percentiles import percentile
from dkv_harness.survey.survey import Health

BITS = 7
"""The number of leading bits to which a latency is rounded.

The error is at most 1 %, and one second's requests have only a few hundred distinct values.
"""
UNCOMPRESSED_S = 30
"""The age in seconds from which a second's latency histogram is compressed.

That shrinks it from up to 10 KB for each worker to about 300 bytes in total.
"""
FIGURES_MAX = 2_000
"""The maximum number of chart points whose statistics are cached.

A chart has 600 points, but the time that each covers changes as the test goes on.
"""
LEADS = "leads"
JOINS = "joins"
LEAVES = "leaves"
SILENT = "does not answer"
STARTING = "starting"
LEADERLESS = "no leader"


class Second(NamedTuple):
    """The requests that ended in one or more seconds. ``micros`` counts the successful ones by latency in µs."""

    failed: int
    micros: Counter[int]

    @property
    def succeeded(self) -> int:
        return self.micros.total()

    def percentile_ms(self, per_cent: float) -> float | None:
        """Return a percentile of the successes; None if there was none."""
        micros = percentile(per_cent, self.micros)
        return None if micros is None else micros / 1_000


class Condition(NamedTuple):
    """A state of the cluster that lasts for a while: a fault such as "n2 paused", or a fact such as "n1 leads"."""

    label: str
    is_fault: bool = True
    node: str = ""
    state: str = ""

    @classmethod
    def of(cls, node: str, state: str) -> Condition:
        """Return the condition that one node is in ``state``."""
        return cls(f"{node} {state}", state not in (LEADS, JOINS, LEAVES), node, state)


class Headline(NamedTuple):
    """The first line of ``dkv-harness status``. ``health`` is None if too little is known to judge the cluster."""

    text: str
    health: Health | None = None


class Leader(NamedTuple):
    """A Raft group's leader. ``term`` is 0 if the system reports none."""

    node: str
    term: int


class Elections(NamedTuple):
    """``number`` elections of one group, between the last poll that saw the old leader and the first with the new."""

    from_s: float
    to_s: float
    number: int


@dataclass(frozen=True, slots=True)
class Poll:
    """The result of one poll of the cluster. Two polls are equal if they found the same conditions and voters.

    ``voters`` is None if no leader has reported them. ``nodes`` are the cluster's nodes, as the conditions name them.
    """

    conditions: Sequence[Condition]
    voters: Collection[str] | None = None
    nodes: Sequence[str] = field(default=(), compare=False)
    headline: Headline | None = field(default=None, compare=False)
    leaders: Mapping[int, Leader] = field(default_factory=dict, compare=False)
    """The leader of each group that has one, by the group's number."""


class Usage(NamedTuple):
    """A node's CPU time since it started, and its resident memory."""

    cpu_s: float
    memory_bytes: int


@dataclass(slots=True)
class Span:
    """The period during which a cluster condition, such as "n2 paused", was observed.

    It starts at the first poll that saw the condition. It ends at the first poll that no longer saw it, or else at the
    latest poll.
    """

    condition: Condition
    from_s: float
    to_s: float

    def when(self, zero_s: float) -> str:
        """The span as text, in seconds since ``zero_s``."""
        end = f" to {self.to_s - zero_s:.1f}" if self.to_s > self.from_s else ""
        return f"{self.from_s - zero_s:.1f}{end} s"


@dataclass(slots=True)
class Membership:
    """The time for which a node belonged to the cluster: from the first poll that listed it to the last."""

    node: str
    from_s: float
    to_s: float


class Timeline:
    """Requests, conditions and resource use over time.

    It grows by about 2 MB per hour at any rate, so it is filled only if it will be shown.
    """

    def __init__(self) -> None:
        self.shares = Shares()
        self.resources = Resources()
        self.by_name = LongestByName()
        self.watchers: defaultdict[str, BySecond] = defaultdict(BySecond)
        """The number of open watches at each node in each second. It is recorded only in a test with ``FleetUser``."""
        self.users: dict[int, int] = {}
        self.spans: list[Span] = []
        self.memberships: list[Membership] = []
        self.headline: Headline | None = None
        """The cluster's status line from the latest poll."""
        self.elections: list[Elections] = []
        self._leaders: dict[int, tuple[Leader, float]] = {}
        """Each group's latest leader, and when a poll last saw it."""
        self.cores: defaultdict[str, BySecond] = defaultdict(BySecond)
        self.memory_bytes: defaultdict[str, BySecond] = defaultdict(BySecond)
        self._succeeded = BySecond()
        self._failed: Counter[int] = Counter()
        self._packed: defaultdict[int, array[int]] = defaultdict(lambda: array("Q"))
        """For each finished second, a flat array of pairs: a latency in µs, and the number of requests with it."""
        self._compressed: dict[int, bytes] = {}
        self._figures: dict[range, tuple[float, tuple[int, int, dict[float, float | None]]]] = {}
        self._at_s = 0
        self._micros: defaultdict[int, int] = defaultdict(int)
        self._open: dict[Condition, Span] = {}
        self._members: dict[str, Membership] = {}
        self._voters: Collection[str] | None = None
        self._used: dict[str, tuple[float, Usage]] = {}

    @property
    def zero_s(self) -> int:
        """The time from which the chart, the table and the kept files count."""
        return next(iter(self.users), 0)

    def begin_at(self, zero_s: int) -> None:
        """Make the timeline start at ``zero_s``, a time that has just passed, and drop the poll results from
        before it.
        """
        self.users = {zero_s: 0} | {at_s: count for at_s, count in self.users.items() if at_s >= zero_s}
        self.spans = list(self._open.values())
        self.memberships = list(self._members.values())
        periods: list[Span | Membership] = [*self.spans, *self.memberships]
        for period in periods:
            period.from_s = max(period.from_s, zero_s)
            period.to_s = max(period.to_s, zero_s)

    def request(self, now_s: float, took_ms: float, *, failed: bool) -> None:
        """Count a request that ended at ``now_s``."""
        if int(now_s) != self._at_s:
            self._move_to(now_s)
        if failed:
            self._failed[self._at_s] += 1
        else:
            self._micros[rounded(int(took_ms * 1_000), BITS)] += 1

    def add_successes(self, now_s: float, micros: Mapping[int, int]) -> None:
        """Count successes that ended in the second of ``now_s``, by their latencies in µs."""
        if int(now_s) != self._at_s:
            self._move_to(now_s)
        coarser(micros, BITS, self._micros)

    def _move_to(self, now_s: float) -> None:
        self._pack()
        self._at_s = int(now_s)

    def _pack(self) -> None:
        for micros, count in self._micros.items():
            self._packed[self._at_s].extend((max(micros, 0), count))
        if self._micros:
            self._succeeded.add(self._at_s, sum(self._micros.values()))
        self._micros.clear()

    def during(self, seconds: Iterable[int]) -> Second:
        """Return the combined counts of the requests that ended in these seconds."""
        self._pack()
        failed = 0
        micros = Counter[int]()
        for at_s in seconds:
            failed += self._failed[at_s]
            if at_s in self._compressed:
                micros.update(_decompress(self._compressed[at_s]))
            packed = self._packed.get(at_s, ())
            for latency, count in zip(packed[::2], packed[1::2], strict=True):
                micros[latency] += count
        return Second(failed, micros)

    def figures(self, seconds: range) -> tuple[int, int, dict[float, float | None]]:
        """Return these seconds' successes, failures, and latencies in ms by percentile (50, 99 and 100).

        The result is cached until more requests arrive for these seconds, because the web UI keeps asking for the whole
        chart while this process generates load.
        """
        self._pack()
        version = sum(self._succeeded.during(seconds)) + sum(self._failed.get(at_s, 0) for at_s in seconds)
        if len(self._figures) > FIGURES_MAX:
            del self._figures[next(iter(self._figures))]
        if seconds not in self._figures or self._figures[seconds][0] != version:
            requests = self.during(seconds)
            percentiles_ms = {per_cent: requests.percentile_ms(per_cent) for per_cent in (50.0, 99.0, 100.0)}
            self._figures[seconds] = version, (requests.succeeded, requests.failed, percentiles_ms)
        return self._figures[seconds][1]

    def take(self) -> list[Sequence[Any]]:
        """Remove the requests, and return them as plain values for the master's ``add``."""
        self._pack()
        times = set(chain(self._failed, self._packed))
        return [(at_s, self._failed.pop(at_s, 0), list(self._packed.pop(at_s, ()))) for at_s in times]

    def add(self, rows: Iterable[Sequence[Any]]) -> None:
        """Add the requests that a worker's ``take`` returned."""
        for at_s, failed, packed in rows:
            if failed:
                self._failed[at_s] += failed
            self._succeeded.add(at_s, sum(packed[1::2]))
            self._packed[at_s].extend(packed)

    def _compress_old_seconds(self) -> None:
        while len(self._packed) > UNCOMPRESSED_S:
            at_s = next(iter(self._packed))
            self._compressed[at_s] = _compress(self.during([at_s]).micros)
            del self._packed[at_s]

    def note_poll(
        self, now_s: float, conditions: Collection[Condition], users: int, voters: Collection[str] | None = None
    ) -> None:
        """Record one poll of the cluster. ``conditions`` is the complete set of conditions that hold now.

        If a voter has joined or left since the previous poll, that is recorded as a span of length 0.
        """
        self._compress_old_seconds()
        for at_s in range(next(reversed(self.users), int(now_s) - 1) + 1, int(now_s)):
            self.users[at_s] = users  # A poll can take longer than a second.
        self.users[int(now_s)] = users
        for span in self._open.values():
            span.to_s = now_s
        self._open = {condition: span for condition, span in self._open.items() if condition in conditions}
        for condition in conditions:
            if condition not in self._open:
                self._open[condition] = Span(condition, now_s, now_s)
                self.spans.append(self._open[condition])
        if voters is not None:
            before = voters if self._voters is None else self._voters
            changes = [Condition.of(name, JOINS) for name in voters if name not in before]
            changes += [Condition.of(name, LEAVES) for name in before if name not in voters]
            self.spans += [Span(change, now_s, now_s) for change in changes]
            self._voters = voters

    def note_leaders(self, now_s: float, leaders: Mapping[int, Leader]) -> None:
        """Record the elections since the last poll. A higher term shows one even if the same node has won."""
        for group, leader in leaders.items():
            before, seen_s = self._leaders.get(group, (leader, now_s))
            if leader.term < before.term:  # A deposed leader does not know it yet.
                continue
            if leader != before:
                self.elections.append(Elections(seen_s, now_s, max(1, leader.term - before.term)))
            self._leaders[group] = leader, now_s

    @property
    def has_seen_leader(self) -> bool:
        """It is false for a system without leaders, and if the nodes' status may not be read."""
        return bool(self._leaders)

    @property
    def lacks_leader(self) -> bool:
        """Whether the cluster has had a leader, and has none now."""
        return self.has_seen_leader and not any(condition.state == LEADS for condition in self._open)

    def note_cluster(self, now_s: float, nodes: Sequence[str], headline: Headline | None) -> None:
        """Record the cluster's nodes and its status line. If ``nodes`` is empty, the known members stay members."""
        self.headline = headline
        for node in nodes:
            if node not in self._members:
                self._members[node] = Membership(node, now_s, now_s)
                self.memberships.append(self._members[node])
        if nodes:
            self._members = {node: self._members[node] for node in nodes}
        for membership in self._members.values():
            membership.to_s = now_s

    def used(self, now_s: float, usage: Mapping[str, Usage]) -> None:
        """Record some nodes' usage. A node's CPU time since its last record is spread over the seconds in between."""
        for node, now in usage.items():
            before_s, before = self._used.get(node, (now_s, now))
            self._used[node] = now_s, now
            if now.cpu_s >= before.cpu_s:  # Otherwise the node has restarted.
                for at_s in range(int(before_s), int(now_s)):
                    self.cores[node][at_s] = (now.cpu_s - before.cpu_s) / (now_s - before_s)
                    self.memory_bytes[node][at_s] = now.memory_bytes


def _compress(micros: Mapping[int, int]) -> bytes:
    """Compress a latency histogram with zlib.

    The data is the differences between the sorted latencies, followed by the counts. The differences compress well
    because they have few distinct values.
    """
    latencies = sorted(micros)
    numbers = [later - earlier for earlier, later in pairwise([0, *latencies])]
    numbers += [micros[latency] for latency in latencies]
    return zlib.compress(msgspec.msgpack.encode(numbers))


def _decompress(compressed: bytes) -> dict[int, int]:
    numbers = msgspec.msgpack.decode(zlib.decompress(compressed))
    half = len(numbers) // 2
    return dict(zip(accumulate(numbers[:half]), numbers[half:], strict=True))
