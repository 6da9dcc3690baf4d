"""Decides when a watch with an open stream tries another node, and which one. Pure.

A stream is *suspect* when its pings (``dkv.protocol.watch_streams``) are missing, or say that the node has no leader.
The watch then opens a *standby*, a second stream from its token, and keeps reading the first. It moves only if the
standby is accepted while the first stream is still suspect. So a false suspicion costs one request, and never a stream.

A *round* tries each other node once, without pauses. The pause after a round doubles while rounds recur, so that
thousands of watches do not overload a cluster that is slow or down.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Final

from dkv.client.kernel.nodes import Nodes
from dkv.client.requests.calls import Kind

if TYPE_CHECKING:
    import random

PINGS_MISSED = 3
"""A stream is suspect after this many intervals of pings without a byte."""

PINGED_WATCHES_MAX = 256
"""A client asks for pings only for this many watches, since each ping wakes a reader. They take about 3 % of a core."""

TIMEOUT_S_MIN = 1.0
TIMEOUT_S_MAX = 4.0
"""A standby's timeout. It is short at first, as the second node may be dead too, and then doubles for slow links."""

PAUSE_S_MIN = 0.5
PAUSE_S_MAX: Final = 4.0
"""The pause after a round. A random part of up to one half is left out."""

CALM_S: Final = 5.0
"""If no round begins for this long after a pause, timeouts and pauses start again from their minimum."""

CHECK_S: Final = 0.05
"""How often a reader that waits for the first stream looks at its standby."""


class Failover:
    """The standbys of one watch. Each ``choose`` is followed by ``failed`` or ``end_round``."""

    def __init__(self, nodes: Nodes, rng: random.Random) -> None:
        self._nodes = nodes
        self._rng = rng
        self._suspect_after_s = math.inf
        self._current = ""
        self._tried: list[str] = []
        self._backoff = 1
        self._paused_until = -math.inf

    def follow(self, node: str, ping_s: float, now: float) -> None:
        """Begin with a new stream from ``node``. ``ping_s`` is the interval of its pings, or infinity."""
        self.end_round(now)
        self._current = node
        self._suspect_after_s = PINGS_MISSED * ping_s

    def due_in_s(self, quiet_s: float, now: float, *, is_leaderless: bool) -> float:
        """Return the time until the next standby, if nothing more arrives on a stream that is quiet for ``quiet_s``."""
        suspect_in_s = 0.0 if is_leaderless else self._suspect_after_s - quiet_s
        return max(suspect_in_s, self._paused_until - now, 0.0)

    def choose(self, now: float) -> tuple[str, float]:
        """Return a standby's address and timeout. A lone address is tried again, since it may be a load balancer."""
        if not self._tried and now >= self._paused_until + CALM_S:
            self._backoff = 1
        node = self._nodes.choose(now, at_leader=False, kind=Kind.WATCH, avoid=[self._current, *self._tried])
        self._tried.append(node)
        return node, min(TIMEOUT_S_MIN * self._backoff, TIMEOUT_S_MAX)

    def failed(self, now: float) -> None:
        """Record that the standby was not accepted. The next one is due at once, unless all nodes have been tried."""
        if set(self._nodes.known) <= {self._current, *self._tried}:
            self.end_round(now)

    def end_round(self, now: float) -> None:
        """Begin the pause, if a round is under way."""
        if not self._tried:
            return
        self._tried = []
        pause_s = min(PAUSE_S_MIN * self._backoff, PAUSE_S_MAX)
        self._paused_until = now + pause_s * self._rng.uniform(0.5, 1.0)
        if pause_s < PAUSE_S_MAX:
            self._backoff *= 2
