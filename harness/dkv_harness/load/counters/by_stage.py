"""Divides a test's requests among the stages of its rate, such as those of ``30s:2000,1m:2000``. Pure.

A request counts for the stage in which it ends. A stage's results are the growth of the test's own counts, so the
stages add up to the whole test, and a reset of the statistics drops the earlier ones too.
"""

from collections import Counter
from typing import NamedTuple

from dkv_harness.load.counters.window import Window
from dkv_harness.results.record import Requests, StageResult


class RateStage(NamedTuple):
    """The stage with this number, over which the rate moves from one level to another."""

    number: int
    from_per_s: int
    to_per_s: int


class _Mark(NamedTuple):
    """What the window that began at ``window_s`` had counted at ``at_s``, when ``stage`` began."""

    stage: RateStage | None
    window_s: float
    at_s: float
    requests: Requests


class StageMarks:
    """The counts of one test at each change of its stage."""

    def __init__(self) -> None:
        self._marks: list[_Mark] = []

    @property
    def stage(self) -> RateStage | None:
        return self._marks[-1].stage if self._marks else None

    def begin(self, stage: RateStage | None, window: Window) -> None:
        """Note that a stage begins at the window's end. None is a constant rate, as after an edit."""
        self._marks.append(_mark(stage, window))

    def results(self, window: Window) -> list[StageResult]:
        """Return a row for each stage that overlaps the test's last window."""
        dropped = [mark for mark in self._marks if mark.window_s != window.began_s]
        marks = [mark for mark in self._marks if mark.window_s == window.began_s]
        if dropped:
            marks.insert(0, _Mark(dropped[-1].stage, window.began_s, window.began_s, Requests()))
        ends = [*marks[1:], _mark(None, window)]
        return [_result(first.stage, first, last) for first, last in zip(marks, ends, strict=False) if first.stage]


def _mark(stage: RateStage | None, window: Window) -> _Mark:
    return _Mark(stage, window.began_s, window.ended_s, window.latencies.requests_inside(window.seconds))


def _result(stage: RateStage, first: _Mark, last: _Mark) -> StageResult:
    duration_s = max(last.at_s - first.at_s, 1e-9)
    succeeded = last.requests.succeeded - first.requests.succeeded
    requests = Requests(
        succeeded=succeeded,
        failed=last.requests.failed - first.requests.failed,
        rate_per_s=succeeded / duration_s,
        answers_us=dict(Counter(last.requests.answers_us) - Counter(first.requests.answers_us)),
        waits_us=dict(Counter(last.requests.waits_us) - Counter(first.requests.waits_us)),
    )
    return StageResult(stage.number, stage.from_per_s, stage.to_per_s, duration_s, requests)
