"""What the quiet window, the time before a test's first event, says about its load. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise

from dkv_harness.experiment.event_driver import LEAD_S
from dkv_harness.load.replies import UNANSWERED
from dkv_harness.load.window import GENERATOR_SHARE_MAX
from dkv_harness.measures.event_costs import SLOW_S, Request

JUDGED_S_MIN = 2.0
"""The shortest load whose rate is judged. In a shorter one, opening the connections would decide."""
ENDED_SHARE_MIN, BEHIND_S_MAX = 0.9, 0.5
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


def unanswered(requests: Sequence[Request], quiet_to_s: float, ended_s: float) -> list[Request]:
    """Return a failed request if a closed loop fell silent before its end at ``ended_s``, and else none.

    Locust does not count a request that never ends, so a stall that lasts to the end would look like none at all. The
    silence must be a second longer than twice the longest one up to ``quiet_to_s``.
    """
    ends_s = sorted(each.began_s + each.took_s for each in requests)
    gaps_s = [later - earlier for earlier, later in pairwise(ends_s) if earlier <= quiet_to_s]
    if not gaps_s or ended_s - ends_s[-1] <= 1 + 2 * max(gaps_s):
        return []
    kinds = {each.is_write for each in requests}
    return [Request(max(ends_s[-1], quiet_to_s), ended_s - ends_s[-1], is_write, UNANSWERED) for is_write in kinds]
