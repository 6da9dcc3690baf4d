"""Forwards (proxies) a request to the node that can serve it.

A write is forwarded to the leader if it has ``?forward=1`` or an access token that a redirect would lose, or if the
node runs with ``--on-follower forward``. A request for a page of a snapshot scan is forwarded to the node that keeps
the snapshot.

Invariant: each call sends its request at most once, over one hop, within its deadline. If it fails before it is sent,
its outcome is ``not_applied``, and afterwards ``unknown``. aiohttp would resend a PUT when a kept-alive connection is
cut, so the middleware ``_send_once`` replaces aiohttp's error with one that aiohttp does not retry.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from http import HTTPStatus
from typing import Any, Final

import aiohttp

from dkv.api.exchange import (
    CLUSTER,
    CONTENT_TYPE,
    END_TO_END,
    FORWARDED_BY,
    MARK,
    REQUEST_ID,
    STAMP,
    TIMEOUT,
    Exchange,
)
from dkv.api.limits import TIMEOUT_S_MAX, TIMEOUT_S_MIN, URL_BYTES_MAX
from dkv.api.peer_calls import Egress, why_unreachable
from dkv.api.response import JSON, Response
from dkv.errors import Busy, LeaderHint, LeadershipLost, NoLeader, Outcome, Timeout
from dkv.runtime.clock import Clock

CONNECTIONS_MAX: Final = 256
"""The maximum number of connections to the leader. Further requests wait for a free one, within their deadline."""

WAITING_MAX: Final = 256
"""How many forwarded requests may wait at the leader for a lock. The pool has this many extra connections. Otherwise
waiters could use up all connections, and the holder's request to release the lock could not be forwarded.
"""

IDLE_S: Final = 15.0
"""How long an idle connection is kept. It is far below the leader's 75 s, so that no request is sent on a connection
that the leader is just closing.
"""

REPLY_MARGIN_S: Final = 0.05
"""The leader is given this much less time than the request has left, so that its more specific error arrives before
this node times out.
"""

CLIENT_POLL_INTERVAL_S: Final = 0.2
"""How often this node checks that a client which waits for a lock is still connected. The leader cannot check that,
because it sees only this node's connection.
"""

_PASSED_BACK: Final = (
    "X-DKV-Node",
    CLUSTER,
    "X-DKV-Leader",
    "X-DKV-Term",
    "X-DKV-Shards",
    "X-DKV-Index",
    MARK,
    "X-DKV-Revision",
    "X-DKV-Effective-Level",
    "X-Request-Id",
    "ETag",
    "Retry-After",
    "WWW-Authenticate",
)


class _CutAfterSending(Exception):
    """The connection ended when the request may already have been read."""


class Forwarder:
    """Forwards requests over one pool of connections, which is made on first use. The owner must call ``close``."""

    def __init__(self, clock: Clock, egress: Egress) -> None:
        self._clock, self._egress = clock, egress
        self._session: aiohttp.ClientSession | None = None
        self._waiting = 0

    async def forward(self, exchange: Exchange, leader: LeaderHint, node: str, deadline: float) -> Response:
        """Forward the request, and return the reply. Raises ``Busy``, ``NoLeader``, ``LeadershipLost`` or
        ``Timeout``.
        """
        remaining_s = deadline - self._clock.now()
        if remaining_s <= TIMEOUT_S_MIN:
            raise Timeout(
                f"No time was left to ask {leader.id}. Nothing was sent.",
                outcome=Outcome.NOT_APPLIED,
                leader=leader,
            )
        body, waits = await exchange.body(), exchange.may_wait_s > 0
        if waits and self._waiting >= WAITING_MAX:
            text = f"{WAITING_MAX} requests wait for locks by way of this node. Nothing was sent; ask the leader."
            raise Busy(text, leader=leader)
        self._waiting += waits
        try:
            async with asyncio.timeout(remaining_s):
                proxied = self._proxy(exchange, leader, node, body, remaining_s)
                return await (_while_client_stays(exchange, proxied) if waits else proxied)
        except TimeoutError:
            raise Timeout(
                f"Node {leader.id} did not answer in time; the request may take effect yet.", leader=leader
            ) from None
        except _CutAfterSending as error:
            raise LeadershipLost(
                f"The connection to node {leader.id} was cut after the request was sent ({error}); "
                "it may have taken effect. Read the key before you send it again.",
                leader=leader,
            ) from None
        except aiohttp.ClientConnectorError as error:
            raise NoLeader(
                f"Node {leader.id} at {leader.rest} cannot be reached ({why_unreachable(error)}). Nothing was sent; "
                "ask again in a moment.",
                leader=leader,
            ) from None
        finally:
            self._waiting -= waits
            exchange.waited_s = min(exchange.may_wait_s, self._clock.now() - exchange.started)

    async def close(self) -> None:
        """Drop all connections."""
        if self._session is not None:
            await self._session.close()
            self._session = None

    async def _proxy(
        self, exchange: Exchange, leader: LeaderHint, node: str, body: bytes, remaining_s: float
    ) -> Response:
        if self._session is None:
            self._session = _session(self._egress)
        leader_s = min(TIMEOUT_S_MAX, max(TIMEOUT_S_MIN, remaining_s - REPLY_MARGIN_S))
        headers = {name: text for name in END_TO_END if (text := exchange.header(name)) is not None}
        headers |= {FORWARDED_BY: node, REQUEST_ID: exchange.request_id, TIMEOUT: f"{leader_s:.3f}"}
        if exchange.stamp is not None:
            headers[STAMP] = exchange.stamp.header(self._clock.now() - exchange.started)
        request = self._egress.request(self._session, exchange.method, leader.rest, exchange.target, body, headers)
        async with await request as answer:
            try:
                content = await answer.read()
            except aiohttp.ClientError as error:
                raise _CutAfterSending(type(error).__name__) from None
        await self._egress.through(leader.rest)
        # The node is no longer the leader. Pass its redirect on only to a client that is known to be able to follow it:
        # one that asked for forwarding itself, and will not lose its token.
        if answer.status == HTTPStatus.TEMPORARY_REDIRECT and (exchange.loses_token or not exchange.flag("forward")):
            raise NoLeader(f"{leader.id} leads no more. Nothing was done; ask again.", retry_after_s=REPLY_MARGIN_S)
        return self._passed_back(answer, content, exchange.scheme)

    def _passed_back(self, answer: aiohttp.ClientResponse, content: bytes, scheme: str) -> Response:
        lines = [f"Content-Type: {answer.headers.get(CONTENT_TYPE, JSON)}", f"Content-Length: {len(content)}"]
        if answer.status == HTTPStatus.NOT_MODIFIED:
            lines = []
        lines.append("Cache-Control: no-store")
        lines += [f"{name}: {answer.headers[name]}" for name in _PASSED_BACK if name in answer.headers]
        if location := answer.headers.get("Location"):  # The redirect keeps the client's own scheme.
            lines.append(f"Location: {scheme}://{location.partition('://')[2]}")
        head = "".join(f"{line}\r\n" for line in lines)
        return Response(answer.status, head, content)


async def _while_client_stays(exchange: Exchange, proxied: Coroutine[Any, Any, Response]) -> Response:
    """Await ``proxied``, or cancel it and raise ``ConnectionError`` if the client disconnects first.

    Cancelling ``proxied`` closes its connection, so the leader sees the disconnect too.
    """
    task = asyncio.create_task(proxied)
    try:
        while not (await asyncio.wait([task], timeout=CLIENT_POLL_INTERVAL_S))[0]:
            if exchange.is_abandoned:
                raise ConnectionResetError("the client has stopped waiting")
        return task.result()
    finally:
        task.cancel()


def _session(egress: Egress) -> aiohttp.ClientSession:
    return aiohttp.ClientSession(
        connector=egress.connector(limit=CONNECTIONS_MAX + WAITING_MAX, keepalive_timeout=IDLE_S),
        timeout=aiohttp.ClientTimeout(total=None),  # Each request has its own timeout, from its deadline.
        middlewares=(_send_once,),
        auto_decompress=False,
        max_field_size=2 * URL_BYTES_MAX,  # A redirect's Location header is as long as the request's URL.
        cookie_jar=aiohttp.DummyCookieJar(),
        trust_env=False,
    )


async def _send_once(request: aiohttp.ClientRequest, handler: aiohttp.ClientHandlerType) -> aiohttp.ClientResponse:
    try:
        return await handler(request)
    except aiohttp.ClientConnectorError:
        raise  # Nothing was sent.
    except aiohttp.ClientError as error:
        raise _CutAfterSending(type(error).__name__) from None
