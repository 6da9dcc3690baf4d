"""The logic of ``--dkv-find-limit``, which searches for the highest rate that meets the requirement. Pure.

Each step offers one rate for a while, and "holds" if the requirement is met. The rate doubles until a step fails. Then
the search bisects between the highest rate that held and the lowest that failed.

A step that fails only narrowly or briefly is repeated once. Otherwise one accidental failure would confine the rest of
the search to lower rates.
"""

import math
import shlex
from collections.abc import Sequence
from typing import NamedTuple

from dkv_harness.generators.schedule import RATE_PER_S_MAX
from dkv_harness.load.clients import open_files
from dkv_harness.load.clients.replies import NO_FILES, UNANSWERED
from dkv_harness.load.counters import bottleneck
from dkv_harness.load.counters.bottleneck import LoadedApplication
from dkv_harness.load.counters.latency import Latencies
from dkv_harness.load.counters.requirement import (
    FAILURES,
    RATE,
    Finding,
    Term,
    counts_failures,
    judge,
    parse_requirement,
)
from dkv_harness.load.counters.window import Window
from dkv_harness.results import wording
from dkv_harness.results.causes import Diagnosis, Limiter
from dkv_harness.results.record import Limit, SearchStep

FIRST_PER_S = 500
APPLICATION_FIRST_PER_S = 25
"""The first rate of a search for an application's limit. A web service may carry far less than a cluster, and a step
far above its limit would leave a backlog for the next ones.
"""
USUAL_FAILURES = "failures<0.1%"
"""The default limit on failed requests in each step of ``--dkv-find-limit``.

It applies to the requests for which ``--dkv-require`` sets no ``failures`` limit.
"""
USUAL_REQUIREMENT = f"p99<100ms,{USUAL_FAILURES}"
GAP = 1.075
"""The search ends when the lowest failing rate is at most GAP times the highest passing one, which it reports."""
FAILED_MAX = 5
"""The search ends after this many failed rates, since each overloads the cluster. Five are enough to halve the first
rate down to a sixteenth.
"""
ENDED_SHARE_MIN = 0.95
"""A step passes only if at least this share of the offered requests ends, in success or in failure.

The share of failures is checked separately.
"""
PARTS = 5
PEAK_SHARE_MIN = 0.9
"""The threshold below which a failed step of the search has failed clearly, and is therefore not repeated.

A step is divided into PARTS equal periods. The failure is clear if the throughput stayed below this fraction of the
offered rate in every period. Latency is no use for this decision: near the limit, even a short pause causes a backlog
that lasts for seconds.
"""
HOPELESS_S_MIN = 1.9
"""A step is stopped early only after this long, which is two parts of a default step. An election takes less."""
KEPT_UP_SHARE_MIN = 0.7
"""The minimum fraction of the offered requests that the cluster must answer at the search's lowest rate.

Below it, the cluster counts as overloaded, regardless of the required latency.
"""
UNCLEAR = Diagnosis()


class Step(NamedTuple):
    """One step of the search: its rate and its measurements. ``missed`` lists what failed, and is empty if it held."""

    rate_per_s: int
    window: Window
    missed: tuple[str, ...]
    is_doubtful: bool = False
    """Whether the step failed only narrowly or briefly, as after a short pause.

    Such a step is repeated, and only a second failure at this rate counts.
    """
    unmet: tuple[Finding, ...] = ()
    """The findings for the requirement terms that this step missed. ``missed`` may list further reasons as text."""

    @property
    def record(self) -> SearchStep:
        return SearchStep(self.rate_per_s, self.window.latencies.requests(self.window.seconds), self.missed)


def judged(rate_per_s: int, window: Window, terms: Sequence[Term], peak_per_s: float = 0.0) -> Step:
    """Check one step of the search against the limits of ``--dkv-require`` (``terms``).

    Throughput limits such as ``rate>2000`` are skipped, because they apply only to the search's final result. The step
    is divided into PARTS equal periods, and ``peak_per_s`` is the highest throughput in any of them.
    """
    of_step = [term for term in terms if term.measure != RATE]
    findings = judge(of_step, window.latencies, window.seconds, nodes=window.nodes)
    uncounted = [route for route in window.latencies.routes() if not counts_failures(terms, route)]
    if per_cent := window.latencies.failed_per_cent(uncounted):
        findings += [Finding(term, per_cent) for term in parse_requirement(USUAL_FAILURES)]
    unmet = tuple(finding for finding in findings if not finding.held)
    missed = [*map(str, unmet)]
    if _is_behind(rate_per_s, window):
        missed.append(f"only {wording.number(window.rate_per_s)} per second were answered")
    return Step(rate_per_s, window, tuple(missed), bool(missed) and peak_per_s >= PEAK_SHARE_MIN * rate_per_s, unmet)


