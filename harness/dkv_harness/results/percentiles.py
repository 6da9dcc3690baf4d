"""Computes the percentiles and the mean of latencies, for every table, requirement and page of a load test. Pure.

A request that failed or is still open has no latency. It has only a *wait*, which is a lower bound for its latency. A
wait is included only if it is longer than the statistic. So a timeout makes a statistic worse, and a fast refusal never
makes it better.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import TypeVar

Time = TypeVar("Time", int, float)


def rank(count: int, per_cent: float) -> int:
    """Return the nearest rank of a percentile among ``count`` values. The rounding undoes the error of floats."""
    return max(1, math.ceil(round(count * per_cent / 100, 6)))


def percentile(per_cent: float, answers: Mapping[Time, int], waits: Mapping[Time, int] | None = None) -> Time | None:
    """Return the least time within which ``per_cent`` of the requests were answered; None if none was answered.

    ``answers`` and ``waits`` map a time to its number of requests.
    """
    waits = waits or {}
    counted = sum(answers.values()) + sum(waits.values())
    within = 0
    for took in sorted(set(answers) | set(waits)):
        within += answers.get(took, 0)
        counted -= waits.get(took, 0)
        if within >= rank(counted, per_cent):
            return took
    return None


def mean(answers: Mapping[Time, int], waits: Mapping[Time, int]) -> float | None:
    """Return the mean of the answers and of the waits above that mean; None if no request was answered."""
    counted = sum(answers.values())
    if not counted:
        return None
    total = sum(took * count for took, count in answers.items())
    for waited in sorted(waits, reverse=True):
        if waited > total / counted:
            total += waited * waits[waited]
            counted += waits[waited]
    return total / counted
