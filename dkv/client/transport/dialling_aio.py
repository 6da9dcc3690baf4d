"""Opens connections to nodes in an event loop."""

from __future__ import annotations

import asyncio
import ssl
from dataclasses import dataclass

from aiohappyeyeballs import SocketFactoryType, start_connection

from dkv.client.transport import lookups, trust
from dkv.client.transport.http1 import Target

NEXT_ADDRESS_S = 0.25
"""If a host name has several addresses, the next one is tried in parallel after this delay (RFC 8305)."""


@dataclass(frozen=True, slots=True)
class Dialler:
    """Opens connections in an event loop, with a given TLS context, if any, and a given function that makes the
    sockets.
    """

    tls: ssl.SSLContext | None
    make_socket: SocketFactoryType

    async def dial(self, protocol: asyncio.Protocol, target: Target, deadline: float | None, connect_s: float) -> None:
        """Resolve the host name of ``target``, and connect ``protocol`` to it.

        ``deadline`` limits both steps together, and ``connect_s`` limits the connecting alone. Raises ``OSError``, or
        ``ValueError`` for an invalid host name.
        """
        loop = asyncio.get_running_loop()
        left_s = None if deadline is None else deadline - loop.time()
        addresses = await lookups.resolve_async(target.host, target.port, left_s)

        async def connect(tls: ssl.SSLContext | None) -> None:
            until = loop.time() + connect_s
            async with asyncio.timeout_at(until if deadline is None else min(until, deadline)):
                sock = await start_connection(
                    addresses, happy_eyeballs_delay=NEXT_ADDRESS_S, socket_factory=self.make_socket
                )
                name = None if tls is None else trust.server_name(target.host)
                await loop.create_connection(lambda: protocol, sock=sock, ssl=tls, server_hostname=name)

        if self.tls is None:
            return await connect(None)
        try:
            return await connect(tried := trust.newest(self.tls))
        except ssl.SSLCertVerificationError:
            if not trust.has_newer(self.tls, tried):
                raise
        return await connect(trust.newest(self.tls))