def _ended(window: Window) -> int:
    return window.latencies.successes() + window.latencies.failure_count()


def _is_behind(rate_per_s: int, window: Window) -> bool:
    return _ended(window) + 1 < ENDED_SHARE_MIN * rate_per_s * window.seconds  # + 1: one may be in flight


def is_hopeless(rate_per_s: int, window: Window, peak_per_s: float) -> bool:
    """Whether a step that is still running has already failed clearly, so that its rest would only overload more."""
    least_per_s = PEAK_SHARE_MIN * rate_per_s
    return window.seconds >= HOPELESS_S_MIN and max(peak_per_s, _ended(window) / window.seconds) < least_per_s


def pause_s(windows: Sequence[Window], timeout_s: float) -> float:
    """Return how long to pause after a step of the search has received its last answer.

    The pause is ``timeout_s`` if requests have failed, because the cluster may still be working on them. Otherwise it
    is 0.
    """
    return timeout_s if any(code != UNANSWERED for each in windows for _, code in each.latencies.failures) else 0.0


def counted_steps(steps: Sequence[Step]) -> list[Step]:
    """Return the last step at each rate, so that a repetition replaces the step that it repeats."""
    return [*{step.rate_per_s: step for step in steps}.values()]


def is_repeated(steps: Sequence[Step]) -> bool:
    """Whether the last step is to be repeated."""
    return steps[-1].is_doubtful and all(step.rate_per_s != steps[-1].rate_per_s for step in steps[:-1])


def best(steps: Sequence[Step]) -> Step | None:
    """Return the step with the highest rate that held, or None if none held."""
    return max((step for step in steps if not step.missed), key=lambda step: step.rate_per_s, default=None)


def lowest_missed(steps: Sequence[Step]) -> Step | None:
    """Return the failed step with the lowest rate, or None. That step shows what limits the throughput."""
    return min((step for step in counted_steps(steps) if step.missed), key=lambda step: step.rate_per_s, default=None)


def usual_latency_s(steps: Sequence[Step]) -> float:
    """Return the lowest mean latency among the steps that met the requirement, or 0 if none did."""
    return min((step.window.latencies.mean_ms() or 0 for step in steps if not step.missed), default=0) / 1e3


def next_rate(steps: Sequence[Step]) -> int | None:
    """Return the rate for the next step, or None if the search is over. ``steps`` must not be empty."""
    if is_repeated(steps):
        return steps[-1].rate_per_s
    held = max((step.rate_per_s for step in steps if not step.missed), default=0)
    failed = [step.rate_per_s for step in counted_steps(steps) if step.missed]
    if not failed:
        return min(2 * held, RATE_PER_S_MAX) if held < RATE_PER_S_MAX else None
    between = (held + min(failed)) // 2
    return between if between > held and min(failed) > GAP * held and len(failed) < FAILED_MAX else None


def findings(steps: Sequence[Step], terms: Sequence[Term]) -> list[Finding]:
    """Evaluate all ``terms`` at the highest rate that held, or else at the lowest rate that was tried."""
    step = best(steps) or min(counted_steps(steps), key=lambda step: step.rate_per_s, default=None)
    if step is None:
        return [Finding(term, None) for term in terms]
    return judge(terms, step.window.latencies, step.window.seconds, nodes=step.window.nodes)


HEAD = f"{'offered':>9}{'per s':>10}{'p50 ms':>9}{'p99 ms':>9}{'failed':>8}{'generator':>11}"


def row(step: Step) -> str:
    """Format a step as a row of the table whose heading is HEAD."""
    latencies = step.window.latencies
    times_ms = (latencies.percentile_ms(at) for at in (50, 99))
    times = "".join(f"{wording.NOTHING if ms is None else wording.number(ms):>9}" for ms in times_ms)
    return (
        f"{step.rate_per_s:>9}{step.window.rate_per_s:>10.1f}{times}"
        f"{latencies.failure_count():>8}{step.window.generator_share:>11.0%}  "
        + (f"missed {', '.join(step.missed)}" if step.missed else "held")
    )


