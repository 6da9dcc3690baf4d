"""Evaluates the load in the quiet window, which is the baseline period before a test's first event. Pure."""

from collections.abc import Sequence

from dkv_harness.experiment.event_driver import LEAD_S
from dkv_harness.results import recovery
from dkv_harness.results.causes import GENERATOR_SHARE_MAX
from dkv_harness.results.request_log import Request
from dkv_harness.results.window_counts import SLOW_S

JUDGED_S_MIN = 2.0
"""The minimum duration of load from which its throughput is judged.

In a shorter period, the time for opening connections would dominate the result.
"""
LEAD_S_MAX = 2.0
"""The maximum time by which an event's measurement window starts before the event itself.

That time is taken from the previous event's window. With the default window length, the previous event keeps at least
half of its window.
"""


def is_strained(requests: Sequence[Request], generator_share: float, idle_latency_s: float) -> bool:
    """Whether a sustained rate leaves no spare capacity for events: the generator is busy, or requests are slow.

    A single pause does not count as slowness. Neither does the latency that a distant cluster has without any load.
    """
    if not requests:
        return False
    p99_s = recovery.typical_p99_s([each.took_s - each.held_s for each in sorted(requests)])
    return generator_share > GENERATOR_SHARE_MAX or p99_s > idle_latency_s + SLOW_S


def lead_s(requests: Sequence[Request]) -> float:
    """Return how long before an event its measurement window must start.

    The window must include the requests that are in flight when the event occurs. So the result is based on the slowest
    successful request in ``requests``.
    """
    return min(LEAD_S_MAX, max([LEAD_S, *(each.took_s - each.held_s for each in requests if not each.code)]))
