"""Opens a connection to a peer whose host name may have several addresses, some of which never answer."""

import asyncio
import socket
from collections.abc import Callable
from typing import Final

import aiohappyeyeballs

from dkv.protocol.addresses import is_name

NEXT_ADDRESS_S: Final = 0.25
"""How long to wait for a connection to one address of a host before also trying the next one (RFC 8305).

By default, the event loop tries the addresses one after another. One address that never answers could then use up the
whole timeout of every connection attempt.
"""


async def dial(
    new_protocol: Callable[[], asyncio.Protocol], host: str, port: int, source: tuple[str, int] | None
) -> None:
    """Connect to ``host``. A host name is resolved again on each call. Raises ``OSError``.

    There is no timeout, so the caller must apply one.
    """
    loop = asyncio.get_running_loop()
    # Parallel dials are needed only for a host name. A source address means loopback, where all addresses answer at
    # once.
    if not is_name(host) or source is not None:
        await loop.create_connection(new_protocol, host, port, local_addr=source)
        return
    found = await loop.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    connected = await aiohappyeyeballs.start_connection(found, happy_eyeballs_delay=NEXT_ADDRESS_S)
    await loop.create_connection(new_protocol, sock=connected)