def record(
    steps: Sequence[Step],
    terms: Sequence[Term],
    diagnosis: Diagnosis,
    why_not_light: str = "",
    application: LoadedApplication | None = None,
) -> Limit:
    """Return the search's outcome in the format of the test's saved result.

    ``diagnosis`` explains the latency of the failed step with the lowest rate.
    """
    held = best(steps)
    return Limit(
        rate_per_s=held.rate_per_s if held else 0,
        requirement=",".join(term.text for term in terms),
        limited_by=limited_by(steps, terms, diagnosis, why_not_light, application),
        steps=tuple(step.record for step in steps),
    )


def conclusion(steps: Sequence[Step]) -> str:
    """Return the line with the limit that was found."""
    if not steps:
        return "limit: the test ended before the first step did"
    held = best(steps)
    parts = [f"{held.rate_per_s:,} requests per second held" if held else "no rate held"]
    if failed := lowest_missed(steps):
        parts.append(f"{failed.rate_per_s:,} did not" if held else f"not even {failed.rate_per_s:,} per second")
    return f"limit: {', '.join(parts)}"


def limited_by(
    steps: Sequence[Step],
    terms: Sequence[Term] = (),
    diagnosis: Diagnosis = UNCLEAR,
    why_not_light: str = "",
    application: LoadedApplication | None = None,
) -> str:
    """Return what set the limit, as in "the cluster: …", or "" if the search has not found one.

    ``application`` is what got the requests, or None if the cluster did.
    """
    failed = lowest_missed(steps)
    if failed is None or next_rate(steps) is not None:
        return ""
    if failed.window.latencies.failed_with(NO_FILES):
        return f"Locust's open files: {open_files.REMEDY}"
    if reason := _why_impossible(failed, steps, diagnosis):
        return f"the requirement: no rate can meet it, since {reason}; try --dkv-require {_fitting(terms, failed)}"
    measures = {finding.term.measure for finding in failed.unmet if finding.value is not None}
    if measures - {FAILURES} or _is_behind(failed.rate_per_s, failed.window):
        found = bottleneck.of_step(failed.window, usual_latency_s(steps), diagnosis, application)
        if why_not_light and not found.startswith(bottleneck.CLUSTER):
            found += f". Locust's users sent the requests, and not the light generator, because {why_not_light}"
        return found
    if measures:
        return f"{application.title if application else bottleneck.CLUSTER}: too many requests failed"
    return f"the requirement: {', '.join(failed.missed)}"


def _slow_findings(step: Step) -> list[Finding]:
    return [finding for finding in step.unmet if finding.term.limit_ms and finding.value is not None]


def _why_impossible(lowest: Step, steps: Sequence[Step], diagnosis: Diagnosis) -> str:
    """Return why a required latency cannot be reached at any rate, or "" if a lower rate or more CPU might reach it."""
    terms = [finding.term for finding in _slow_findings(lowest)]
    has_backlog = lowest.window.rate_per_s < KEPT_UP_SHARE_MIN * lowest.rate_per_s
    if best(steps) or not terms or has_backlog:
        return ""
    for finding in judge(terms, _at_their_fastest(lowest, steps), lowest.window.seconds):
        if finding.value is not None and not finding.held:
            return f"even the fastest answers miss {finding}"
    return diagnosis.sentence if diagnosis.cause in (Limiter.DISK, Limiter.NETWORK) else ""


def _at_their_fastest(lowest: Step, steps: Sequence[Step]) -> Latencies:
    """Return a step's latencies as if each request were as fast as the fastest request with the same name.

    A busy machine hardly changes that minimum latency.
    """
    ideal = Latencies()
    for route in lowest.window.latencies.routes():
        least_ms = [step.window.latencies.percentile_ms(0, [route]) for step in steps]
        fastest_ms = min((ms for ms in least_ms if ms is not None), default=0)
        name, method = route
        for _ in range(lowest.window.latencies.successes([route])):
            ideal.succeeded(name, fastest_ms / 1e3, method)
    return ideal


def _fitting(terms: Sequence[Term], lowest: Step) -> str:
    """Return a requirement that the cluster could meet, quoted for a shell, as a suggestion to the user.

    Each latency limit that was missed is raised to about twice the measured value.
    """
    texts = {term: term.text for term in terms}
    for term, value, *_ in _slow_findings(lowest):
        measured_ms = (value or 0) * (term.limit_ms or 0) / term.limit
        allowed_ms = math.ceil(float(f"{2 * measured_ms:.1g}"))
        texts[term] = f"{term.text.rpartition('<')[0]}<{allowed_ms}ms"
    return shlex.quote(",".join(texts.values()))
