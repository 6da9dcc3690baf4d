"""``Pool`` lends a connection to each request, so that there are only as many as were in flight at once."""

from __future__ import annotations

import ssl
from collections import Counter, defaultdict
from collections.abc import Mapping

from dkv_harness.load.clients.connection import Connection
from dkv_harness.load.clients.replies import Response

OPENING_PATH = "/v1/kv/load?level=none"
"""What a connection that is opened ahead asks for. After ``/readyz``, a node would serve all further requests of that
connection by its slower handler (``dkv.api.lane``).
"""


class Pool:
    """The connections of users that send the same headers. A node has at most one for each of those users."""

    def __init__(self, tls: ssl.SSLContext | None, headers: Mapping[str, str], timeout_s: float) -> None:
        self._tls = tls
        self._headers = headers
        self._timeout_s = timeout_s
        self._idle: defaultdict[str, list[Connection]] = defaultdict(list)
        self._made = Counter[str]()
        self.users = 0

    def join(self) -> None:
        """Count another user."""
        self.users += 1

    def leave(self) -> None:
        """Note that a user has ended. After the last one, close all connections."""
        self.users -= 1
        while self._idle and not self.users:
            node, connections = self._idle.popitem()
            self._made[node] -= len(connections)
            for connection in connections:
                connection.close()

    def exchange(self, node: str, method: str, path: str, body: bytes, *, may_repeat: bool = False) -> Response:
        """Send a request on the connection that was used last, which is the likeliest to be open."""
        idle = self._idle[node]
        connection = idle.pop() if idle else self._new(node)
        try:
            return connection.exchange(method, path, body, may_repeat=may_repeat)
        finally:
            idle.append(connection)  # After an error it has closed itself, and opens again on demand.

    def open_ahead(self, node: str, share: float) -> None:
        """Open one more connection, unless ``node`` has enough for this share of the users.

        Its first request reads the session tickets that follow a TLS handshake. Left unread, they would make the
        idle socket readable, which ``Connection`` takes to mean that the node has closed it.
        """
        if self._made[node] < share * self.users:
            connection = self._new(node)
            connection.exchange("GET", OPENING_PATH, b"")
            self._idle[node].append(connection)

    def _new(self, node: str) -> Connection:
        self._made[node] += 1
        return Connection(node, self._tls, self._headers, self._timeout_s)
