"""What the quiet window, the time before a test's first event, says about its load. Pure."""

from __future__ import annotations

from collections.abc import Sequence

from dkv_harness.experiment.event_driver import LEAD_S
from dkv_harness.results import recovery
from dkv_harness.results.causes import GENERATOR_SHARE_MAX
from dkv_harness.results.event_costs import SLOW_S
from dkv_harness.results.request_log import Request

JUDGED_S_MIN = 2.0
"""The shortest load whose rate is judged. In a shorter one, opening the connections would decide."""
LEAD_S_MAX = 2.0
"""The most by which a window opens before its event, so that half of a usual window is left to the event before."""


def is_strained(requests: Sequence[Request], generator_share: float, idle_latency_s: float) -> bool:
    """Whether a rate that was held leaves no room for events: the generator is busy, or the load makes requests slow.

    One pause is no strain, and neither is the latency that a distant cluster has without any load.
    """
    if not requests:
        return False
    p99_s = recovery.typical_p99_s([each.took_s - each.held_s for each in sorted(requests)])
    return generator_share > GENERATOR_SHARE_MAX or p99_s > idle_latency_s + SLOW_S


def lead_s(requests: Sequence[Request]) -> float:
    """Return how long before an event its window must open, to have the requests that are under way when it hits."""
    return min(LEAD_S_MAX, max([LEAD_S, *(each.took_s - each.held_s for each in requests if not each.code)]))
