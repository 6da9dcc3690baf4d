"""Computes the throughput and latency of clients' requests from two readings of each node's ``/metrics``. No I/O.

Percentiles are estimated from a histogram in which each bucket's upper bound is twice the previous one. A p99 is
therefore off by at most a factor of two. It is usually much closer, because it is interpolated within its bucket.
"""

import re
from collections import Counter, defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import pairwise

import msgspec

Buckets = Mapping[float, float]
"""A cumulative histogram: for each upper bound in seconds, the number of durations at or below it."""

OPERATORS = frozenset(
    {"/status", "/nodes", "/hashkv", "/metrics", "/livez", "/readyz", "/leader", "/v1/shards", "/v1/top"}
)
"""The routes that the harness itself calls, which do not count as clients' traffic."""
ROUND_S = 2.0
"""The interval between two readings of the nodes' metrics. All nodes are read at each multiple of this interval."""
_LABEL = re.compile(r'(\w+)="([^"]*)"')
_REQUESTS = "dkv_http_requests_total{"
_DURATIONS = "dkv_http_request_duration_seconds_bucket{"
_COMMITS = "dkv_raft_commit_duration_seconds_bucket{"
_FORWARDED = "dkv_http_bundled_writes_total "
_COMMANDS = "dkv_command_duration_seconds_bucket{"
_KEYS = ("dkv_group_keys{", "dkv_kv_keys ")
_MEMORY = "dkv_kv_memory_bytes "
_MEMORY_LIMIT = "dkv_kv_memory_limit_bytes "


@dataclass(frozen=True, slots=True)
class Meters:
    """One reading of a node's request and commit counters from ``/metrics``.

    ``requests`` is keyed by (route, method, status code), and ``durations`` by route. ``forwarded_writes`` counts the
    writes that other nodes forwarded to this node. Such a write is counted in the ``requests`` of both nodes.

    ``commands`` has the durations of all commands by their kind, "read" or "write". ``keys`` is by Raft group, and has
    the sum of the node's groups under "".
    """

    at_s: float
    requests: Mapping[tuple[str, str, str], float] = field(default_factory=dict)
    durations: Mapping[str, Buckets] = field(default_factory=dict)
    commits: Buckets = field(default_factory=dict)
    forwarded_writes: float = 0.0
    commands: Mapping[str, Buckets] = field(default_factory=dict)
    keys: Mapping[str, int] = field(default_factory=dict)
    memory_bytes: int = 0
    memory_limit_bytes: int = 0


class Pace(msgspec.Struct, frozen=True):
    """A throughput per second, with its latency percentiles. The latencies are None if nothing was counted."""

    per_s: float = 0.0
    p50_s: float | None = None
    p99_s: float | None = None


class Answers(msgspec.Struct, frozen=True):
    """The number of replies per second for one combination of HTTP method and status code."""

    method: str
    code: str
    per_s: float


class Route(msgspec.Struct, frozen=True):
    """The throughput and latency of one HTTP route, summed over all nodes."""

    route: str
    pace: Pace
    answers: tuple[Answers, ...]


class Traffic(msgspec.Struct, frozen=True):
    """The request statistics of the whole cluster.

    ``writes`` has the throughput of committed log entries, and their latency from proposal to commit. ``kinds`` has the
    clients' commands as "read" and "write", if there have been such.
    """

    writes: Pace = Pace()
    routes: tuple[Route, ...] = ()
    kinds: dict[str, Pace] = {}


class StoreSize(msgspec.Struct, frozen=True):
    """The cluster's keys, and the memory that they take at the fullest node, with its limit."""

    keys: int
    memory_bytes: int
    limit_bytes: int


def read(text: str, at_s: float) -> Meters:
    """Parse the metrics about clients' requests, commits and the store's size out of Prometheus' text format."""
    requests: dict[tuple[str, str, str], float] = {}
    durations: dict[str, dict[float, float]] = {}
    commits: dict[float, float] = {}
    commands: dict[str, dict[float, float]] = {}
    keys: dict[str, int] = {}
    singles = dict.fromkeys((_FORWARDED, _MEMORY, _MEMORY_LIMIT), 0.0)
    for line in text.splitlines():
        if not line.startswith((_REQUESTS, _DURATIONS, _COMMITS, _COMMANDS, *_KEYS, *singles)):
            continue
        labels = dict(_LABEL.findall(line))
        count = float(line.rpartition(" ")[2])
        if line.startswith(_KEYS):
            keys[labels.get("group", "")] = int(count)
        elif line.startswith(tuple(singles)):
            singles[line[: line.index(" ") + 1]] = count
        elif line.startswith(_COMMANDS):
            of_kind = commands.setdefault(labels["kind"], {})
            bound_s = float(labels["le"])
            of_kind[bound_s] = of_kind.get(bound_s, 0.0) + count
        elif line.startswith(_COMMITS):
            bound_s = float(labels["le"])
            commits[bound_s] = commits.get(bound_s, 0.0) + count  # The node's Raft groups are added up.
        elif labels["route"] in OPERATORS:
            continue
        elif line.startswith(_REQUESTS):
            requests[labels["route"], labels["method"], labels["code"]] = count
        else:
            durations.setdefault(labels["route"], {})[float(labels["le"])] = count
    memory_bytes = int(singles[_MEMORY])
    limit_bytes = int(singles[_MEMORY_LIMIT])
    return Meters(at_s, requests, durations, commits, singles[_FORWARDED], commands, keys, memory_bytes, limit_bytes)


