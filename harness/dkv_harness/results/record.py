"""``Result`` holds all results of a load test. A saved run stores it as ``result.json``. Pure.

It stores histograms instead of percentiles, so that the terminal output, the report, ``measure`` and ``compare`` can
all compute any percentile and get the same value. ``recording`` writes and reads it.
"""

from collections.abc import Iterable, Mapping
from enum import StrEnum

import msgspec

from dkv_harness.results import percentiles, wording
from dkv_harness.results.causes import Diagnosis, Profile
from dkv_harness.results.event_result import EventResult
from dkv_harness.results.load_record import LoadRecord

PERCENTILES = {"p50": 50, "p90": 90, "p99": 99, "p99.9": 99.9, "max": 100}
BRIEF_HEADS = ("per s", "p50", "p99", "max", "failed")
MARK = "*"
MARK_LEGEND = f"{MARK} marks a result that a warning affects."


class Requests(msgspec.Struct, frozen=True, kw_only=True):
    """The counts and latencies of some of a test's requests, over its whole measured time.

    A histogram maps a time in microseconds to a number of requests. ``waits_us`` has the requests that failed or were
    still open; ``percentiles`` explains how they count.
    """

    succeeded: int = 0
    failed: int = 0
    rate_per_s: float = 0.0
    answers_us: dict[int, int] = {}
    waits_us: dict[int, int] = {}

    def percentile_ms(self, per_cent: float) -> float | None:
        """Return a percentile of the latency; None if no request was answered."""
        micros = percentiles.percentile(per_cent, self.answers_us, self.waits_us)
        return None if micros is None else micros / 1e3


class NodeRequests(msgspec.Struct, frozen=True):
    """The requests of dkv's users that one node has answered."""

    reads: Requests = Requests()
    writes: Requests = Requests()


class Affects(StrEnum):
    """The kinds of result that a warning can mark as unreliable."""

    LATENCY = "latency"
    THROUGHPUT = "throughput"
    LIMIT = "limit"
    EVENTS = "events"


class Caveat(msgspec.Struct, frozen=True):
    """A warning that a test's results are less meaningful than they seem. It does not change the exit code."""

    text: str
    affects: tuple[Affects, ...] = ()
    is_generator_delay: bool = False
    """Whether it says that the load generator, and not the cluster, made the results worse."""


class FailureMessage(msgspec.Struct, frozen=True):
    """The message of the first failed request with a given request name and failure code.

    Secrets in it are masked, and a long message is truncated.
    """

    name: str
    code: str
    text: str

    def __str__(self) -> str:
        code = "" if self.text.startswith(self.code) else f"{self.code}: "
        return f"{self.name} first failed with {code}{self.text}"


class SearchStep(msgspec.Struct, frozen=True):
    """One step of a search for the limit. ``missed`` is empty if the step met the requirement."""

    offered_per_s: int
    requests: Requests
    missed: tuple[str, ...] = ()


class StageResult(msgspec.Struct, frozen=True):
    """The requests that ended during one stage of a varying rate, which moved from one level to another."""

    number: int
    from_per_s: int
    to_per_s: int
    duration_s: float
    requests: Requests


class Limit(msgspec.Struct, frozen=True):
    """The result of ``--dkv-find-limit``: the highest throughput that met ``requirement``, or 0 if none did.

    ``limited_by`` describes the bottleneck, in a phrase such as "the machine, whose …".
    """

    rate_per_s: float
    requirement: str
    limited_by: str
    steps: tuple[SearchStep, ...] = ()


