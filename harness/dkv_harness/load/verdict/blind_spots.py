"""Produces warnings about what a load test could not detect, and about results that the store did not cause. Pure."""

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence

from dkv.notation import counted
from dkv_harness.load.counters.ledger import Ledger, Wait
from dkv_harness.results.event_result import EventWindow
from dkv_harness.results.event_table import once_per_event
from dkv_harness.results.fleet_rows import EXPIRY, TAKEOVER
from dkv_harness.results.record import Affects, Caveat
from dkv_harness.runtime.node_names import listed

INSTANCES_MAX = 250
"""The test warns if one Locust process runs more than this many ``FleetUser`` instances.

The instances in a process handle a change one after the other, in about 0.1 ms each. With more of them, the last
instance would wait several times as long for Locust as for the store.
"""
TLS_INSTANCES_MAX = 50
"""The same limit for a cluster with TLS.

When a node restarts, its instances reconnect, and each handshake takes Locust about 3 ms. With 200 instances in one
process, the handshakes of a rolling restart delayed changes by 6 s.
"""
SILENCE_S_MIN = 2.0
"""The test warns about a user that has been in a task for at least this long without reporting a request.

If the time is shorter, the user is probably just waiting for an ordinary answer.
"""
OUTLIVED_S_MIN = 3.0
"""A key that has outlived its TTL by less is probably about to expire."""
WATCHERS_AGE_S_MAX = 3
"""The maximum age of a node's count of open watches for the count to be used.

An older count may be from before the previous test event, which may have moved watches to other nodes.
"""
_HIDDEN_FAULTS = ("pause", "isolate")
"""The faults that leave a node's connections open. A client that watches that node must detect them by itself."""


def of_instances(instances: int, processes: int, *, has_tls: bool = False) -> Iterator[Caveat]:
    """Warn if a process has so many instances that the delay of a change is mostly Locust's."""
    each = math.ceil(instances / max(1, processes))
    if has_tls and each > TLS_INSTANCES_MAX:
        yield Caveat(
            f"one Locust process ran {each:,} instances, which make their TLS handshakes in turn, so the delays at the "
            f"start and after a restart are partly Locust's own; use --processes "
            f"{math.ceil(instances / TLS_INSTANCES_MAX)}, on free cores",
            (Affects.LATENCY, Affects.EVENTS),
        )
    elif each > INSTANCES_MAX:
        yield Caveat(
            f"one Locust process ran {each:,} instances, which take each change in turn, so flag and deploy are partly "
            f"Locust's own delay; use --processes {math.ceil(instances / INSTANCES_MAX)}, on free cores",
            (Affects.LATENCY,),
        )


def of_delays(delays: Sequence[Wait]) -> Iterator[Caveat]:
    """Warn of the keys and locks of dead instances that had not expired at the end. They may stay for much longer."""
    for name, what in ((EXPIRY, "key"), (TAKEOVER, "lock")):
        if late_s := [delay.age_s for delay in delays if delay.name == name and delay.age_s >= OUTLIVED_S_MIN]:
            yield Caveat(
                f"{counted(len(late_s), what)} had not expired at the test's end, up to {max(late_s):.1f} s after the "
                f"TTL; the row {name} has only that delay so far, and a longer test shows the rest"
            )


def of_ttls(untested_s: Iterable[float]) -> Iterator[Caveat]:
    """Warn if a test ended before a fleet's TTL had passed once. ``untested_s`` has the TTLs of those fleets."""
    if ttl_s := max(untested_s, default=0):
        yield Caveat(
            f"the test proved nothing about TTLs, because it ended before one TTL of {ttl_s:g} s had passed; run for "
            "longer, or lower ttl_s"
        )


def of_watchers(windows: Sequence[EventWindow], watchers: Mapping[str, Mapping[int, float]]) -> Iterator[Caveat]:
    """Yield a warning for each test event that paused or isolated only nodes that had no open watches.

    ``watchers`` maps each node to its number of open watches in each second.
    """
    unwatched = []
    for place, window in enumerate(windows):
        if not window.command.startswith(_HIDDEN_FAULTS) or not window.nodes or window.error:
            continue
        if all(_count_before(window.at_s, watchers.get(node, {})) == 0 for node in window.nodes):
            unwatched.append((place, window, f"{window.command}, shows nothing about watches: {listed(window.nodes)}"))
    advice = "Watchers do not return to a node after its restart, so put this event first"
    for name, text in once_per_event(unwatched):
        yield Caveat(f"{name}, {text} had no watcher. {advice}", (Affects.EVENTS,))


def _count_before(at_s: float, counts: Mapping[int, float]) -> float | None:
    seconds = range(int(at_s) - 1, int(at_s) - 1 - WATCHERS_AGE_S_MAX, -1)
    return next((counts[second] for second in seconds if second in counts), None)


def of_left_out(windows: Sequence[EventWindow]) -> Iterator[Caveat]:
    """Warn of the events that the system under test does not support."""
    titles = {f"{each.number_at(place)} ({each.command})": None for place, each in enumerate(windows) if each.left_out}
    if titles:
        yield Caveat(f"the test left out {counted(len(titles), 'event')} that this system lacks: {', '.join(titles)}")


def of_silent_users(ledger: Ledger) -> Iterator[Caveat]:
    """Yield a warning for each user class with a user that seemed to hang when the test ended.

    Such a user was inside a task, and had reported no request for a long time.
    """
    longest_s: dict[str, float] = {}
    for users in ledger.users.values():
        for name, silent_s in users.silent_classes:
            longest_s[name] = max(silent_s, longest_s.get(name, 0))
    for name, silent_s in sorted(longest_s.items()):
        if silent_s >= SILENCE_S_MIN:
            yield Caveat(
                f"a user of {name} reported no request in its last {silent_s:.1f} s, which counts as a stall, since a "
                "request may hang. If it only listens, set is_listener = True in that class",
                (Affects.EVENTS,),
            )
