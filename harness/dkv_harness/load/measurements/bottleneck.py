"""Says what limited the rate of a test that has no ``--dkv-rate``. Pure.

In such a test each user sends a request, waits for its answer, and pauses. The rate is easily taken for the cluster's
limit, although it mostly follows from the number of users and their pauses.
"""

from __future__ import annotations

from dkv.notation import counted
from dkv_harness.load.measurements.window import GENERATOR_SHARE_MAX, Window

WAITING_SHARE_MIN = 0.5
IN_FLIGHT_MIN = 8
"""The system under test is the limit if the users wait for it for this share of their time, and with at least this many
requests in flight. Fewer requests do not keep a cluster busy, however long each takes.
"""


def line(window: Window, users: int, waited_s: float, *, has_our_users: bool) -> str:
    """Return the line for a window in which users ran. ``waited_s`` sums all requests' times, also of failed ones.

    Only dkv's users can keep a rate, so only their test can search for the highest one.
    """
    in_flight, waiting = waited_s / window.seconds, min(1.0, waited_s / window.user_s)
    system = "cluster" if has_our_users else "application"
    succeeded, failed = window.latencies.successes(), window.latencies.failure_count()
    if failed > succeeded or (not succeeded and waiting >= WAITING_SHARE_MIN):
        told = f"{failed:,} of {counted(failed + succeeded, 'request')} failed" if failed else "no request was answered"
        return f"limited by the {system}: {told}, so the rate says nothing about its speed"
    advice = "--dkv-find-limit finds the highest rate" if has_our_users else "-u sets the number of users"
    if window.generator_share > GENERATOR_SHARE_MAX:
        cause = f"the load generator, which took {window.generator_share:.0%} of a core"
        advice = f"with --processes, {advice}" if has_our_users else "--processes gives it more cores"
    elif waiting < WAITING_SHARE_MIN:
        cause = f"the users' number and pauses: {counted(users, 'user')}, waiting for answers {waiting:.0%} of the time"
    elif in_flight < IN_FLIGHT_MIN:
        cause = f"the users' number: {counted(users, 'user')}, with one request at a time each"
    else:
        cause = f"the {system}: {counted(users, 'user')}, waiting for answers {waiting:.0%} of the time"
    return f"limited by {cause}; {advice}"
