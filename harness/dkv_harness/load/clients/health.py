"""Keeps Locust users away from nodes that are silent or not ready, as a load balancer's health checks do."""

import time
from collections.abc import Callable, Iterable
from contextlib import closing

import gevent
from gevent.pool import Group

from dkv.client.kernel.nodes import Nodes
from dkv_harness.load.clients.connection import Connection
from dkv_harness.load.clients.targets import Access

CHECK_S = 1.0
RECHECK_S = 0.1
"""The interval between health checks of an unhealthy node. A healthy node is checked every CHECK_S.

Users return to a node only after it passes a check, so an outage may be measured as up to this much too long.
"""
ANSWER_S = 1.0
"""The timeout of a health check. A node that takes longer counts as unresponsive.

If a leader were this slow, the other nodes would soon elect a new one.
"""
NOT_READY_S = 60.0
SILENT_S = 600.0
"""How long Locust's users avoid a node that does not answer. NOT_READY_S applies to one that answers "not ready".

A passed health check ends the avoidance early. If all nodes are being avoided, the client (``Nodes``) picks the node
whose time ends first. SILENT_S is longer than NOT_READY_S, so that during an election users try the nodes that answer,
instead of waiting for one that hangs.
"""
NOT_READY_CODES = ("NO_LEADER", "NOT_READY", "SHUTTING_DOWN")


class Health:
    """Keeps Locust's simulated users away from unhealthy nodes.

    When a request or a health check to a node fails, the node is avoided until a check of ``/readyz`` passes. Only
    health checks probe such a node, because a user's request would wait for its whole timeout. The checks do not count
    in the test's results.

    ``nodes`` is a function that returns the current ``Nodes``, the object that picks the node for each request. That
    object is replaced when the members change.
    """

    def __init__(self, nodes: Callable[[], Nodes]) -> None:
        self._nodes = nodes
        self._avoided_s: dict[str, float] = {}

    def failed(self, node: str, status: int, code: str) -> None:
        """Note that a user's request to ``node`` has failed. ``status`` is 0 if there was no reply."""
        if status == 0 or code in NOT_READY_CODES:
            self._avoid(node, status)

    def checked(self, node: str, status: int) -> None:
        """Record the result of a node's health check. ``status`` is the HTTP status, or 0 if there was no reply.

        Any reply other than 503 passes, because proxies or old nodes may answer with 404.
        """
        if status in (0, 503):
            self._avoid(node, status)
        elif self._avoided_s.pop(node, None):
            self._nodes().exclude(node, time.monotonic(), 0)

    def is_avoided(self, node: str) -> bool:
        return node in self._avoided_s

    def check(self, nodes: Iterable[str], access: Access) -> None:
        """Check these nodes once, all at the same time, and wait for the results."""

        def check_one(node: str) -> None:
            with closing(Connection(node, access.tls, {}, ANSWER_S)) as connection:
                self.checked(node, connection.exchange("GET", "/readyz", b"").status_code)

        gevent.joinall([gevent.spawn(check_one, node) for node in nodes], raise_error=True)

    def renew(self) -> None:
        """Reapply the exclusions of unhealthy nodes, after the client's node chooser (``Nodes``) has been replaced."""
        for node, seconds in self._avoided_s.items():
            self._nodes().exclude(node, time.monotonic(), seconds)

    def _avoid(self, node: str, status: int) -> None:
        self._avoided_s[node] = NOT_READY_S if status else SILENT_S
        self._nodes().exclude(node, time.monotonic(), self._avoided_s[node])

    def watch(self, access: Access) -> None:
        """Check each node in a greenlet of its own, until the calling greenlet is killed."""
        checks = Group()
        running = dict[str, gevent.Greenlet]()
        try:
            while True:
                for node in self._nodes().known:
                    if node not in running or running[node].dead:
                        running[node] = checks.spawn(self._check, node, access)
                gevent.sleep(RECHECK_S)
        finally:
            checks.kill(block=False)

    def _check(self, node: str, access: Access) -> None:
        connection = Connection(node, access.tls, {}, ANSWER_S)
        try:
            while node in self._nodes().known:
                self.checked(node, connection.exchange("GET", "/readyz", b"").status_code)
                for _ in range(round(CHECK_S / RECHECK_S)):
                    gevent.sleep(RECHECK_S)
                    if node in self._avoided_s:
                        break
            self._avoided_s.pop(node, None)
        finally:
            connection.close()
