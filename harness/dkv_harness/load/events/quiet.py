"""What the quiet window, the time before a test's first event, says about its load. Pure."""

from __future__ import annotations

from collections.abc import Sequence

from dkv_harness.experiment.event_driver import LEAD_S
from dkv_harness.load.measurements.window import GENERATOR_SHARE_MAX
from dkv_harness.measures.event_costs import SLOW_S
from dkv_harness.measures.request_log import Request

JUDGED_S_MIN = 2.0
"""The shortest load whose rate is judged. In a shorter one, opening the connections would decide."""
ENDED_SHARE_MIN = 0.9
BEHIND_S_MAX = 0.5
"""A rate is not held if under ENDED_SHARE_MIN of it is answered, and more than BEHIND_S_MAX of requests are missing."""
LEAD_S_MAX = 2.0
"""The most by which a window opens before its event, so that half of a usual window is left to the event before."""


def rate_to_try(rate_per_s: float, ended: int, seconds: float) -> float | None:
    """Return None if the rate was held, and else half of what was answered: events need room to spare."""
    due = rate_per_s * seconds
    if ended >= ENDED_SHARE_MIN * due or due - ended <= max(2, BEHIND_S_MAX * rate_per_s):
        return None
    return float(f"{ended / seconds / 2:.1g}")


def is_strained(requests: Sequence[Request], generator_share: float) -> bool:
    """Whether a rate that was held leaves no room for events: the generator is busy, or the p99 is slow already."""
    slow = sum(each.took_s - each.held_s > SLOW_S for each in requests)
    return bool(requests) and (generator_share > GENERATOR_SHARE_MAX or slow > len(requests) / 100)


def lead_s(requests: Sequence[Request]) -> float:
    """Return how long before an event its window must open, to have the requests that are under way when it hits."""
    return min(LEAD_S_MAX, max([LEAD_S, *(each.took_s - each.held_s for each in requests if not each.code)]))
