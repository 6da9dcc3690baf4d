"""The members compare the digests of their replicas now and then, so that a wrong state does not go unnoticed.

Checksums prove that files hold what was written, and not that this was right. Each node asks the other voters of its
groups for their digests at recent indexes, and judges only itself: a difference is a trouble, and a node that a
majority of a group contradicts is ``Damaged``. Nothing is written to the log for it.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Collection, Mapping
from typing import Final, NamedTuple

from dkv.directory import name_in
from dkv.kv import features
from dkv.kv.state_machine import KeyValue
from dkv.raft.contracts import Damaged, GroupId, NodeId
from dkv.sharding.routing import Routing
from dkv.sharding.rpc import Request
from dkv.sharding.tasks import outcomes, successes

ASK_S: Final = 2.0
"""For the others to answer. One that does not is compared the next time."""

Marks = Mapping[int, str]
"""Index → the digest of one replica's state as of that entry."""

log = logging.getLogger(__name__)


class Digests(Request, frozen=True):
    """Answered with the ``Marks`` of each replica. Another way to compute digests needs another name here."""


class Comparison(NamedTuple):
    """The voters that had an index in common with this node, by outcome. ``contradicted_at``: an index at which a
    majority of all voters has one and the same digest, and this node another."""

    agreeing: frozenset[NodeId]
    dissenting: frozenset[NodeId]
    contradicted_at: int | None


def compare(mine: Marks, others: Mapping[NodeId, Marks], voters: Collection[NodeId]) -> Comparison:
    """Pure. ``others`` must not have this node."""
    common = {
        node: {index: digest for index, digest in marks.items() if index in mine}
        for node, marks in others.items()
        if node in voters
    }
    differing = {node: [each for each in marks.items() if each[1] != mine[each[0]]] for node, marks in common.items()}
    witnesses = Counter(mark for marks in differing.values() for mark in marks)
    return Comparison(
        frozenset(node for node, marks in common.items() if marks and not differing[node]),
        frozenset(node for node, marks in differing.items() if marks),
        min((index for (index, _), count in witnesses.items() if 2 * count > len(voters)), default=None),
    )


def marks_of(machine: KeyValue) -> dict[int, str]:
    """The present index is among them, which is where replicas meet that have nothing to do."""
    return machine.marks | {machine.applied_index: machine.digest()} if machine.applied_index else {}


class Comparer:
    """One node's part in it. ``compared``: how many digests of other replicas it has held against its own."""

    def __init__(self, routing: Routing, interval_s: float) -> None:
        self._routing, self._interval_s = routing, interval_s
        self.compared = 0
        self._dissenting: dict[GroupId, frozenset[NodeId]] = {}
        routing.rpc.serve(Digests, self._answer)

    def dissenters(self) -> dict[GroupId, list[str]]:
        """By name, the voters that differed the last time that they could be compared."""
        found = {
            group: [name_in(node) for node in local.replica.voters if node in self._dissenting.get(group, ())]
            for group, local in self._routing.local.items()
        }
        return {group: names for group, names in sorted(found.items()) if names}

    async def run(self) -> None:
        """For ever. Raises ``Damaged``."""
        while True:
            await asyncio.sleep(self._interval_s)
            if self._routing.home.replica.machine.feature_level >= features.JOURNAL:
                await self._compare_all()

    async def _compare_all(self) -> None:
        routing, before = self._routing, self._marks()
        voters = {node for local in routing.local.values() for node in local.replica.voters} - {routing.me}
        deadline, answer = routing.clock.now() + ASK_S, dict[GroupId, dict[int, str]]
        told = successes(await outcomes({node: routing.rpc.ask(node, Digests(), answer, deadline) for node in voters}))
        for group, marks in self._marks().items():
            others = {node: groups.get(group, {}) for node, groups in told.items()}
            self._judge(group, compare(before.get(group, {}) | marks, others, routing.local[group].replica.voters))

    def _judge(self, group: GroupId, found: Comparison) -> None:
        self.compared += len(found.agreeing) + len(found.dissenting)
        names, known = ", ".join(sorted(map(name_in, found.dissenting))), self._dissenting.get(group, frozenset())
        if found.contradicted_at is not None:
            raise Damaged(
                f"its state of group {group} at entry {found.contradicted_at} is not the majority's ({names})"
            )
        if found.dissenting - known:
            log.error("in group %d this node has another state at the same index than %s", group, names)
        self._dissenting[group] = (known - found.agreeing) | found.dissenting

    def _marks(self) -> dict[GroupId, dict[int, str]]:
        return {group: marks_of(local.replica.machine) for group, local in self._routing.local.items()}

    async def _answer(self, request: Digests, deadline: float) -> dict[GroupId, dict[int, str]]:
        return self._marks()
