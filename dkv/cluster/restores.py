"""Decides whether a restored single node *yields*: refuses requests in favour of a related cluster. It does no I/O.

Each ``dkv restore`` makes a new cluster. Restoring on every node, or on one node while the original cluster still runs,
would thus give clients several stores behind one list of addresses. ``dkv.node.yielding`` finds these related clusters
(*rivals*).

Invariants: a cluster with a second member never yields. Among restored single nodes that see each other, exactly one
ends up serving. A node yields whenever a node of the original cluster, or of a related cluster with several members,
answers. That cluster need not have a leader, since its other nodes may be rebooting. So the node makes the same
decision after its own restart. A node that yields to another restored cluster does not resume serving merely because
that cluster is unreachable.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import inf
from typing import Final, NamedTuple

import msgspec

from dkv.cluster.identity import is_origin_of

RESUME_S: Final = 10.0
"""A restored node that yields to the original cluster serves again once all its nodes have been silent for
this long.
"""


class LoneRestore(msgspec.Struct, frozen=True):
    """The field ``restore`` of ``/status``. Only a restored node that is still alone in its cluster has it.

    ``writes`` is roughly the number of clients' writes that the node has accepted. ``yields_to`` is the id of the
    cluster in whose favour the node refuses requests, or "".
    """

    writes: int = 0
    yields_to: str = ""


class Rival(NamedTuple):
    """The status that a node of a related cluster reports: the original cluster, or another one made from its data.

    A node reports ``restore`` only once it ``has_started``. Until then it is unknown whether it is alone in its
    cluster.
    """

    cluster: str
    has_started: bool
    restore: LoneRestore | None = None


class YieldRule:
    """Decides whether the only node of the restored ``cluster`` refuses requests in favour of another cluster.

    ``yields_to`` is that other cluster's id, or "" while the node serves.
    """

    def __init__(self, cluster: str) -> None:
        self.yields_to = ""
        self._cluster = cluster
        self._answered_at = -inf

    def decide(self, writes: int, rivals: Sequence[Rival], now: float, *, is_gone: bool = False) -> None:
        """Update ``yields_to``, given this node's count of writes, and the nodes of related clusters that have just
        answered.

        ``is_gone`` says that every address of the cluster to which this node yields has answered, and none of them
        belongs to that cluster any more.
        """
        established = [rival.cluster for rival in rivals if self._is_established(rival)]
        lone = {rival.cluster: rival.restore for rival in rivals if rival.restore is not None}
        lone[self._cluster] = LoneRestore(writes, self.yields_to)
        gone = self.yields_to if is_gone else ""
        if established:
            self.yields_to = min(established)
            self._answered_at = now
        elif any(rival.restore is None and rival.cluster == self.yields_to for rival in rivals):
            self._answered_at = now
        elif is_origin_of(self.yields_to, self._cluster) and not is_gone and now - self._answered_at < RESUME_S:
            return
        elif candidates := self._candidates(lone, gone):
            best = min(candidates, key=lambda cluster: (-lone[cluster].writes, cluster))  # Ids sort by age.
            self.yields_to = "" if best == self._cluster else best

    def _is_established(self, rival: Rival) -> bool:
        """Whether ``rival`` belongs to the original cluster, or to a cluster with several members.

        Such a cluster never yields to this node, so this node yields to it, however many writes it has accepted itself.
        """
        has_other_members = rival.has_started and rival.restore is None
        return has_other_members or is_origin_of(rival.cluster, self._cluster)

    def _candidates(self, lone: dict[str, LoneRestore], gone: str) -> list[str]:
        """Return the restored single-node clusters among which the serving one is chosen.

        The list is empty if the cluster that serves is unreachable.

        The counts of writes change while the nodes compare them, so two nodes may yield to each other. The choice is
        then made again.
        """
        if serving := [cluster for cluster, each in lone.items() if not each.yields_to]:
            return serving
        absent = {each.yields_to for each in lone.values()} - lone.keys() - {gone}
        return list(lone) if all(is_origin_of(cluster, self._cluster) for cluster in absent) else []
