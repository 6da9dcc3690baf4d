"""Measures the memory of each component of a node, and keeps each within its budget (see ``memory_budget``).

Invariant: nothing that is trimmed here belongs to the replicated state. So nodes with different budgets apply log
entries identically, and have equal state hashes.
"""

import logging
from itertools import pairwise
from typing import Final, NamedTuple, Protocol

from dkv.kv.history import History
from dkv.kv.read_views import ReadView
from dkv.kv.state_machine import KeyValue
from dkv.node.freed_memory import FreedMemory
from dkv.node.memory_budget import HISTORY_BYTES_MIN, Budget, divide, history_bytes_max, is_short, memory_bytes
from dkv.raft.replica import Replica
from dkv.runtime import linux
from dkv.runtime.clock import NEVER, Clock
from dkv.sharding.routing import Routing
from dkv.store.quota import estimate_bytes

log = logging.getLogger(__name__)

PERIOD_S: Final = 0.5
"""How often the memory of the node's components is measured, and trimmed to their budgets.

A change history always keeps the changes of the last such period, even if they exceed its budget. One iteration of the
Raft loop may apply more than the budget, and watches can read those changes only after the iteration. A watch that has
lost its connection also needs them when it reconnects.
"""


class Requests(Protocol):
    """The interface through which the memory use of the HTTP server is measured."""

    def bodies_bytes(self) -> int: ...

    def replies_bytes(self) -> int: ...


class _Changes(NamedTuple):
    """A set of change histories that share the same values in memory, and the memory that they use.

    A *mirror* is a copy of a Raft group's change history. ``histories`` holds a local replica's history and its
    mirrors. For a group without a replica on this node, it holds a single mirror.

    ``current_bytes`` is the size of the values in these histories that are still the current values of their keys. That
    memory is attributed to the keys. ``own_bytes`` is the remaining memory of the histories.
    """

    histories: list[History]
    own_bytes: int
    current_bytes: int


class MemoryParts:
    """Measures and limits the memory of a node's components, over all its Raft groups.

    ``quota_bytes`` is this node's own limit, not the smallest limit of any member.
    """

    def __init__(self, routing: Routing, quota_bytes: int, requests: Requests, clock: Clock) -> None:
        self._routing = routing
        self._quota_bytes = quota_bytes
        self._requests = requests
        self._clock = clock
        self._freed = FreedMemory(memory_bytes(quota_bytes))
        self._due = -NEVER
        self._counts: dict[History, int] = {}
        """Maps each change history to its total number of changes (``History.count``) at the last measurement."""

    def used_bytes(self) -> dict[str, int]:
        """Estimate the memory that each component uses.

        A value that is both a key's current value and in a change history is counted only once, under the keys.
        """
        return self._used_bytes(self._changes())

    def _used_bytes(self, changes: list[_Changes]) -> dict[str, int]:
        machines = self._machines()
        return {
            "keys": sum(map(estimate_bytes, machines)),
            "ids": sum(machine.ids_bytes for machine in machines),
            "log": sum(replica.log.memory_bytes - replica.state.catch_up_bytes for replica in self._replicas()),
            "catch_up": sum(replica.state.catch_up_bytes for replica in self._replicas()),
            "history": sum(each.own_bytes for each in changes),
            "scans": _views_bytes(machines),
            "bodies": self._requests.bodies_bytes(),
            "replies": self._requests.replies_bytes(),
        }

    def budget(self) -> Budget:
        machines = self._machines()
        ids_bytes = sum(machine.ids_bytes for machine in machines)
        return divide(self._quota_bytes, sum(map(estimate_bytes, machines)), ids_bytes, self._requests.replies_bytes())

    def follow(self) -> None:
        """Trim the components to their memory budgets, if ``PERIOD_S`` has passed. The Raft loop calls this
        regularly.
        """
        now = self._clock.now()
        if now < self._due:
            return
        self._due = now + PERIOD_S
        budget = self.budget()
        changes = self._changes()
        used = self._used_bytes(changes)
        _limit_logs(self._replicas(), budget, is_short=is_short(self._quota_bytes, used["keys"] + used["ids"]))
        self._trim_longest(changes, budget.history_bytes)
        _end_largest(self._machines(), budget.scans_bytes)
        if self._freed.should_return(now, linux.resident_bytes(), sum(used.values()), used["keys"], self._rank()):
            linux.return_freed_memory()  # A thread would not help: the event loop's next allocation would wait for it.
            self._freed.returned(linux.resident_bytes(), sum(used.values()))
            log.info("returned freed memory to the system", extra={"duration_s": round(self._clock.now() - now, 3)})

    def _rank(self) -> int | None:
        """Return this node's position, from 0, in the sorted list of voters.

        Nodes use the position to return freed memory to the operating system at different times. Returns None if this
        node leads a Raft group that has other voters.
        """
        if any(replica.is_leader and len(replica.voters) > 1 for replica in self._replicas()):
            return None
        return sum(voter < self._routing.me for voter in self._routing.home.replica.voters)

    def _trim_longest(self, changes: list[_Changes], share_bytes: int) -> None:
        sizes_bytes = [each.own_bytes for each in changes]
        limit_bytes = history_bytes_max(sizes_bytes, share_bytes)
        counts, self._counts = self._counts, {}
        for histories, own_bytes, current_bytes in changes:
            longest_bytes = max(history.size_bytes for history in histories)
            for history in histories:
                if own_bytes > limit_bytes:
                    kept_bytes = (longest_bytes - current_bytes) * limit_bytes // own_bytes
                    history.trim(
                        current_bytes + max(HISTORY_BYTES_MIN, kept_bytes), history.count - counts.get(history, 0)
                    )
                self._counts[history] = history.count

    def _replicas(self) -> list[Replica[KeyValue]]:
        return [local.replica for local in self._routing.local.values()]

    def _machines(self) -> list[KeyValue]:
        return [replica.machine for replica in self._replicas()]

    def _changes(self) -> list[_Changes]:
        mirrors = self._routing.mirrors
        changes = []
        for group, local in self._routing.local.items():
            copies = [mirror.history for mirror in mirrors if mirror.group == group]
            changes.append(_changes_of(local.replica.machine, copies))
        remote = [mirror.history for mirror in mirrors if mirror.group not in self._routing.local]
        return changes + [_Changes([history], history.size_bytes, 0) for history in remote]


