"""Relays a watch from a node that still has the older changes, for a client that cannot be redirected there.

A browser follows a redirect with ``Origin: null``, which the other node would refuse, and most other clients drop their
access token. A relay lasts only until the client has reached the oldest change that this node has itself.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from typing import Final

import aiohttp

from dkv.api.exchange import AUTHORIZATION, CLUSTER, CLUSTER_STRICT, FORWARDED_BY, Exchange
from dkv.api.forwarding.peer_calls import Egress
from dkv.errors import LeaderHint, NotReady

RELAYS_MAX: Final = 128
"""Concurrent relays at one node. Each takes a task and a second connection, usually for a few seconds."""

SILENCE_S: Final = 20.0
"""How long the other node may be silent. Nodes of earlier versions send a heartbeat only every 15 s."""

_BLOCK_END: Final = b"\n\n"
_LAST_EVENT: Final = b"event: end\n"
"""The other node's end event is not passed on, since it would describe the wrong node."""
_ID: Final = b"id: "


class Relay:
    """A watch that this node, named ``me``, opens at the node ``source``, with the access token of ``exchange``."""

    def __init__(self, egress: Egress, source: LeaderHint, target: str, exchange: Exchange, me: str) -> None:
        self._egress, self._source, self._target = egress, source, target
        self._headers = {
            name: text for name in (AUTHORIZATION, CLUSTER, CLUSTER_STRICT) if (text := exchange.header(name))
        }
        self._headers[FORWARDED_BY] = me

    async def blocks(self) -> AsyncGenerator[bytes]:
        """Yield the other node's stream in pieces of whole events. Raises ``NotReady`` when the stream ends."""
        timeout = aiohttp.ClientTimeout(total=None, sock_read=SILENCE_S)
        try:
            async with aiohttp.ClientSession(connector=self._egress.connector(), timeout=timeout) as session:
                async with asyncio.timeout(SILENCE_S):
                    rest = self._source.rest
                    answer = await self._egress.request(session, "GET", rest, self._target, b"", self._headers)
                async with answer:
                    why, partial = f"it answered with status {answer.status}", b""
                    while answer.status == 200 and (data := await answer.content.readany()):
                        whole, end, partial = (partial + data).rpartition(_BLOCK_END)
                        why = "it ended the stream"
                        if blocks := (whole + end).partition(_LAST_EVENT)[0]:
                            yield blocks
        except (aiohttp.ClientError, TimeoutError) as error:
            why = type(error).__name__
        raise NotReady(
            f"Only {self._source.id} keeps the changes after your last id, and it does not send them now ({why}). "
            "Nothing is lost yet; come back with the last id."
        )


def last_id(blocks: bytes) -> str:
    """The last id in these whole events, or "". Data cannot be mistaken for an id, since it has no line breaks."""
    ids = [line for line in blocks.split(b"\n") if line.startswith(_ID)]
    return ids[-1].removeprefix(_ID).decode("ascii", "replace") if ids else ""
