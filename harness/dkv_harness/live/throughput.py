"""Computes the cluster's throughput and p99 latency over time, from the nodes' own counters. It does no I/O.

Time is divided into intervals called *rounds*. The counters of all nodes are read at the start of each round, and a
``Step`` is the difference between two rounds. Because all nodes are read together, the total shows no false dip or
spike when clients switch nodes, as they do after a change of leader.

When a node's process exits, its counts since the last reading are lost. If it was serving requests, the throughput of
that step is reported as unknown, not as zero.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import msgspec

from dkv_harness.live.meters import ROUND_S, Meters, grown, quantile, round_of
from dkv_harness.live.polls import KEPT_S, Poll

LONG_ROUTES = frozenset({"/v1/watch", "/v1/wait/{key}", "/v1/backup"})
"""The routes of long-running requests, which are excluded from the throughput.

Such a request is counted when it ends, and it may end because of an outage.
"""
RESULT_CODES = frozenset({"304", "404", "409", "412"})
"""The HTTP status codes other than 2xx that still mean that a request was served, such as 404 for a missing key."""
BUSY_CODE = "429"

Process = tuple[str, int | None]
"""A node's name and process id. A restarted node is another process, whose counters begin at zero."""


class Load(msgspec.Struct, frozen=True):
    """The throughput and latency of the clients' requests at all nodes together.

    Redirects count as neither served nor failed. ``p99_s`` covers all replies, including errors and redirects. It is
    None if there was no reply.
    """

    served_per_s: float
    failed_per_s: float
    commits_per_s: float
    p99_s: float | None


class Step(msgspec.Struct, frozen=True):
    """One point of the throughput chart: the load between two readings of the counters, or None if it is unknown."""

    since_s: float
    until_s: float
    load: Load | None


@dataclass(frozen=True, slots=True)
class _Counts:
    """The increase of one node process's request counters between two readings."""

    served: float
    failed: float
    commits: float
    durations: Mapping[float, float]


@dataclass(frozen=True, slots=True)
class _Round:
    """The readings of all nodes' counters in one measurement interval.

    ``readings`` has an entry for each running process, which is None if the process did not answer.
    """

    at_s: float
    readings: Mapping[Process, Meters | None]


class Throughput:
    """Computes the points of the throughput chart (``steps``) for the last KEPT_S, oldest first.

    Call ``see`` with each poll of the cluster, in order.
    """

    def __init__(self) -> None:
        self.steps: tuple[Step, ...] = ()
        self._last: _Round | None = None
        self._readings: dict[Process, Meters] = {}
        """The counter readings of the current measurement interval, by process.

        A reading stays valid even if its process exits or is paused before the interval is evaluated.
        """
        self._counting: set[Process] = set()
        """The node processes whose request counters cannot be assumed to start from zero.

        These are the processes that were read before, or that were already running when the monitoring began. Any other
        process is new, so its first reading is its whole increase.
        """
        self._serving: set[Process] = set()
        """The node processes that are probably serving requests. If one of them cannot be read, the throughput is
        unknown.

        A process is included if it served requests in its last measured interval, or has been a leader since then.
        """

    def see(self, poll: Poll) -> None:
        """Process the next poll of the cluster, and add a point to ``steps`` if one is due.

        Each measurement interval is evaluated in its second half, so that slow nodes have had time to answer.
        """
        leaders = poll.survey.group_leaders.values()
        self._serving |= {(member.name, member.pid) for member in poll.survey.members if member.name in leaders}
        self._readings = _readings_of_round(self._readings, poll)
        is_evaluated = self._last is not None and round_of(self._last.at_s) == round_of(poll.at_s)
        if is_evaluated or poll.at_s % ROUND_S < ROUND_S / 2:
            return
        now = _round(poll, self._readings)
        existing = {*now.readings, *((member.name, member.pid) for member in poll.survey.members)}
        if self._last is None:
            self._counting = set(existing)
        else:
            kept = (step for step in self.steps if step.until_s > poll.at_s - KEPT_S)
            self.steps = (*kept, self._step(self._last, now))
        self._counting |= {process for process, reading in now.readings.items() if reading is not None}
        self._counting &= existing
        self._serving &= existing
        self._last = now

    def _step(self, before: _Round, after: _Round) -> Step:
        measured: dict[Process, _Counts] = {}
        for process, reading in after.readings.items():
            earlier = before.readings.get(process) if process in self._counting else Meters(before.at_s)
            if earlier is not None and reading is not None:
                measured[process] = _counts(earlier, reading)
        unmeasured = {*before.readings, *after.readings} - measured.keys()
        is_known = not unmeasured or (bool(measured) and unmeasured.isdisjoint(self._serving))
        self._serving -= measured.keys()
        self._serving |= {process for process, counts in measured.items() if counts.served or counts.commits}
        load = _load(list(measured.values()), after.at_s - before.at_s) if is_known else None
        return Step(before.at_s, after.at_s, load)


def _running(poll: Poll) -> list[Process]:
    return [(name, poll.survey.member(name).pid) for name in poll.survey.running]


def _readings_of_round(earlier: Mapping[Process, Meters], poll: Poll) -> dict[Process, Meters]:
    """Return each process's counter reading for the measurement interval in which ``poll`` was taken.

    The readings come from ``poll`` itself, and from those in ``earlier`` that belong to the same interval.
    """
    own = {(name, pid): poll.meters[name] for name, pid in _running(poll) if name in poll.meters}
    number = round_of(poll.at_s)
    return {process: meters for process, meters in {**earlier, **own}.items() if round_of(meters.at_s) == number}


def _round(poll: Poll, readings: Mapping[Process, Meters]) -> _Round:
    at_s = min((meters.at_s for meters in readings.values()), default=poll.at_s)
    return _Round(at_s, {**dict.fromkeys(_running(poll)), **readings})


def _counts(before: Meters, after: Meters) -> _Counts:
    by_code: Counter[str] = Counter()
    for (route, _, code), count in grown(before.requests, after.requests).items():
        if _is_measured(route):
            by_code.update({code: count})
    durations: Counter[float] = Counter()
    for route in filter(_is_measured, after.durations):
        durations.update(grown(before.durations.get(route, {}), after.durations[route]))
    served = sum(count for code, count in by_code.items() if code.startswith("2") or code in RESULT_CODES)
    failed = sum(count for code, count in by_code.items() if code.startswith("5") or code == BUSY_CODE)
    forwarded = after.forwarded_writes - before.forwarded_writes  # The nodes that forwarded them count them too.
    commits = max(grown(before.commits, after.commits).values(), default=0.0)
    return _Counts(max(0.0, served - forwarded), failed, commits, durations)


def _is_measured(route: str) -> bool:
    """Whether requests to this HTTP route count as clients' reads and writes.

    Long-running requests do not count, and neither do the routes by which nodes join and leave.
    """
    return (route == "/" or route.startswith("/v1/")) and route not in LONG_ROUTES


def _load(nodes: Sequence[_Counts], elapsed_s: float) -> Load:
    durations: Counter[float] = Counter()
    for node in nodes:
        durations.update(node.durations)
    return Load(
        served_per_s=sum(node.served for node in nodes) / elapsed_s,
        failed_per_s=sum(node.failed for node in nodes) / elapsed_s,
        commits_per_s=sum(node.commits for node in nodes) / elapsed_s,
        p99_s=quantile(durations, 0.99),
    )