def _changes_of(machine: KeyValue, mirrors: list[History]) -> _Changes:
    """Estimate the memory of a replica's change history together with its copies (``mirrors``).

    A copy shares its encoded rows with the replica's history, as far back as that history goes, so they count once.
    """
    current_bytes = machine.current_history_bytes()
    own_bytes = machine.history.size_bytes - current_bytes
    for mirror in mirrors:
        shared_bytes = min(machine.history.size_bytes, mirror.shared_bytes(lambda key, record: True))
        own_bytes += mirror.size_bytes - shared_bytes
    return _Changes([machine.history, *mirrors], own_bytes, current_bytes)


def _limit_logs(replicas: list[Replica[KeyValue]], budget: Budget, *, is_short: bool) -> None:
    """Apply the node's memory budget to the Raft logs of all its replicas.

    The budget for ordinary logs is divided in proportion to the sizes of the replicas' states. The budget for log
    entries kept for lagging followers is a shared pool: each group may use whatever the other groups are not using.
    """
    overhead = sum(each.log.memory_bytes for each in replicas) / max(1, sum(each.log.size_bytes for each in replicas))
    held_bytes = sum(each.state.catch_up_bytes for each in replicas)
    fraction = budget.log_fraction(
        sum(each.machine.size_bytes for each in replicas), overhead, may_borrow=not held_bytes
    )
    left_bytes = budget.catch_up_bytes - held_bytes
    for replica in replicas:
        replica.state.limit_log(fraction, left_bytes + replica.state.catch_up_bytes, is_short=is_short)


def _views(machine: KeyValue) -> list[ReadView]:
    return [view for view in machine.views if not view.is_lost]


def _views_bytes(machines: list[KeyValue]) -> int:
    """Return the memory of the old values that open scans keep. A value that several scans keep is counted once."""
    size_bytes = 0
    for views in map(_views, machines):
        size_bytes += sum(view.size_bytes for view in views)
        size_bytes -= sum(newer.shared_bytes(older) for older, newer in pairwise(views))
    return size_bytes


def _end_largest(machines: list[KeyValue], share_bytes: int) -> None:
    while _views_bytes(machines) > share_bytes:
        views = [view for machine in machines for view in _views(machine)]
        max(views, key=lambda view: view.size_bytes).is_lost = True
