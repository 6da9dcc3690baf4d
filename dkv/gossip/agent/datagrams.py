"""Gossip's UDP socket: reads datagrams in batches, and sends them."""

import asyncio
import socket
from collections.abc import Callable
from typing import Final

from dkv.gossip.agent.views import Tally
from dkv.gossip.wire.limits import DATAGRAM_BYTES_MAX
from dkv.gossip.wire.particulars import Address

PASS_PACKETS_MAX: Final = 64
"""The maximum number of datagrams read in one pass of the event loop. That takes a few milliseconds, so a flood cannot
starve other work.
"""

DRAINED_PACKETS_MAX: Final = 1024
"""The maximum number of waiting datagrams that are read before a gossip timer is run.

The socket is emptied first because it may hold an ack that the timer is waiting for. A full receive buffer typically
holds a few hundred datagrams, so this number is enough.
"""

_MAPPED: Final = "::ffff:"
"""The prefix that a dual-stack socket puts before an IPv4 address."""


def source_address(host: str, port: int) -> Address:
    """Return a datagram's source address in the form that members advertise.

    A dual-stack socket reports an IPv4 sender as ``::ffff:10.0.0.1``. This function removes the ``::ffff:`` prefix.
    """
    return Address(host.removeprefix(_MAPPED) if "." in host else host, port)


class Datagrams:
    """Reads and writes the gossip UDP socket directly, without an asyncio transport.

    An asyncio transport delivers only one or a few datagrams and then lets timers run. After a pause of this process,
    the probe timers would then fire while acks are still waiting in the socket, and healthy members would be suspected.

    The callback ``take`` receives each datagram, and the callback ``after`` is called after each batch.
    """

    def __init__(
        self, sock: socket.socket, tally: Tally, take: Callable[[bytes, Address], None], after: Callable[[], None]
    ) -> None:
        self._socket = sock
        self._tally = tally
        self._take = take
        self._after = after
        self._loop: asyncio.AbstractEventLoop | None = None

    def open(self) -> None:
        """Start reading."""
        self._loop = asyncio.get_running_loop()
        self._loop.add_reader(self._socket, self._on_readable)

    def close(self) -> None:
        """Close the socket. Calling this again does nothing."""
        if self._loop is not None:
            self._loop.remove_reader(self._socket)
            self._loop = None
        self._socket.close()

    def drain(self, packets_max: int = DRAINED_PACKETS_MAX) -> None:
        """Read the waiting datagrams, up to ``packets_max``."""
        for _ in range(packets_max if self._loop is not None else 0):
            try:
                data, source = self._socket.recvfrom(DATAGRAM_BYTES_MAX)
            except OSError:  # The socket is empty, or reports that an earlier packet was not delivered.
                return
            self._tally.packets_received += 1
            self._tally.bytes_received += len(data)
            self._take(data, source_address(*source[:2]))

    def send(self, data: bytes, address: Address) -> None:
        """Send a datagram. Errors are only counted, because the address came from the network and may be invalid."""
        if ":" not in address.host and self._socket.family == socket.AF_INET6:
            address = Address(_MAPPED + address.host, address.port)
        try:
            self._socket.sendto(data, address)
        except OSError:
            self._tally.send_failures += 1
            return
        self._tally.packets_sent += 1
        self._tally.bytes_sent += len(data)

    def _on_readable(self) -> None:
        self.drain(PASS_PACKETS_MAX)
        self._after()
