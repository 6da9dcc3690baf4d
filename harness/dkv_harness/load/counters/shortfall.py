"""Decides whether a test at a fixed rate (an open loop) has sent too few requests. Pure.

The same rule is applied before the test's events begin and at the test's end.
"""

from dkv_harness.load.counters.bottleneck import Cores
from dkv_harness.load.counters.window import LIGHT, Window

MISSING_SHARE_MAX = 0.01
MISSING_S_MAX = 1.0
"""Tolerances for a test at a fixed rate that sends fewer requests than were scheduled.

It may miss the fraction MISSING_SHARE_MAX of its requests, or MISSING_S_MAX seconds' worth of requests, whichever is
more. The second tolerance allows for the test's start and end, and for moving a dead worker's load to the other
workers.
"""
UNDER_WAY_S = 0.2
"""A count of requests may be too low by this many seconds' worth of requests.

The latest requests, or the worker's report that contains them, may still be in flight.
"""
ONLY_OURS = (
    "a rate paces only the operations of a KvUser and the tasks' self.client, so set the load of other clients by -u "
    "and wait_time"
)


def is_short(due: float, made: int, seconds: float, test_s: float) -> bool:
    """Whether a test that lasts ``test_s`` would send too few requests, judging by a sample of ``seconds``.

    In the sample, ``due`` requests were scheduled and ``made`` requests were made.
    """
    share_max = max(MISSING_SHARE_MAX, MISSING_S_MAX / test_s, UNDER_WAY_S / seconds)
    return due - made > max(1, due * share_max)


def rate_to_try(answered_per_s: float) -> float:
    """Return a lower rate to try: about half the measured throughput, since events and pauses need spare capacity."""
    return float(f"{answered_per_s / 2:.1g}")


def sent(window: Window) -> int:
    """Return the number of requests that were sent on the schedule, however late."""
    return window.late_micros.total() + window.counts["queued"]


def of_test(window: Window, rate_per_s: float) -> str:
    """Return a message if a finished test has sent too few requests for its rate, and otherwise ""."""
    due = window.due or rate_per_s * window.seconds
    made = sent(window)
    if not is_short(due, made, window.seconds, window.seconds):
        return ""
    if not made and window.rate_per_s:
        return f"none of the {due:,.0f} requests that the rate asks for were sent: {ONLY_OURS}"
    sentence = f"only {made:,} of the {due:,.0f} requests that the rate asks for were sent{cause(window)}"
    if window.rate_per_s:
        sentence += f"; try --dkv-rate {rate_to_try(window.rate_per_s):g}"
    return sentence


def cause(window: Window) -> str:
    """Return a clause on why the load fell short, or "" if that is not known."""
    cores = Cores.of(window)
    if cores.is_machine_full or cores.is_generator_busy:
        return f", because of {cores.cause()}"
    if window.counts["queued"]:
        senders = "connections" if window.counts[LIGHT] else "users"
        return f", because all {senders} were waiting and no more could be added"
    return ""
