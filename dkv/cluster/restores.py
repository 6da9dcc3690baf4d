"""Decides whether a node that was restored from a backup must stop serving (*yield*). It does no I/O.

Each ``dkv restore`` makes a new cluster of one node. An operator may restore on every node, or on one node while the
original cluster still runs. Clients would then reach several different stores through one list of addresses. To prevent
that, a restored node refuses requests in favour of such a related cluster (a *rival*). ``dkv.node.yielding`` finds the
rivals.

Invariants:

- A cluster with a second member never yields.
- Among restored single nodes that see each other, exactly one ends up serving.
- A restored node yields if any node of the original cluster answers, or any node of a related cluster with several
  members. That cluster need not have a leader, since its other nodes may be rebooting. So the restored node makes the
  same decision after its own restart.
- A node that yields to another restored cluster does not resume serving merely because that cluster is unreachable.
"""

from collections.abc import Sequence
from math import inf
from typing import Final, NamedTuple

import msgspec

from dkv.cluster.identity import is_origin_of

RESUME_S: Final = 10.0
"""How long the original cluster must be unreachable before a node that was restored from its data starts serving.

As long as any node of the original cluster answers, the restored node refuses requests.
"""


class LoneRestore(msgspec.Struct, frozen=True):
    """The field ``restore`` of ``/status``. Only a restored node that is still alone in its cluster has it.

    ``writes`` is roughly the number of clients' writes that the node has accepted. ``yields_to`` is the id of the
    cluster in whose favour the node refuses requests, or "".
    """

    writes: int = 0
    yields_to: str = ""


class Rival(NamedTuple):
    """The status of a node in a cluster that competes with this restored node's cluster.

    That is the original cluster, or another cluster that was made from its data. ``restore`` is set if the node is a
    restored node that is still alone in its cluster. That is known only once ``has_started`` is true.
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
        """Decide whether this restored node serves, or defers to a related cluster, and update ``yields_to``.

        ``writes`` is the number of writes that this node has accepted. ``rivals`` are the nodes of related clusters
        that have just answered. ``is_gone`` says that the cluster to which this node has been deferring no longer
        exists: all its addresses have answered, but none as a member of it.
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

        Such a cluster never stops serving in favour of this restored node. So this node must stop serving instead, no
        matter how many writes it has accepted.
        """
        has_other_members = rival.has_started and rival.restore is None
        return has_other_members or is_origin_of(rival.cluster, self._cluster)

    def _candidates(self, lone: dict[str, LoneRestore], gone: str) -> list[str]:
        """Return the restored single-node clusters from which the one that keeps serving is chosen.

        ``lone`` has the status of each such cluster. Normally the candidates are those that serve at present. If none
        does, all are candidates. That can happen because the nodes compare counts of writes that keep changing, so two
        nodes may each defer to the other.

        The list is empty if they defer to a restored cluster that is unreachable, and so may still be serving.
        """
        if serving := [cluster for cluster, each in lone.items() if not each.yields_to]:
            return serving
        absent = {each.yields_to for each in lone.values()} - lone.keys() - {gone}
        return list(lone) if all(is_origin_of(cluster, self._cluster) for cluster in absent) else []
