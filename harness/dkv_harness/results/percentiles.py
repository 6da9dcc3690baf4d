"""Computes the percentiles and the mean of latencies, for every table, requirement and page of a load test. Pure.

A request that failed or is still unanswered has no latency. It has only a *wait*: the time that it took to fail, or
that it has waited so far. A wait is a lower bound for the latency, so it is included only if it exceeds the percentile
or mean being computed. As a result, a timeout makes the statistics worse, and a fast refusal never makes them better.
"""

import math
from collections.abc import Mapping


def rank(count: int, per_cent: float) -> int:
    """Return the rank of a percentile among ``count`` sorted values, by the nearest-rank method.

    The product is rounded to six decimals first, so that a floating-point error cannot raise the rank by one.
    """
    return max(1, math.ceil(round(count * per_cent / 100, 6)))


def percentile[Time: (int, float)](
    per_cent: float, answers: Mapping[Time, int], waits: Mapping[Time, int] | None = None
) -> Time | None:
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


def mean[Time: (int, float)](answers: Mapping[Time, int], waits: Mapping[Time, int]) -> float | None:
    """Return the mean latency, or None if no request was answered.

    ``answers`` maps each latency to its number of requests. ``waits`` does the same for the times of failed or
    unanswered requests. Such a time is included only if it is above the mean.
    """
    counted = sum(answers.values())
    if not counted:
        return None
    total = sum(took * count for took, count in answers.items())
    for waited in sorted(waits, reverse=True):
        if waited > total / counted:
            total += waited * waits[waited]
            counted += waits[waited]
    return total / counted
