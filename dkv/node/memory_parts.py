"""Measures a node's memory by part, and holds each part to its share of the ``memory_budget``.

Invariant: nothing that is trimmed here belongs to the replicated state. Nodes with different budgets apply entries
alike, and have equal digests.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Final

from dkv.kv.history import History
from dkv.kv.read_views import ReadView
from dkv.kv.state_machine import KeyValue
from dkv.node.freed_memory import FreedMemory
from dkv.node.memory_budget import Budget, divide, history_bytes_max, is_short, memory_bytes
from dkv.raft.replica import Replica
from dkv.runtime import linux
from dkv.runtime.clock import NEVER, Clock
from dkv.sharding.routing import Routing
from dkv.store.quota import estimate_bytes

log = logging.getLogger(__name__)

PERIOD_S: Final = 0.5
"""How often the parts are measured. The changes of the last period stay in any history: watches read them only after
the turn, which may have applied more than a history's share, and a watch that has lost its connection comes back.
"""


class MemoryParts:
    """The parts of all groups of a node. ``quota_bytes`` is the node's own limit, not the smallest of the members."""

    def __init__(self, routing: Routing, quota_bytes: int, bodies_bytes: Callable[[], int], clock: Clock) -> None:
        self._routing = routing
        self._quota_bytes = quota_bytes
        self._bodies_bytes = bodies_bytes
        self._clock = clock
        self._freed = FreedMemory(memory_bytes(quota_bytes))
        self._due = -NEVER
        self._counts: dict[History, int] = {}
        """Each ``History.count`` at the last measurement."""

    def used_bytes(self) -> dict[str, int]:
        """Estimate each part. A value that is both current and in the history counts in both."""
        machines = self._machines()
        return {
            "keys": sum(map(estimate_bytes, machines)),
            "ids": sum(machine.ids_bytes for machine in machines),
            "log": sum(replica.log_memory_bytes - replica.catch_up_bytes for replica in self._replicas()),
            "catch_up": sum(replica.catch_up_bytes for replica in self._replicas()),
            "history": sum(history.size_bytes for history in self._histories(machines)),
            "scans": sum(view.size_bytes for view in _views(machines)),
            "bodies": self._bodies_bytes(),
        }

    def budget(self) -> Budget:
        machines = self._machines()
        ids_bytes = sum(machine.ids_bytes for machine in machines)
        return divide(self._quota_bytes, sum(map(estimate_bytes, machines)), ids_bytes)

    def follow(self) -> None:
        """Bring the parts within their shares, if that is due. The Raft host calls this regularly, after a turn."""
        now = self._clock.now()
        if now < self._due:
            return
        self._due = now + PERIOD_S
        budget = self.budget()
        machines = self._machines()
        used = self.used_bytes()
        _limit_logs(self._replicas(), budget, is_short=is_short(self._quota_bytes, used["keys"] + used["ids"]))
        self._trim_longest(self._histories(machines), budget.history_bytes)
        _end_largest(_views(machines), budget.scans_bytes)
        if self._freed.should_return(now, linux.resident_bytes(), sum(used.values()), used["keys"]):
            linux.return_freed_memory()  # A thread would not help: the event loop's next allocation would wait for it.
            self._freed.returned(linux.resident_bytes(), sum(used.values()))
            log.info("returned freed memory to the system", extra={"duration_s": round(self._clock.now() - now, 3)})

    def _trim_longest(self, histories: list[History], share_bytes: int) -> None:
        sizes_bytes = [history.size_bytes for history in histories]
        if sum(sizes_bytes) > share_bytes:
            limit_bytes = history_bytes_max(sizes_bytes, share_bytes)
            for history in histories:
                history.trim(limit_bytes, history.count - self._counts.get(history, 0))
        self._counts = {history: history.count for history in histories}

    def _replicas(self) -> list[Replica[KeyValue]]:
        return [local.replica for local in self._routing.local.values()]

    def _machines(self) -> list[KeyValue]:
        return [replica.machine for replica in self._replicas()]

    def _histories(self, machines: list[KeyValue]) -> list[History]:
        return [machine.history for machine in machines] + [mirror.history for mirror in self._routing.mirrors]


def _limit_logs(replicas: list[Replica[KeyValue]], budget: Budget, *, is_short: bool) -> None:
    """Logs get their share in proportion to their states. For a catch-up, a group may take what the others leave."""
    overhead = sum(each.log_memory_bytes for each in replicas) / max(1, sum(each.log_bytes for each in replicas))
    held_bytes = sum(each.catch_up_bytes for each in replicas)
    share = budget.log_share(sum(each.machine.size_bytes for each in replicas), overhead, may_borrow=not held_bytes)
    left_bytes = budget.catch_up_bytes - held_bytes
    for replica in replicas:
        replica.limit_log(share, left_bytes + replica.catch_up_bytes, is_short=is_short)


def _views(machines: list[KeyValue]) -> list[ReadView]:
    return [view for machine in machines for view in machine.views if not view.is_lost]


def _end_largest(views: list[ReadView], share_bytes: int) -> None:
    total_bytes = 0
    for view in sorted(views, key=lambda view: view.size_bytes):
        total_bytes += view.size_bytes
        if total_bytes > share_bytes:
            view.is_lost = True
