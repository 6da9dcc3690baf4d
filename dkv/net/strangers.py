"""Handshakes with nodes that may belong to another cluster. No lasting link is set up.

A node that has no cluster yet uses ``callers`` to find out which nodes are connecting to it, before it creates a new
cluster. ``prove`` checks that another node belongs to a given cluster and knows the cluster's secret.
"""

import asyncio
import secrets
import socket
from contextlib import suppress
from typing import Any, cast

from dkv.net.door import LISTEN_BACKLOG
from dkv.net.handshake import MESSAGE_BYTES_MAX, NONCE_BYTES, Acceptor, Dialler, HandshakeRefused
from dkv.net.peers import split_address
from dkv.runtime import transports
from dkv.runtime.certificates import Certificates
from dkv.runtime.connection_errors import contained
from dkv.runtime.tls import NoTls, between_nodes

HELLO_S = 1.0
"""How long to wait for the first handshake message on an accepted connection.

A short time is enough, because a real node sends the message while its connection still waits to be accepted.
"""


async def callers(listener: socket.socket, me: str, tls: Certificates | None = None) -> dict[str, str]:
    """Return identity → cluster id for each node that has dialled ``listener`` since the last call.

    Each caller is refused with ``WRONG_CLUSTER``. Returns at once if no connection is waiting.
    """
    listener.setblocking(False)
    waiting: list[socket.socket] = []
    while len(waiting) < LISTEN_BACKLOG:
        try:
            waiting.append(listener.accept()[0])
        except OSError:  # No connection is left, or its caller has given up.
            break
    heard = await asyncio.gather(*(_hello(caller, me, tls) for caller in waiting))
    return {identity: cluster for identity, cluster in heard if identity}


async def _hello(caller: socket.socket, me: str, tls: Certificates | None) -> tuple[str, str]:
    caller.setblocking(False)
    # No cluster's id is empty, so every caller that speaks the protocol is refused with WRONG_CLUSTER.
    handshake = Acceptor("", None, me, secrets.token_bytes(NONCE_BYTES))
    with contained(None), suppress(OSError):  # This includes the timeout.
        reader, writer = await _open(tls, dials=False, sock=caller)
        try:
            async with asyncio.timeout(HELLO_S):
                while data := await reader.read(MESSAGE_BYTES_MAX):
                    handshake.feed(data)
        except HandshakeRefused as refused:
            transports.write(writer, refused.reply)
        finally:
            writer.close()
    return handshake.claimed, handshake.claimed_cluster


async def prove(
    address: str,
    cluster: str,
    secret: bytes | None,
    me: str,
    expected: str,
    source: tuple[str, int] | None = None,
    tls: Certificates | None = None,
) -> None:
    """Check that the node ``expected``, at its Raft address, belongs to ``cluster`` and has this node's secret.

    Without a secret only the cluster is checked. Raises ``HandshakeRefused`` if the check fails, and ``OSError`` or
    ``ValueError`` if no node answers. The caller limits the time.
    """
    host, port = split_address(address)
    reader, writer = await _open(tls, dials=True, host=host, port=port, local_addr=source)
    try:
        handshake = Dialler(cluster, secret, me, secrets.token_bytes(NONCE_BYTES), expected=expected)
        handshake.certificate = lambda: writer.get_extra_info("peercert")
        transports.write(writer, handshake.hello())
        while handshake.peer is None:
            data = await reader.read(MESSAGE_BYTES_MAX)
            if not data:
                raise ConnectionResetError(f"{address} closed the connection")
            transports.write(writer, handshake.feed(data))
    except NoTls:
        if tls is None or not tls.plain_peers:
            raise
        await prove(address, cluster, secret, me, expected, source)
    finally:
        writer.close()


async def _open(
    tls: Certificates | None, *, dials: bool, **where: Any
) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    loop = asyncio.get_running_loop()
    reader = asyncio.StreamReader()
    protocol = asyncio.StreamReaderProtocol(reader)
    raw, outer = await loop.create_connection(lambda: between_nodes(protocol, tls, dials=dials), **where)
    return reader, asyncio.StreamWriter(
        raw if outer is protocol else cast(asyncio.Transport, outer), protocol, reader, loop
    )
