"""Decides when a watch with an open stream tries another node, and which one. Pure.

A stream is *suspect* when its pings (``dkv.protocol.watch_streams``) are missing, or say that the node has no leader.
The watch then opens a *standby*, a second stream that starts at its current token, and keeps reading the first stream.
It switches only if the standby is accepted while the first stream is still suspect. So a false suspicion costs one
request, and never drops a working stream.

A *round* tries each other node once, without pauses. The pause after a round doubles as long as further rounds are
needed, so that thousands of watches do not overload a cluster that is slow or down.
"""

import math
from typing import Final
lazy import random

from dkv.client.kernel.nodes import Nodes
from dkv.client.requests.calls import Kind

PINGS_MISSED = 3
"""A watch's stream is suspected of having failed after this many ping intervals without any data."""

PINGED_WATCHES_MAX = 256
"""The maximum number of a client's watches that ask for pings.

Each ping wakes a reader, and the pings of this many watches take about 3 % of a core.
"""

TIMEOUT_S_MIN = 1.0
TIMEOUT_S_MAX = 4.0
"""The bounds for the timeout of a *standby*, the second stream that a watch opens when its first seems dead.

The timeout starts at the minimum, because the second node may be dead too. It doubles after each unsuccessful round of
all nodes, to allow for slow links.
"""

PAUSE_S_MIN = 0.5
PAUSE_S_MAX: Final = 4.0
"""The bounds for the pause that a watch makes when its node seems dead, and it has tried all other nodes in vain.

Jitter shortens a pause by up to one half.
"""

CALM_S: Final = 5.0
"""A watch's failover backoff is reset if the watch has not needed another node for this long.

The time counts from the end of the last backoff pause. The reset returns both timeouts and pauses to their minimum.
"""

CHECK_S: Final = 0.05
"""While a watch is opening a second stream at another node, it checks at this interval whether that has finished.

It has to poll, because it is still waiting for data on its first stream.
"""


class Failover:
    """Decides when and where a watch opens a second (*standby*) stream, if its current stream seems dead.

    Each call of ``choose`` must be followed by ``failed`` or ``end_round``.
    """

    def __init__(self, nodes: Nodes, rng: random.Random) -> None:
        self._nodes = nodes
        self._rng = rng
        self._suspect_after_s = math.inf
        self._current = ""
        self._tried: list[str] = []
        self._backoff = 1
        self._paused_until = -math.inf

    def follow(self, node: str, ping_s: float, now: float) -> None:
        """Record that the watch now reads a new stream from ``node``. ``ping_s`` is the interval of its pings, or
        infinity.
        """
        self.end_round(now)
        self._current = node
        self._suspect_after_s = PINGS_MISSED * ping_s

    def due_in_s(self, quiet_s: float, now: float, *, is_leaderless: bool) -> float:
        """Return the time until a standby stream should be opened, if the current stream stays silent.

        ``quiet_s`` is how long it has been silent so far.
        """
        suspect_in_s = 0.0 if is_leaderless else self._suspect_after_s - quiet_s
        return max(suspect_in_s, self._paused_until - now, 0.0)

    def choose(self, now: float) -> tuple[str, float]:
        """Return the address and the timeout for the next standby stream.

        If the client has only one address, that address is tried again, since it may be a load balancer.
        """
        if not self._tried and now >= self._paused_until + CALM_S:
            self._backoff = 1
        node = self._nodes.choose(now, at_leader=False, kind=Kind.WATCH, avoid=[self._current, *self._tried])
        self._tried.append(node)
        return node, min(TIMEOUT_S_MIN * self._backoff, TIMEOUT_S_MAX)

    def failed(self, now: float) -> None:
        """Record that the standby stream was not accepted. The next is due at once, unless all nodes have
        been tried.
        """
        if set(self._nodes.known) <= {self._current, *self._tried}:
            self.end_round(now)

    def end_round(self, now: float) -> None:
        """End the current round of trying other nodes, if there is one, and begin the pause before the next round."""
        if not self._tried:
            return
        self._tried = []
        pause_s = min(PAUSE_S_MIN * self._backoff, PAUSE_S_MAX)
        self._paused_until = now + pause_s * self._rng.uniform(0.5, 1.0)
        if pause_s < PAUSE_S_MAX:
            self._backoff *= 2
