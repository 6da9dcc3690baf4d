"""Schedules the pings (``dkv.protocol.watch_streams``) of the watchers that have asked for them. Does no I/O.

Pings are scheduled by the clock, and not by counting ticks of the watchers' timer. That timer ticks less often on a
busy node, whose watchers would then conclude that the node is dead.
"""

from collections import OrderedDict
from typing import Final

from dkv.watch.watchers import BEAT_S, SLICE_WRITES

PING_S: Final = 0.5
"""The interval of pings. The Python clients try another node when three are missing."""

PINGED_MAX = 2000
"""The maximum number of a node's watchers that get pings. Further watchers get only heartbeats.

Pinging this many takes about 4 % of a core.
"""

LATE_S: Final = 0.25
"""A ping that is overdue by this much is sent even if the current batch has reached its limit, ``SLICE_WRITES``.

On a busy node, sending all pings in batches of that size would take seconds.
"""


class Pings[W]:
    """The watchers that get pings, in the order in which their next ping is due."""

    def __init__(self) -> None:
        self._due_at: OrderedDict[W, float] = OrderedDict()
        self.is_leaderless = False
        """Whether the pings report that this node may have lost its leader."""

    def __len__(self) -> int:
        return len(self._due_at)

    @property
    def has_room(self) -> bool:
        return len(self._due_at) < PINGED_MAX

    def add(self, watcher: W, now: float) -> None:
        # Half a beat early, so that the ping is due at the beat that is nearest to its time.
        self._due_at[watcher] = now + PING_S - BEAT_S / 2

    def remove(self, watcher: W) -> None:
        self._due_at.pop(watcher, None)

    def report(self, now: float, *, is_leaderless: bool) -> None:
        """Set whether the pings report a lost leader. If that changes, every watcher's next ping is due at once."""
        if is_leaderless != self.is_leaderless:
            self.is_leaderless = is_leaderless
            self._due_at = OrderedDict.fromkeys(self._due_at, now)

    def has_due(self, now: float) -> bool:
        return bool(self._due_at) and next(iter(self._due_at.values())) <= now

    def take_slice(self, now: float) -> list[W]:
        """Return the watchers to ping now, and schedule their next pings."""
        taken: list[W] = []
        for watcher, due_at in self._due_at.items():
            wait_s = 0.0 if len(taken) < SLICE_WRITES else LATE_S
            if now < due_at + wait_s:
                break
            taken.append(watcher)
        for watcher in taken:
            self.remove(watcher)
            self.add(watcher, now)
        return taken
