"""Measures a node's memory by part, and holds each part to its share of the ``memory_budget``.

Invariant: nothing that is trimmed here belongs to the replicated state. Nodes with different budgets apply entries
alike, and have equal digests.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from dkv.kv.history import History
from dkv.kv.read_views import ReadView
from dkv.kv.state_machine import KeyValue
from dkv.node.memory_budget import Budget, divide, history_bytes_max
from dkv.runtime.clock import NEVER, Clock
from dkv.sharding.routing import Routing
from dkv.store.quota import estimate_bytes

RECENT_S: Final = 1.0
"""The budget spares the changes of the last one or two such periods. Watches read them only after the turn, which may
have applied more than a history's share, and a watch that has lost its connection comes back for them.
"""


class MemoryParts:
    """The parts of all groups of a node. ``quota_bytes`` is the node's own limit, not the smallest of the members."""

    def __init__(self, routing: Routing, quota_bytes: int, bodies_bytes: Callable[[], int], clock: Clock) -> None:
        self._routing = routing
        self._quota_bytes = quota_bytes
        self._bodies_bytes = bodies_bytes
        self._clock = clock
        self._counted_at = -NEVER
        self._counts: dict[History, int] = {}
        self._earlier_counts: dict[History, int] = {}
        """Each ``History.count`` at the beginning of this period of ``RECENT_S``, and of the one before."""

    def used_bytes(self) -> dict[str, int]:
        """Estimate each part. A value that is both current and in the history counts in both."""
        machines = self._machines()
        return {
            "keys": sum(map(estimate_bytes, machines)),
            "ids": sum(machine.ids_bytes for machine in machines),
            "log": sum(local.replica.status().log_bytes for local in self._routing.local.values()),
            "history": sum(history.size_bytes for history in self._histories(machines)),
            "scans": sum(view.size_bytes for view in _views(machines)),
            "bodies": self._bodies_bytes(),
        }

    def budget(self) -> Budget:
        machines = self._machines()
        ids_bytes = sum(machine.ids_bytes for machine in machines)
        return divide(self._quota_bytes, sum(map(estimate_bytes, machines)), ids_bytes)

    def follow(self) -> None:
        """Bring the parts within their shares. The Raft host calls this about ten times a second, after a turn."""
        budget = self.budget()
        machines = self._machines()
        log_share = budget.log_share(sum(machine.size_bytes for machine in machines))
        for local in self._routing.local.values():
            local.replica.limit_log(log_share)
        self._trim_longest(self._histories(machines), budget.history_bytes)
        _end_largest(_views(machines), budget.scans_bytes)

    def _trim_longest(self, histories: list[History], share_bytes: int) -> None:
        if (now := self._clock.now()) >= self._counted_at + RECENT_S:
            self._counted_at = now
            self._earlier_counts = self._counts
            self._counts = {history: history.count for history in histories}
        sizes_bytes = [history.size_bytes for history in histories]
        if sum(sizes_bytes) > share_bytes:
            limit_bytes = history_bytes_max(sizes_bytes, share_bytes)
            for history in histories:
                history.trim(limit_bytes, history.count - self._earlier_counts.get(history, 0))

    def _machines(self) -> list[KeyValue]:
        return [local.replica.machine for local in self._routing.local.values()]

    def _histories(self, machines: list[KeyValue]) -> list[History]:
        return [machine.history for machine in machines] + [mirror.history for mirror in self._routing.mirrors]


def _views(machines: list[KeyValue]) -> list[ReadView]:
    return [view for machine in machines for view in machine.views if not view.is_lost]


def _end_largest(views: list[ReadView], share_bytes: int) -> None:
    total_bytes = 0
    for view in sorted(views, key=lambda view: view.size_bytes):
        total_bytes += view.size_bytes
        if total_bytes > share_bytes:
            view.is_lost = True
