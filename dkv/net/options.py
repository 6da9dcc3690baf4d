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
    """The timeout of a handshake.

    It is a thousand times the usual duration of a handshake. It is still short enough that an intruder cannot hold one
    of the ``pending_max`` handshake slots for long.
    """

    connect_deadline_s: float = 3.0
    """The timeout of one attempt to connect to a peer.

    It allows for one lost SYN, which the operating system resends after 1 s. A longer timeout would slow down recovery
    from a network partition: the attempt would wait for the third retransmission, after 7 s, instead of starting
    afresh.
    """

    pending_max: int = 64
    """The maximum number of inbound connections that are still in their handshake.

    A further connection closes the oldest one, so that real peers cannot be locked out.
    """

    inbound_max: int = 256
    """The maximum number of peers with an inbound link.

    It is larger than any cluster, and well below the usual limit of 1,024 file descriptors.
    """

    backoff_min_s: float = 0.02
    backoff_max_s: float = 0.25
    """The upper limit of the random wait between two attempts to connect to a peer.

    The limit for each wait starts at ``backoff_min_s``, and doubles up to this value.

    ``dkv.node.founding`` relies on this value. A node that restarts without its data listens for longer than this
    before it may create a new cluster. So the members of its old cluster have time to connect to it first.
    """

    ping_interval_s: float = 0.5
    silent_pings_max: int = 6
    """The number of ping intervals without an acknowledgement (3 s) after which a link is closed and reconnected.

    After a partition, a new connection works much sooner than the old one, whose TCP retransmissions have backed off.
    Only intervals in which this process was running are counted, so a node that was itself paused does not close
    healthy links.
    """

    watched_intervals: int = 3
    """For how many ping intervals a link counts as active after it came up or last carried a frame.

    An active link is pinged in every interval. After that, the link is idle (*quiet*) and is pinged rarely. The period
    is longer than both the gap between an idle follower's replies and the election timeout, after which a follower
    sends pre-votes.
    """

    quiet_intervals: int = 16
    quiet_pings_max: int = 4
    """The maximum number of idle (*quiet*) links that are pinged in one ping interval.

    An idle link is due for a ping after ``quiet_intervals`` (8 s). The limit bounds the cost of these pings. A broken
    link is still detected within 15 s in a cluster of up to 90 nodes.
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
