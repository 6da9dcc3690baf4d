"""The logic of ``--dkv-find-limit``, which searches for the highest rate that meets the requirement. Pure.

Each step offers one rate for a while, and "holds" if the requirement is met. The rate doubles until a step fails. Then
the search bisects between the highest rate that held and the lowest that failed. A step that misses narrowly or
briefly is repeated once, because a false miss would keep the whole search below it.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from dkv_harness.load.clients import open_files
from dkv_harness.load.clients.replies import NO_FILES, UNANSWERED
from dkv_harness.load.measurements import bottleneck
from dkv_harness.load.measurements.requirement import (
    FAILURES,
    RATE,
    Finding,
    Term,
    counts_failures,
    judge,
    parse_requirement,
)
from dkv_harness.load.measurements.window import Window
from dkv_harness.load.pacing.schedule import RATE_PER_S_MAX
from dkv_harness.measures import wording
from dkv_harness.measures.measurements import LIMIT_GAP

FIRST_PER_S = 500
USUAL_FAILURES = "failures<0.1%"
"""What a step must meet with the requests whose failures no term counts."""
USUAL_REQUIREMENT = f"p99<100ms,{USUAL_FAILURES}"
GAP = LIMIT_GAP
FAILED_MAX = 5
"""The search ends after this many failed rates, since each overloads the cluster. Five are enough to halve the first
rate down to a sixteenth.
"""
ENDED_SHARE_MIN = 0.95
"""A step holds only if this share of the offered requests ends, in success or failure. Failures are judged apart."""
PARTS = 5
PEAK_SHARE_MIN = 0.9
"""A miss is beyond doubt if the successes stayed below this share of the rate in each of a step's PARTS. Latency cannot
tell that, since near the limit the backlog of a short pause lasts for seconds.
"""


class Step(NamedTuple):
    """One step of the search: its rate and its measurements. ``missed`` lists what failed, and is empty if it held."""

    rate_per_s: int
    window: Window
    missed: tuple[str, ...]
    is_doubtful: bool = False
    """Whether it missed narrowly or briefly, as by a hiccup. Then only a second miss at this rate counts."""
    unmet: tuple[Finding, ...] = ()
    """The findings among ``missed``."""


def judged(rate_per_s: int, window: Window, terms: Sequence[Term], peak_per_s: float = 0.0) -> Step:
    """Judge a step by the requirement's ``terms``. A term such as ``rate>2000`` applies only to the final result.

    ``peak_per_s`` is the rate of the successes in the best of its PARTS.
    """
    findings = judge((term for term in terms if term.measure != RATE), window.latencies, window.seconds)
    uncounted = [route for route in window.latencies.routes() if not counts_failures(terms, route)]
    if per_cent := window.latencies.failed_per_cent(uncounted):
        findings += [Finding(term, per_cent) for term in parse_requirement(USUAL_FAILURES)]
    unmet = tuple(finding for finding in findings if not finding.held)
    missed = [*map(str, unmet)]
    if _is_behind(rate_per_s, window):
        missed.append(f"only {wording.number(window.rate_per_s)} a second were answered")
    return Step(rate_per_s, window, tuple(missed), bool(missed) and peak_per_s >= PEAK_SHARE_MIN * rate_per_s, unmet)


def _ended(window: Window) -> int:
    return window.latencies.successes() + window.latencies.failure_count()


def _is_behind(rate_per_s: int, window: Window) -> bool:
    return _ended(window) + 1 < ENDED_SHARE_MIN * rate_per_s * window.seconds  # + 1: one may be in flight


def pause_s(windows: Sequence[Window], timeout_s: float) -> float:
    """Return how long to pause after a step's last answer. The cluster may still work on requests that failed."""
    return timeout_s if any(code != UNANSWERED for each in windows for _, code in each.latencies.failures) else 0.0


def counted_steps(steps: Sequence[Step]) -> list[Step]:
    """Return the last step at each rate. A step that was repeated does not count."""
    return [*{step.rate_per_s: step for step in steps}.values()]


def is_repeated(steps: Sequence[Step]) -> bool:
    """Whether the last step is to be repeated."""
    return steps[-1].is_doubtful and all(step.rate_per_s != steps[-1].rate_per_s for step in steps[:-1])


def best(steps: Sequence[Step]) -> Step | None:
    """Return the step with the highest rate that held, or None if none held."""
    return max((step for step in steps if not step.missed), key=lambda step: step.rate_per_s, default=None)


def usual_latency_s(steps: Sequence[Step]) -> float:
    """Return the mean latency of the quickest step that held, or 0."""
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
    return judge(terms, step.window.latencies, step.window.seconds)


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


def limited_by(steps: Sequence[Step]) -> str:
    """Return what the conclusion names as the limit, as in "the cluster: …", or "" if it names nothing."""
    *_, last = conclusion(steps)
    return last.partition("limited by ")[2]


def conclusion(steps: Sequence[Step]) -> Iterator[str]:
    """Yield a line with the limit that was found, and one on what limited it."""
    if not steps:
        yield "limit: the test ended before the first step did"
        return
    held = best(steps)
    failed = min((step for step in counted_steps(steps) if step.missed), key=lambda step: step.rate_per_s, default=None)
    parts = [f"{held.rate_per_s:,} requests a second held" if held else "no rate held"]
    parts += (
        [f"{failed.rate_per_s:,} did not" if held else f"not even {failed.rate_per_s:,} a second"] if failed else []
    )
    yield f"limit: {', '.join(parts)}"
    if next_rate(steps) is not None:
        yield "WARNING: the test ended before the search did, so the limit may be higher."
    elif failed:
        yield _cause(failed, steps)


def _cause(failed: Step, steps: Sequence[Step]) -> str:
    """Return the line on what made one of the steps miss."""
    if failed.window.latencies.failed_with(NO_FILES):
        return f"limited by Locust's open files: {open_files.REMEDY}"
    measures = {finding.term.measure for finding in failed.unmet if finding.value is not None}
    if measures - {FAILURES} or _is_behind(failed.rate_per_s, failed.window):
        return bottleneck.of_step(failed.window, usual_latency_s(steps))
    if measures:
        return "limited by the cluster: too many requests failed"
    return f"limited by the requirement: {', '.join(failed.missed)}"