def store_size(readings: Collection[Meters]) -> StoreSize | None:
    """Return the store's size from the nodes' readings, or None if no node knows it yet."""
    fullest = max(readings, key=lambda each: each.memory_bytes, default=None)
    if fullest is None or not fullest.memory_limit_bytes:
        return None
    groups = {group for each in readings for group in each.keys if group} or {""}
    keys = sum(max(each.keys.get(group, 0) for each in readings) for group in groups)
    return StoreSize(keys, fullest.memory_bytes, fullest.memory_limit_bytes)


def round_of(at_s: float) -> int:
    """Return the number of the ``ROUND_S`` interval that contains ``at_s``. Metrics are read once per interval."""
    return int(at_s // ROUND_S)


def traffic(before: Mapping[str, Meters], after: Mapping[str, Meters]) -> Traffic:
    """Return the traffic between two readings, summed over the nodes that are in both."""
    rates: defaultdict[tuple[str, str, str], float] = defaultdict(float)
    durations: dict[str, Counter[float]] = {}
    commits: Counter[float] = Counter()
    commits_per_s = 0.0
    commands: dict[str, Counter[float]] = {}
    commands_per_s: defaultdict[str, float] = defaultdict(float)
    for name, now in after.items():
        was = before.get(name)
        if was is None or now.at_s <= was.at_s:
            continue
        elapsed_s = now.at_s - was.at_s
        for key, count in grown(was.requests, now.requests).items():
            rates[key] += count / elapsed_s
        for route, buckets in now.durations.items():
            durations.setdefault(route, Counter()).update(grown(was.durations.get(route, {}), buckets))
        new = grown(was.commits, now.commits)
        commits.update(new)
        commits_per_s += max(new.values(), default=0.0) / elapsed_s
        for kind, buckets in now.commands.items():
            new = grown(was.commands.get(kind, {}), buckets)
            commands.setdefault(kind, Counter()).update(new)
            commands_per_s[kind] += max(new.values()) / elapsed_s
    kinds = {kind: _pace(commands_per_s[kind], buckets) for kind, buckets in commands.items()}
    return Traffic(_pace(commits_per_s, commits), _routes(rates, durations), kinds)


def grown[Key](before: Mapping[Key, float], after: Mapping[Key, float]) -> dict[Key, float]:
    """Return by how much each counter went up.

    If any went down, the process was restarted, and all are taken to have begun at zero.
    """
    restarted = any(after.get(key, 0.0) < count for key, count in before.items())
    return {key: count if restarted else count - before.get(key, 0.0) for key, count in after.items()}


def quantile(buckets: Buckets, share: float) -> float | None:
    """Return the duration below which the fraction ``share`` of all durations lie, or None if there are none.

    The last bucket has no upper bound, so a quantile in it is reported as its lower bound.
    """
    total = max(buckets.values(), default=0.0)
    if not total:
        return None
    wanted = share * total
    steps = [(0.0, 0.0), *sorted(buckets.items())]
    for (low_s, below), (high_s, count) in pairwise(steps):
        if count >= wanted and count > below:
            return low_s if high_s == float("inf") else low_s + (high_s - low_s) * (wanted - below) / (count - below)
    return None


def _routes(rates: Mapping[tuple[str, str, str], float], durations: Mapping[str, Buckets]) -> tuple[Route, ...]:
    by_route: dict[str, list[Answers]] = {}
    for (route, method, code), per_s in sorted(rates.items()):
        if per_s > 0:
            by_route.setdefault(route, []).append(Answers(method, code, per_s))
    found = [
        Route(route, _pace(_total(answers), durations.get(route, {})), tuple(answers))
        for route, answers in by_route.items()
    ]
    return tuple(sorted(found, key=lambda row: -row.pace.per_s))


def _total(answers: Sequence[Answers]) -> float:
    return sum(row.per_s for row in answers)


def _pace(per_s: float, buckets: Buckets) -> Pace:
    return Pace(per_s, quantile(buckets, 0.5), quantile(buckets, 0.99))
