"""Ends a node's watches a few at a time before a planned stop. Those that wait still get every change.

If all ended in one instant, each watcher would get no changes until the whole crowd had reconnected, and the crowd's
TLS handshakes would reach the other nodes together.

The watchers are sent to the node that has just restarted or joined, if there is one. It has no watchers yet. And in a
rolling restart, each other node would soon send them away again.
"""

import asyncio
import math
from collections.abc import Callable, Mapping
from itertools import islice
from typing import Any, Final

from dkv.api.admission.long_requests import Room, stopping
from dkv.errors import ShuttingDown
from dkv.runtime.clock import Clock

RATE_MIN: Final = 70.0
"""The watches that end in a second, unless there are too many for that.

A reconnect costs its client up to 5 ms, and one process may hold all the watches. It then needs a third of a core.
"""

DURATION_S_MAX: Final = 2.8
"""The longest time that the watches take to end. With the last step, a stop then takes at most 3 s longer."""

STEP_S: Final = 0.02

FEW: Final = 16
"""Up to this many watches end at once, so they delay no stop. One client opens as many connections at a time."""

RESTARTED_S_MAX: Final = 600.0
RESTARTED_GAP_S: Final = 0.5
"""A peer counts as just restarted if its link is at most this old, and younger by the gap than every other link.

Links that came up together show only that this node has started itself.
"""


def restarted_last(link_ages_s: Mapping[str, float]) -> str:
    """Return the peer that has just restarted or joined, given the age of the link to each peer, or else ""."""
    peers = sorted(link_ages_s, key=link_ages_s.__getitem__)
    if len(peers) < 2 or link_ages_s[peers[0]] > min(RESTARTED_S_MAX, link_ages_s[peers[1]] - RESTARTED_GAP_S):
        return ""
    return peers[0]


def due(count: int, elapsed_s: float, within_s: float) -> int:
    """Return how many of ``count`` watches are to have ended after ``elapsed_s``, if all must end ``within_s``."""
    duration_s = min(count / RATE_MIN, within_s, DURATION_S_MAX)
    if count <= FEW or elapsed_s + STEP_S >= duration_s:
        return count
    return math.ceil(count * (elapsed_s + STEP_S) / duration_s)


class Dispersal:
    """Ends the watches in ``room`` gradually.

    ``is_worthwhile`` returns whether this node still gets every change, and its watchers have another node to go to.
    """

    def __init__(self, room: Room[Any], clock: Clock, is_worthwhile: Callable[[], bool]) -> None:
        self._room = room
        self._clock = clock
        self._is_worthwhile = is_worthwhile
        self.link_ages_s: Callable[[], Mapping[str, float]] = dict
        """Returns the age of this node's link to each other voter that is connected, by that voter's REST address."""
        self.can_leave: Callable[[], bool] = lambda: True
        """Returns whether the leader is likely to accept this node's leave. If not, the watches are to stay."""

    @property
    def is_running(self) -> bool:
        return self._room.dispersals > 0

    async def run(self, within_s: float = DURATION_S_MAX, may_go_on: Callable[[], bool] = lambda: True) -> None:
        """End the open watches within ``within_s``, and refuse new ones meanwhile.

        It returns early, and leaves the remaining watches open, once waiting is of no use or ``may_go_on`` is false.
        """
        room = self._room
        count = len(room.open)
        watches = iter(list(room.open))
        began = self._clock.now()
        ended = 0
        room.dispersals += 1
        try:
            while room.open and not room.is_closed and may_go_on() and self._is_worthwhile():
                step = due(count, self._clock.now() - began, within_s) - ended
                why = self.reason()
                for watch in islice(watches, step):
                    if (end := room.open.get(watch)) is not None:
                        end(why)
                ended += step
                if ended == count:
                    return
                await asyncio.sleep(STEP_S)
        finally:
            room.dispersals -= 1

    def reason(self) -> ShuttingDown:
        """Return the error with which a watch ends."""
        why = stopping()
        if address := restarted_last(self.link_ages_s()):
            why.details["next"] = address
        return why
