"""Binds a member's UDP and TCP sockets. memberlist requires both on the same port."""

import errno
import socket
from contextlib import suppress
from typing import Final, NamedTuple

from dkv.errors import StartupError
from dkv.gossip.wire.particulars import Address
from dkv.protocol import addresses

ATTEMPTS_MAX: Final = 32
"""The maximum number of attempts to find a port that is free for both UDP and TCP.

It applies when the configured port is 0, which means any free port. The first attempt almost always succeeds.
"""

RECEIVE_BUFFER_BYTES: Final = 2 * 1024 * 1024
"""The size requested for the UDP receive buffer, as in memberlist.

If the system refuses this size, the request is halved until it is accepted. Linux's default limit is 208 KiB.
"""


class Sockets(NamedTuple):
    """A member's sockets, bound but not yet listening. ``address`` has the IP address and the real port."""

    udp: socket.socket
    tcp: socket.socket
    address: Address

    def close(self) -> None:
        self.udp.close()
        self.tcp.close()


def bind(address: Address) -> Sockets:
    """Bind both sockets. The host may be a name, and port 0 picks a free port. Raises ``StartupError``."""
    where = addresses.Address(*address)
    if not 0 <= address.port < 65536:
        raise StartupError(f"cannot use {where} for gossip: invalid port")
    try:
        family, _, _, _, place = socket.getaddrinfo(
            address.host, address.port, type=socket.SOCK_DGRAM, flags=socket.AI_PASSIVE
        )[0]
    except OSError as error:
        raise StartupError(f"cannot use {where} for gossip: {error}") from error
    host = str(place[0])
    for attempt in range(ATTEMPTS_MAX):
        try:
            return _bind_both(family, host, address.port)
        except OSError as error:
            if address.port or error.errno != errno.EADDRINUSE or attempt == ATTEMPTS_MAX - 1:
                raise StartupError(f"cannot listen on {where} for gossip: {error.strerror}") from error
    raise AssertionError("the last attempt neither succeeded nor failed")


def _bind_both(family: int, host: str, port: int) -> Sockets:
    tcp = socket.socket(family, socket.SOCK_STREAM)
    udp = socket.socket(family, socket.SOCK_DGRAM)
    try:
        tcp.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if host == "::":  # Accept IPv4 as well, whatever the system's default is.
            for each in (tcp, udp):
                each.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        tcp.bind((host, port))
        real = int(tcp.getsockname()[1])
        udp.bind((host, real))
        for each in (tcp, udp):
            each.setblocking(False)
        _enlarge(udp)
    except OSError:
        tcp.close()
        udp.close()
        raise
    return Sockets(udp, tcp, Address(host, real))


def _enlarge(udp: socket.socket) -> None:
    """Enlarge the UDP receive buffer, so that acks are not dropped while this process is busy.

    A dropped ack would make the member that sent it seem dead.
    """
    size_bytes = RECEIVE_BUFFER_BYTES
    while size_bytes > udp.getsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF):
        with suppress(OSError):
            udp.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, size_bytes)
        size_bytes //= 2
