"""Keeps a process's users away from nodes that are silent or not ready, as a load balancer's health checks do."""

from __future__ import annotations

import time
from collections.abc import Callable

import gevent
from gevent.pool import Group

from dkv.client.nodes import Nodes
from dkv_harness.load.connection import Connection
from dkv_harness.load.targets import Access

CHECK_S, RECHECK_S = 1.0, 0.1
"""The intervals of checks of a node that serves, and of one that does not. The second is the error in the measured end
of an outage.
"""
ANSWER_S = 1.0
"""A node that takes longer is silent; the others would soon elect without it."""
NOT_READY_S, SILENT_S = 60.0, 600.0
"""For how long a node is excluded, unless a check ends that. If all are excluded, ``Nodes`` asks the one whose time is
up first. So during an election users ask the nodes that answer, and do not wait at the one that hangs."""
NOT_READY_CODES = ("NO_LEADER", "NOT_READY", "SHUTTING_DOWN")


class Health:
    """Keeps users away from unhealthy nodes. A node is avoided from a request or a check that fails until a check of
    ``/readyz`` passes. No user is sent to find out whether a node is back, since each would lose its whole timeout.
    Checks are no requests of the test.

    ``nodes`` gives the current ``Nodes``, which is replaced when the members change.
    """

    def __init__(self, nodes: Callable[[], Nodes]) -> None:
        self._nodes = nodes
        self._avoided_s: dict[str, float] = {}

    def failed(self, node: str, status: int, code: str) -> None:
        """A user's request to ``node`` has failed; ``status`` is 0 if no reply came."""
        if status == 0 or code in NOT_READY_CODES:
            self._avoid(node, status)

    def checked(self, node: str, status: int) -> None:
        """``/readyz`` was answered so. Any reply but 503 passes: a proxy or an old node may not have the route."""
        if status in (0, 503):
            self._avoid(node, status)
        elif self._avoided_s.pop(node, None):
            self._nodes().exclude(node, time.monotonic(), 0)

    def renew(self) -> None:
        """Tell a new ``Nodes`` which nodes are avoided."""
        for node, seconds in self._avoided_s.items():
            self._nodes().exclude(node, time.monotonic(), seconds)

    def _avoid(self, node: str, status: int) -> None:
        self._avoided_s[node] = NOT_READY_S if status else SILENT_S
        self._nodes().exclude(node, time.monotonic(), self._avoided_s[node])

    def watch(self, access: Access) -> None:
        """Check each node in a greenlet of its own, until this one is killed."""
        checks, running = Group(), dict[str, gevent.Greenlet]()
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
