"""Periodic comparison of the replicas' digests (hashes of their states), to detect a wrong state.

Checksums prove that a file holds the bytes that were written, but not that these bytes were correct. So each node asks
the other voters of its groups for their digests at recent log indexes. A node reports any difference, but acts only on
its own state: it raises ``Damaged`` if a majority of a group agrees on a digest that differs from its own. The
comparison writes nothing to the Raft log.
"""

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

ASK_TIMEOUT_S: Final = 2.0
"""How long the other voters have to send their digests. A voter that misses this is compared in the next round."""

DigestsByIndex = Mapping[int, str]
"""Maps a log index to the digest of one replica's state as of that entry."""

log = logging.getLogger(__name__)


class Digests(Request, frozen=True):
    """Asks a node for the ``DigestsByIndex`` of each of its replicas.

    If digests are ever computed differently, this request needs a new name.
    """


class Comparison(NamedTuple):
    """The result of comparing one replica's digests (state hashes) with those of the group's other voters.

    A voter can be compared only if both have a digest for the same log index. ``contradicted_at`` is an index at which
    a majority of all voters agrees on a digest that differs from this node's.
    """

    agreeing: frozenset[NodeId]
    dissenting: frozenset[NodeId]
    contradicted_at: int | None


def compare(mine: DigestsByIndex, others: Mapping[NodeId, DigestsByIndex], voters: Collection[NodeId]) -> Comparison:
    """Compare this node's digests with those of the other voters. ``others`` must not include this node."""
    common = {
        node: {index: digest for index, digest in digests.items() if index in mine}
        for node, digests in others.items()
        if node in voters
    }
    differing = {
        node: [each for each in digests.items() if each[1] != mine[each[0]]] for node, digests in common.items()
    }
    witnesses = Counter(pair for pairs in differing.values() for pair in pairs)
    return Comparison(
        frozenset(node for node, digests in common.items() if digests and not differing[node]),
        frozenset(node for node, digests in differing.items() if digests),
        min((index for (index, _), count in witnesses.items() if 2 * count > len(voters)), default=None),
    )


def digests_of(machine: KeyValue) -> dict[int, str]:
    """Return hashes of a replica's state at recent log indexes, by index.

    The current index is always included, because all replicas of an idle group are at that index and can be compared
    there.
    """
    return machine.recent_digests | {machine.applied_index: machine.digest()} if machine.applied_index else {}


class Comparer:
    """Compares this node's replicas with those of the other nodes. ``compared`` counts the comparisons with a peer's
    replica so far.
    """

    def __init__(self, routing: Routing, interval_s: float) -> None:
        self._routing = routing
        self._interval_s = interval_s
        self.compared = 0
        self._dissenting: dict[GroupId, frozenset[NodeId]] = {}
        routing.rpc.serve(Digests, self._answer)

    def dissenters(self) -> dict[GroupId, list[str]]:
        """For each group, the names of the voters whose digest differed from this node's in the last comparison."""
        found = {
            group: [name_in(node) for node in local.replica.voters if node in self._dissenting.get(group, ())]
            for group, local in self._routing.local.items()
        }
        return {group: names for group, names in sorted(found.items()) if names}

    async def run(self) -> None:
        """Compare at each interval, for ever. Raises ``Damaged``."""
        while True:
            await asyncio.sleep(self._interval_s)
            if self._routing.home.replica.machine.feature_level >= features.JOURNAL:
                await self._compare_all()

    async def _compare_all(self) -> None:
        routing = self._routing
        before = self._digests()
        voters = {node for local in routing.local.values() for node in local.replica.voters} - {routing.me}
        deadline = routing.clock.now() + ASK_TIMEOUT_S
        answer = dict[GroupId, dict[int, str]]
        replies = successes(
            await outcomes({node: routing.rpc.ask(node, Digests(), answer, deadline) for node in voters})
        )
        for group, digests in self._digests().items():
            others = {node: groups.get(group, {}) for node, groups in replies.items()}
            self._judge(group, compare(before.get(group, {}) | digests, others, routing.local[group].replica.voters))

    def _judge(self, group: GroupId, found: Comparison) -> None:
        self.compared += len(found.agreeing) + len(found.dissenting)
        names = ", ".join(sorted(map(name_in, found.dissenting)))
        known = self._dissenting.get(group, frozenset())
        if found.contradicted_at is not None:
            raise Damaged(
                f"its state of group {group} at entry {found.contradicted_at} differs from that of the majority "
                f"({names})"
            )
        if found.dissenting - known:
            log.error("in group %d this node has different data at the same log index than %s", group, names)
        self._dissenting[group] = (known - found.agreeing) | found.dissenting

    def _digests(self) -> dict[GroupId, dict[int, str]]:
        return {group: digests_of(local.replica.machine) for group, local in self._routing.local.items()}

    async def _answer(self, request: Digests, deadline: float) -> dict[GroupId, dict[int, str]]:
        return self._digests()
