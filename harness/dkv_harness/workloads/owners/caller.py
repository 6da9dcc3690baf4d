"""A ``Caller`` sends single HTTP requests to chosen nodes. It never retries, so that every answer can be checked."""

import asyncio
import json
import random
from collections import defaultdict
from collections.abc import Callable, Mapping
from itertools import chain

from dkv.client.locking.locks import random_id
from dkv.client.requests.protocol import Reply, Request
from dkv.client.transport.http1 import StreamedReply, Target, encoded
from dkv.runtime import transports
from dkv_harness.cluster.access.exchange import Credentials
from dkv_harness.runtime.awake_clock import steady_s
from dkv_harness.workloads.owners.wire import Response, with_headers

TIMEOUT_S = 1.5
"""The default timeout for a reply.

It is longer than an election. It is also much shorter than a partition, so that a request to a node that is cut off
leaves time for requests to other nodes.
"""
AVOIDED_S = 1.5
"""After a request to a node has failed, the random choice of nodes skips that node for this long.

A request that names the node explicitly still goes there.
"""
READ_BYTES = 256 * 1024
NOT_SENT = Response(0, {"code": "NOT_SENT", "outcome": "not_applied"})
NO_REPLY = Response(0, {"code": "NO_REPLY", "outcome": "unknown"})

Connection = tuple[asyncio.StreamReader, asyncio.StreamWriter]


class Caller:
    """Sends single HTTP requests to a cluster's nodes, over connections that any number of tasks may share.

    ``addresses`` is a function that returns the address of each node, by name.
    """

    def __init__(self, rng: random.Random, addresses: Callable[[], Mapping[str, str]], user: Credentials) -> None:
        self._rng = rng
        self._addresses = addresses
        self._headers = user.headers
        self._tls = user.context()
        self._idle = defaultdict[str, list[Connection]](list)
        self._avoided_until_s = defaultdict[str, float](float)
        self._mark = 0

    def nodes(self) -> list[str]:
        """Return all nodes in a random order."""
        names = [*self._addresses()]
        self._rng.shuffle(names)
        return names

    def node(self) -> str:
        """Choose a random node that has not failed recently. If all have, choose the one whose failure is oldest."""
        now_s = steady_s()
        return min(self.nodes(), key=lambda name: max(now_s, self._avoided_until_s[name]))

    def identified(self, request: Request) -> Request:
        """Return the request with a new ``Idempotency-Key`` header, and the latest ``X-DKV-Mark`` that a node has
        returned.
        """
        headers = {"Idempotency-Key": random_id()}
        if self._mark:
            headers["X-DKV-Mark"] = str(self._mark)
        return with_headers(request, headers)

    async def send(self, request: Request, node: str, timeout_s: float) -> tuple[str, Response]:
        """Send a request to ``node``, choosing at random whether the node should forward it or answer with a redirect.

        One redirect is followed. Return the node that was asked last, and its reply.
        """
        path = request.path
        if self._rng.random() < 0.5:
            path += f"{'&' if '?' in path else '?'}forward={self._rng.choice('011')}"
        request = Request(request.method, path, request.body, {**self._headers, **request.headers})
        response = await self._exchange(request, node, timeout_s)
        if response.code == "NOT_LEADER" and response.is_not_applied and "leader" in response.body:
            node = response.body["leader"]["id"]
            response = await self._exchange(request, node, timeout_s)
        if response.status == 0 or response.status >= 500:
            self._avoided_until_s[node] = steady_s() + AVOIDED_S
        return node, response

    def close(self) -> None:
        for _, writer in chain.from_iterable(self._idle.values()):
            writer.transport.abort()
        self._idle.clear()

    async def _exchange(self, request: Request, node: str, timeout_s: float) -> Response:
        if (address := self._addresses().get(node)) is None:
            return NOT_SENT
        target = Target(address)
        try:
            reader, writer = await self._connection(node, target)
        except OSError:  # This includes the timeout, as it does below.
            return NOT_SENT
        parser = StreamedReply()
        is_reusable = False
        try:
            async with asyncio.timeout(timeout_s):
                transports.write(writer, encoded(target, request))
                while not (parser.is_complete or _is_watch(parser.head)):
                    parser.feed(await reader.read(READ_BYTES))
            reply = parser.whole()
            is_reusable = parser.is_complete and reply.headers.get("connection") != "close"
        except OSError:
            return NO_REPLY
        finally:
            parser.close()
            if is_reusable:
                self._idle[node].append((reader, writer))
            else:
                writer.transport.abort()
        self._mark = max(self._mark, int(reply.headers.get("x-dkv-mark", 0)))
        return _parsed(reply)

    async def _connection(self, node: str, target: Target) -> Connection:
        while self._idle[node]:
            reader, writer = self._idle[node].pop()
            if not (reader.at_eof() or writer.is_closing()):
                return reader, writer
            writer.transport.abort()
        async with asyncio.timeout(TIMEOUT_S):
            return await asyncio.open_connection(target.host, target.port, ssl=self._tls)


def _is_watch(head: Reply | None) -> bool:
    """Whether a reply's head shows that the node has accepted a watch.

    The body of such a reply never ends, so the head alone counts as the answer.
    """
    return head is not None and "event-stream" in head.headers.get("content-type", "")


def _parsed(reply: Reply) -> Response:
    if reply.body and "json" in reply.headers.get("content-type", ""):
        return Response(reply.status, json.loads(reply.body), reply.headers)
    if reply.status in (200, 304):
        return Response(reply.status, reply.body, reply.headers)
    return NO_REPLY
