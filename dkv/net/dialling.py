"""A connection to a peer whose name may have several addresses, of which some never answer."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable
from typing import Final

import aiohappyeyeballs

from dkv.protocol.addresses import is_name

NEXT_ADDRESS_S: Final = 0.25
"""After so long the next address is dialled beside the first (RFC 8305). The event loop would try them in turn, and
spend the whole deadline of every dial on the same dead one."""


async def dial(
    new_protocol: Callable[[], asyncio.Protocol], host: str, port: int, source: tuple[str, int] | None
) -> None:
    """A name is looked up at each call. The caller limits the time. Raises ``OSError``."""
    loop = asyncio.get_running_loop()
    if not is_name(host) or source is not None:  # A source is on loopback, where every address answers at once.
        await loop.create_connection(new_protocol, host, port, local_addr=source)
        return
    found = await loop.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    connected = await aiohappyeyeballs.start_connection(found, happy_eyeballs_delay=NEXT_ADDRESS_S)
    await loop.create_connection(new_protocol, sock=connected)
