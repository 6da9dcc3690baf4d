"""``Pool`` shares HTTP connections among Locust's users. Each request borrows one and returns it afterwards.

The number of connections therefore never exceeds the peak number of concurrent requests.
"""

import ssl
from collections import Counter, defaultdict
from collections.abc import Mapping

from dkv_harness.generators.responses import Response
from dkv_harness.load.clients.connection import Connection

OPENING_PATH = "/v1/kv/load?level=none"
"""The path of the first request on a connection that is opened before the load begins.

``/readyz`` is not used, because a node would then serve all further requests on that connection with its slower handler
(see ``dkv.api.lane``).
"""


class Pool:
    """A pool of connections, shared by the Locust users that send the same headers.

    It holds at most one connection to each node per user.
    """

    def __init__(self, tls: ssl.SSLContext | None, headers: Mapping[str, str], timeout_s: float) -> None:
        self._tls = tls
        self._headers = headers
        self._timeout_s = timeout_s
        self._idle: defaultdict[str, list[Connection]] = defaultdict(list)
        self._made = Counter[str]()
        self.users = 0

    def join(self) -> None:
        """Register one more Locust user with this pool."""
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
        """Send a request to ``node`` on an idle connection, and return the reply.

        The most recently used connection is chosen, because it is the most likely to be still open.
        """
        idle = self._idle[node]
        connection = idle.pop() if idle else self._new(node)
        try:
            return connection.exchange(method, path, body, may_repeat=may_repeat)
        finally:
            idle.append(connection)  # After an error it has closed itself, and opens again on demand.

    def open_ahead(self, node: str, share: float) -> None:
        """Open a connection to ``node`` before the load begins.

        Nothing is done if the pool already has ``share`` times as many connections to that node as it has users. One
        request is sent on the new connection, in order to read the session tickets that a server sends after a TLS
        handshake. Unread tickets would make the idle socket readable, and ``Connection`` would conclude that the node
        had closed it.
        """
        if self._made[node] < share * self.users:
            connection = self._new(node)
            connection.exchange("GET", OPENING_PATH, b"")
            self._idle[node].append(connection)

    def _new(self, node: str) -> Connection:
        self._made[node] += 1
        return Connection(node, self._tls, self._headers, self._timeout_s)
