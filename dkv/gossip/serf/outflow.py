"""Serf's three broadcast queues, in order of priority: intents (join and leave announcements), queries, user events."""

from typing import Final

from dkv.gossip.memberlist.outbox import Broadcasts
from dkv.gossip.memberlist.profiles import Profile
from dkv.gossip.wire.encryption import SEALED_OVERHEAD_BYTES
from dkv.gossip.wire.limits import PACKET_BYTES_MAX

QUEUED_MAX: Final = 4096
"""The most messages in each queue (Serf's MaxQueueDepth)."""

_FRAME_BYTES: Final = 2 + 2 + 1 + SEALED_OVERHEAD_BYTES
"""The overhead of a packet with one message: compound header, part length, type byte and encryption."""

GOSSIPED_BYTES_MAX: Final = PACKET_BYTES_MAX - _FRAME_BYTES
"""The maximum size of a message that is broadcast by gossip.

A larger message would not fit into any packet and would stay queued forever. So it is not queued, and spreads only
through the periodic exchange of states over TCP (push/pull).
"""

_LEAVE: Final = "leave"


class Outflow:
    """The queues of encoded Serf messages to broadcast. Each message is sent a limited number of times."""

    def __init__(self, profile: Profile) -> None:
        self._profile = profile
        self.intents, self.queries, self.events = (Broadcasts(QUEUED_MAX) for _ in range(3))

    def intent(self, payload: bytes) -> None:
        _queue(self.intents, payload)

    def query(self, payload: bytes) -> None:
        _queue(self.queries, payload)

    def event(self, payload: bytes) -> None:
        _queue(self.events, payload)

    def own_leave(self, payload: bytes) -> None:
        """Queue this member's announcement that it is leaving. ``own_leave_is_sent`` reports when it has been sent."""
        self.intents.queue(payload, _LEAVE)

    @property
    def own_leave_is_sent(self) -> bool:
        return _LEAVE not in self.intents

    @property
    def is_empty(self) -> bool:
        return not (self.intents or self.queries or self.events)

    def take(self, overhead_bytes: int, limit_bytes: int, members: int) -> list[bytes]:
        """Return queued Serf messages that fit into one packet of ``limit_bytes``, and count them as sent.

        Each message takes its own size plus ``overhead_bytes`` in the packet. ``members`` is the cluster's size, which
        determines how many times each message is sent.
        """
        transmits_max = self._profile.retransmit_limit(members)
        taken: list[bytes] = []
        for queue in (self.intents, self.queries, self.events):
            more = queue.take(overhead_bytes, limit_bytes, transmits_max)
            limit_bytes -= sum(len(payload) + overhead_bytes for payload in more)
            taken += more
        return taken


def _queue(broadcasts: Broadcasts, payload: bytes) -> None:
    if len(payload) <= GOSSIPED_BYTES_MAX:
        broadcasts.queue(payload)
