"""Outgoing datagrams, and the queue of broadcasts that are added to those datagrams when there is space left."""

from bisect import insort
from collections.abc import Callable
from itertools import count
from typing import Final

from dkv.gossip.wire.limits import PARTS_MAX
from dkv.gossip.wire.messages import Message, User, encode
from dkv.gossip.wire.packets import PART_OVERHEAD_BYTES, Envelope, encode_packet
from dkv.gossip.wire.particulars import Address
from dkv.gossip.wire.push_pull import NodeState


class _Broadcast:
    __slots__ = ("data", "name", "number", "transmits")

    def __init__(self, name: str | None, data: bytes, number: int) -> None:
        self.name = name
        self.data = data
        self.number = number
        self.transmits = 0

    def rank(self) -> tuple[int, int, int]:
        return self.transmits, -len(self.data), -self.number


class Broadcasts:
    """A queue of broadcasts, each of which is sent a limited number of times.

    The queue is always sorted. Broadcasts that were sent the fewest times come first, so that new information is never
    delayed. Among those, larger ones come first, so that small ones can fill the rest of a packet. Among those, newer
    ones come first.

    With more than ``broadcasts_max`` entries, the last one in this order is dropped. The SWIM layer's queue needs no
    limit, because it holds at most one message per member.
    """

    def __init__(self, broadcasts_max: int | None = None) -> None:
        self._queue: list[_Broadcast] = []
        self._named: dict[str, _Broadcast] = {}
        self._numbers = count()
        self._broadcasts_max = broadcasts_max
        self.dropped = 0

    def __len__(self) -> int:
        return len(self._queue)

    def __contains__(self, name: str) -> bool:
        """Return whether a broadcast with this name is still queued."""
        return name in self._named

    def queue(self, data: bytes, name: str | None = None) -> None:
        """Queue a broadcast. If it has a ``name``, it replaces any queued broadcast with the same name."""
        assert data, "an empty broadcast"
        broadcast = _Broadcast(name, data, next(self._numbers))
        if name is not None:
            old = self._named.get(name)
            if old is not None:
                self._queue.remove(old)
            self._named[name] = broadcast
        insort(self._queue, broadcast, key=_Broadcast.rank)
        if self._broadcasts_max is not None and len(self._queue) > self._broadcasts_max:
            self._unname(self._queue.pop())
            self.dropped += 1

    def take(self, overhead_bytes: int, limit_bytes: int, transmits_max: int) -> list[bytes]:
        """Return the messages for one packet of ``limit_bytes``, and count each as sent once more.

        Each message needs its own size plus ``overhead_bytes`` in the packet. A message is removed from the queue once
        it has been returned ``transmits_max`` times.
        """
        taken: list[int] = []
        room = limit_bytes
        for place, broadcast in enumerate(self._queue):
            if room <= overhead_bytes:
                break
            size = len(broadcast.data) + overhead_bytes
            if size <= room:
                room -= size
                taken.append(place)
        broadcasts = [self._queue[place] for place in taken]
        for place in reversed(taken):
            del self._queue[place]
        for broadcast in broadcasts:
            self._count_as_sent(broadcast, transmits_max)
        return [broadcast.data for broadcast in broadcasts]

    def _count_as_sent(self, broadcast: _Broadcast, transmits_max: int) -> None:
        broadcast.transmits += 1
        if broadcast.transmits < transmits_max:
            insort(self._queue, broadcast, key=_Broadcast.rank)
        else:
            self._unname(broadcast)

    def _unname(self, broadcast: _Broadcast) -> None:
        if broadcast.name is not None:
            del self._named[broadcast.name]


GetBroadcasts = Callable[[int, int], list[bytes]]
"""A callback that returns the Serf layer's broadcasts for one packet (memberlist's GetBroadcasts).

Its arguments are ``(overhead_bytes, limit_bytes)``. Each broadcast takes its own size plus ``overhead_bytes`` in the
packet, and the total is at most ``limit_bytes``.
"""

_USER_TYPE_BYTES: Final = 1
_CHECKSUMS_SINCE: Final = 5
"""The first memberlist protocol version that supports checksums (message type 12)."""


class Outbox:
    """Builds packets and holds them until the I/O layer takes them.

    ``envelope`` holds the label and the keyring. Key rotation may replace it at any time.
    """

    def __init__(
        self,
        envelope: Envelope,
        broadcasts: Broadcasts,
        get_broadcasts: GetBroadcasts,
        new_nonce: Callable[[], bytes],
        transmits_max: Callable[[], int],
    ) -> None:
        self.envelope = envelope
        self._broadcasts = broadcasts
        self._get_broadcasts = get_broadcasts
        self._new_nonce = new_nonce
        self._transmits_max = transmits_max
        self._packets: list[tuple[bytes, Address]] = []

    def send(self, *messages: Message, address: Address) -> None:
        """Send messages to any address, with piggybacked broadcasts."""
        self._pack([encode(message) for message in messages], address)

    def send_alone(self, message: Message, address: Address) -> None:
        """Send a message in a packet of its own, without piggybacked broadcasts (memberlist's SendBestEffort).

        This matters for answers to a Serf query. The query is a broadcast, and each broadcast is sent only a few times.
        If the query were piggybacked on its own answers, those few transmissions would be wasted.
        """
        self._enclose([encode(message)], address, checksum=False)

    def send_to(self, node: NodeState, *messages: Message) -> None:
        """Send messages to a member, with piggybacked broadcasts, and with a checksum if the member supports it."""
        self._pack([encode(message) for message in messages], node.address, checksum=_knows_checksums(node))

    def gossip_to(self, node: NodeState) -> bool:
        """Send ``node`` a packet that contains only queued broadcasts. Return False if there were none to send."""
        parts = self._gossip(self.envelope.room_bytes())
        if parts:
            self._enclose(parts, node.address, _knows_checksums(node))
        return bool(parts)

    def drain(self) -> list[tuple[bytes, Address]]:
        """Remove and return the packets that were built since the last call, each with its destination."""
        packets, self._packets = self._packets, []
        return packets

    def _pack(self, parts: list[bytes], address: Address, checksum: bool = False) -> None:
        room = self.envelope.room_bytes() - sum(len(part) + PART_OVERHEAD_BYTES for part in parts)
        parts += self._gossip(room)[: PARTS_MAX - len(parts)]
        self._enclose(parts, address, checksum)

    def _gossip(self, room_bytes: int) -> list[bytes]:
        """Return the encoded broadcasts that fit into ``room_bytes``: first the SWIM layer's, then the Serf layer's."""
        parts = self._broadcasts.take(PART_OVERHEAD_BYTES, room_bytes, self._transmits_max())
        room_bytes -= sum(len(part) + PART_OVERHEAD_BYTES for part in parts)
        overhead_bytes = PART_OVERHEAD_BYTES + _USER_TYPE_BYTES
        if room_bytes > overhead_bytes:
            payloads = self._get_broadcasts(overhead_bytes, room_bytes)
            parts += [encode(User(payload=payload)) for payload in payloads]
        return parts[:PARTS_MAX]

    def _enclose(self, parts: list[bytes], address: Address, checksum: bool) -> None:
        nonce = self._new_nonce() if self.envelope.keyring is not None else b""
        data = encode_packet(parts, self.envelope, nonce=nonce, checksum=checksum)
        self._packets.append((data, address))


def _knows_checksums(node: NodeState) -> bool:
    return node.versions is not None and node.versions.protocol_max >= _CHECKSUMS_SINCE