class Result(msgspec.Struct, frozen=True, kw_only=True):
    """All results of one load test.

    With ``--dkv-find-limit``, the request statistics come from the highest rate that met the requirement. The resource
    profile and the diagnosis come from the lowest rate that failed, because that rate shows the bottleneck.
    """

    duration_s: float
    all: Requests
    reads: Requests = Requests()
    writes: Requests = Requests()
    names: dict[str, Requests] = {}
    nodes: dict[str, NodeRequests] = {}
    """The requests by the node that answered them. They cover the same period as ``profile``."""
    stretches_us: dict[str, list[dict[int, int]]] = {}
    """For each request name, a latency histogram of the successes in each of the test's equal periods.

    ``compare`` estimates the noise from the differences between those periods.
    """
    stall_ms: float | None = None
    is_stall_endless: bool = False
    """Whether the longest stall of any event never ended.

    The stall's length is normally in ``stall_ms``, which is None if there is none. This flag is needed because JSON
    cannot store infinity.
    """
    limit: Limit | None = None
    stages: tuple[StageResult, ...] = ()
    profile: Profile = Profile()
    diagnosis: Diagnosis = Diagnosis()
    warnings: tuple[Caveat, ...] = ()
    held: bool = True
    missed: tuple[str, ...] = ()
    stored_keys: int | None = None
    """The total number of keys in the store when the load began.

    They are counted only if ``--dkv-keys`` was given or keys were preloaded.
    """
    events: tuple[EventResult, ...] = ()
    load: LoadRecord | None = None
    """The load that was asked for and observed. Runs of 0.15 and earlier have none."""
    allowed_failures: str = ""
    """Why the test passed although requests failed."""
    undisturbed: EventResult | None = None
    """The quiet window before the listed events, if there are any."""
    terms: dict[str, bool] = {}
    """Whether each term of the requirement held."""

    @property
    def has_fleet(self) -> bool:
        return bool(self.load and self.load.observed.fleets)

    failure_messages: tuple[FailureMessage, ...] = ()
    broken_guarantees: tuple[str, ...] = ()
    """The reasons in ``missed`` that are a broken guarantee, or a history that is not linearizable."""
    elections: int | None = None
    """The number of elections that no command caused. It is None if no leader was seen, and before 0.18."""
    dkv_requests: float | None = None
    """How many requests the services sent to dkv for each request of the test, if only they got the load."""

    def at_rate(self, offered_per_s: int) -> Requests:
        """Return the statistics of all requests in the last ``--dkv-find-limit`` step that ran at ``offered_per_s``.

        For a test without such a search, return those of the whole test.
        """
        steps = self.limit.steps if self.limit else ()
        return next((step.requests for step in reversed(steps) if step.offered_per_s == offered_per_s), self.all)


def is_affected(kind: Affects, results: Iterable[Result]) -> bool:
    """Whether a warning of any of these tests puts this kind of result in doubt."""
    return any(kind in warning.affects for result in results for warning in result.warnings)


def mark(kind: Affects, results: Iterable[Result]) -> str:
    return MARK if is_affected(kind, results) else ""


def brief_cells(requests: Requests) -> list[str]:
    """Return the cells under BRIEF_HEADS."""
    times = (
        wording.NOTHING if ms is None else wording.duration(ms) for ms in map(requests.percentile_ms, (50, 99, 100))
    )
    return [f"{requests.rate_per_s:,.1f}", *times, f"{requests.failed:,}"]


def stage_table(stages: Iterable[StageResult]) -> list[list[str]]:
    """Return the headings, and a row for each stage."""
    rows = [["stage", "time", "offered per s", *BRIEF_HEADS]]
    for stage in stages:
        offered = " to ".join(f"{level:,}" for level in dict.fromkeys((stage.from_per_s, stage.to_per_s)))
        rows.append([str(stage.number), f"{stage.duration_s:.1f} s", offered, *brief_cells(stage.requests)])
    return rows


def latency_table(titled: Iterable[tuple[str, Requests]], marks: Mapping[Affects, str]) -> list[list[str]]:
    """Return a latency table: the headings, and a row for each titled group of requests that has a success.

    ``marks`` has the warning marks that are appended to the affected values.
    """
    rows = [["name", "succeeded", "per s", *PERCENTILES]]
    for title, requests in titled:
        if not requests.succeeded:
            continue
        row = [title, str(requests.succeeded), f"{requests.rate_per_s:.1f}{marks.get(Affects.THROUGHPUT, '')}"]
        for time_ms in map(requests.percentile_ms, PERCENTILES.values()):
            if time_ms is None:
                row.append(wording.NOTHING)
            else:
                row.append(wording.duration(time_ms) + marks.get(Affects.LATENCY, ""))
        rows.append(row)
    return rows
