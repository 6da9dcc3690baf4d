"""The limits and timeouts of the peer links, each with its reason, and the back-off between two dials."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import random


@dataclass(frozen=True, slots=True)
class Options:
    """The settings of the peer links. The defaults are for a local network, and tests shrink them."""

    send_queue_bytes_max: int = 32 * 1024 * 1024
    """The limit of the send queue to one peer, not counting the kernel's buffer. It holds several of the largest
    AppendEntries messages, so only a stalled peer fills it.
    """

    handshake_deadline_s: float = 3.0
    """The timeout of a handshake. That is a thousand times its usual duration, yet an intruder cannot occupy one of the
    ``pending_max`` places for long.
    """

    connect_deadline_s: float = 3.0
    """The timeout of a dial. It outlasts one lost SYN (1 s), but does not wait for the kernel's third try (7 s) after a
    partition has healed.
    """

    pending_max: int = 64
    """The limit of inbound connections in their handshake. One more closes the oldest, so peers are not locked out."""

    inbound_max: int = 256
    """The limit of peers with an inbound link: more than any cluster has, below the usual 1,024 descriptors."""

    backoff_min_s: float = 0.02
    backoff_max_s: float = 0.25
    """The upper bounds of the random wait between two dials: ``backoff_min_s`` at first, doubling up to
    ``backoff_max_s``. A node that comes back without its data listens for longer than that, so it is dialled before it
    could found a cluster of its own (``dkv.node.founding``).
    """

    ping_interval_s: float = 0.5
    silent_pings_max: int = 6
    """A link is closed and redialled if its receiver acknowledges nothing for ``silent_pings_max`` ping intervals (3
    s). After a partition, a new connection is far quicker than the kernel's backed-off retransmissions. Only intervals
    in which this process ran are counted, so a node that was itself paused does not blame its peers.
    """

    watched_intervals: int = 3
    """A link is pinged in this many intervals after it came up or carried a frame, and is *quiet* from then on. That
    outlasts an idle follower's pause between two replies, and the election timeout that ends in its pre-votes.
    """

    quiet_intervals: int = 16
    quiet_pings_max: int = 4
    """A quiet link is pinged after ``quiet_intervals`` (8 s), and one interval has at most ``quiet_pings_max`` such
    pings. So their cost is bounded, and a cut shows within 15 s among up to 90 nodes.
    """

    close_deadline_s: float = 1.0
    """How long ``close`` waits for queued bytes to leave."""


_DOUBLINGS_MAX = 30
"""The cap on the back-off's exponent, which avoids huge numbers. Any sensible ``max_s`` is reached long before."""


class Backoff:
    """The wait between two dials: exponential, with full jitter ("Exponential Backoff And Jitter", AWS blog, 2015).

    Each delay is drawn from 0 to a ceiling that doubles from ``min_s`` to ``max_s``.
    """

    def __init__(self, min_s: float, max_s: float, rng: random.Random) -> None:
        assert 0 < min_s <= max_s, f"back-off from {min_s} to {max_s} s"
        self._min_s = min_s
        self._max_s = max_s
        self._rng = rng
        self._failures = 0

    def delay_s(self) -> float:
        """Count a failure, and return the time to wait after it."""
        ceiling_s = min(self._max_s, self._min_s * 2.0**self._failures)
        self._failures = min(self._failures + 1, _DOUBLINGS_MAX)
        return self._rng.uniform(0.0, ceiling_s)

    def reset(self) -> None:
        """Start again from the lowest ceiling, after a success."""
        self._failures = 0
