"""Proxies a watch to another node, if this node no longer has the changes that the client asks for.

It is used for clients that cannot follow a redirect. A browser follows a redirect with ``Origin: null``, which the
other node would refuse, and most other clients drop their access token. Once the client has caught up with this node's
own history of changes, the relay ends and this node serves the watch itself.
"""

import asyncio
import ssl
from collections.abc import AsyncGenerator
from contextlib import ExitStack, closing
from typing import Final

from dkv.api.exchange import AUTHORIZATION, CLUSTER, CLUSTER_STRICT, FORWARDED_BY, FORWARDED_FOR, Exchange
from dkv.api.forwarding.peer_calls import Egress
from dkv.client.requests.protocol import Reply, Request
from dkv.client.transport.dialling import not_connected
from dkv.client.transport.dialling_aio import Dialler
from dkv.client.transport.stream_aio import Stream
from dkv.errors import LeaderHint, NotReady

RELAYS_MAX: Final = 128
"""The maximum number of watches that one node relays at once.

Each relay takes a task and a second connection, usually for a few seconds.
"""

SILENCE_S: Final = 20.0
"""How long a relayed watch may receive nothing. Nodes of earlier versions send a heartbeat only every 15 s."""

_BLOCK_END: Final = b"\n\n"
_LAST_EVENT: Final = b"event: end\n"
"""The bytes with which a watch's ``end`` event begins.

A relay does not pass that event on, because it only says why the other node has ended its stream.
"""
_ID: Final = b"id: "


class Relay:
    """A watch that this node, named ``me``, opens at the node ``source``, with the access token of ``exchange``."""

    def __init__(self, egress: Egress, source: LeaderHint, target: str, exchange: Exchange, me: str) -> None:
        self._egress = egress
        self._source = source
        self._target = target
        self._headers: dict[str, str] = {  # A stream writes Latin-1, so these are the caller's bytes.
            name: text.encode("utf-8", "surrogateescape").decode("latin-1")
            for name in (AUTHORIZATION, CLUSTER, CLUSTER_STRICT)
            if (text := exchange.header(name))
        }
        self._headers[FORWARDED_BY] = me
        if client := exchange.forwarded_for():
            self._headers[FORWARDED_FOR] = client

    async def blocks(self) -> AsyncGenerator[bytes]:
        """Yield the other node's stream in pieces of whole events. Raises ``NotReady`` when the stream ends."""
        try:
            with ExitStack() as streams:
                async with asyncio.timeout(SILENCE_S):
                    stream, head = await self._open(streams)
                objection = "" if head.status == 200 else f"it answered with status {head.status}"
                why = objection or "it ended the stream"
                partial = b""
                while not objection and (data := await _read(stream)):
                    whole, end, partial = (partial + data).rpartition(_BLOCK_END)
                    if blocks := (whole + end).partition(_LAST_EVENT)[0]:
                        yield blocks
        except (OSError, ValueError) as error:
            why = not_connected(error).reason
        raise NotReady(
            f"Only {self._source.id} still has the changes after this watch's last event, and fetching them from it "
            f"failed ({why}). Nothing is lost yet; reconnect with the id of the last event."
        )

    async def _open(self, streams: ExitStack) -> tuple[Stream, Reply]:
        """Return the stream from the other node, and its head. ``streams`` closes it."""
        rest = self._source.rest
        request = Request("GET", self._target, headers=self._headers)

        async def open_with(tls: ssl.SSLContext | None) -> tuple[Stream, Reply]:
            stream = streams.enter_context(closing(Stream()))
            return stream, await stream.open(Dialler(tls, self._egress.make_socket), rest, request)

        await self._egress.through(rest)
        first, *fallback = self._egress.contexts()
        try:
            return await open_with(first)
        except ssl.SSLError as error:
            if not fallback or not not_connected(error).lacks_tls:
                raise
        return await open_with(fallback[0])


async def _read(stream: Stream) -> bytes:
    async with asyncio.timeout(SILENCE_S):
        return await stream.read()


def last_id(blocks: bytes) -> str:
    """Return the last event id in ``blocks``, which holds whole events, or "" if there is none.

    An event's data cannot be mistaken for an id line, since the data has no line breaks.
    """
    ids = [line for line in blocks.split(b"\n") if line.startswith(_ID)]
    return ids[-1].removeprefix(_ID).decode("ascii", "replace") if ids else ""
