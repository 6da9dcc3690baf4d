"""Decides whether a lone restored node *yields*: refuses requests, because a related cluster serves. It does no I/O.

Each ``dkv restore`` makes a cluster of its own. So restoring on every node, or on one beside its running cluster, would
give clients several stores behind one list of addresses. ``dkv.node.yielding`` finds these *rivals*.

Invariants: a cluster with a second member never yields. Of lone nodes that see each other, exactly one ends up serving.
A node yields whenever a node of the original, or of a related cluster with several members, answers. That cluster need
not have a leader, since its other nodes may be rebooting. So the node decides the same way after its own restart.
A node does not resume just because the restored cluster to which it yields is out of reach.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import inf
from typing import Final, NamedTuple

import msgspec

from dkv.cluster.identity import is_origin_of

RESUME_S: Final = 10.0
"""A node serves again once all nodes of the original cluster have been silent for this long."""


class LoneRestore(msgspec.Struct, frozen=True):
    """The field ``restore`` of ``/status``, which only a node that may yield has.

    ``writes``: how many writes of clients it has accepted, roughly. ``yields_to``: a cluster's id, or "".
    """

    writes: int = 0
    yields_to: str = ""


class Rival(NamedTuple):
    """What a node of the original cluster, or of another one made from its data, says about itself.

    ``has_started``: until it has, a node does not report ``restore``, so it is unknown whether it is alone.
    """

    cluster: str
    has_started: bool
    restore: LoneRestore | None = None


class YieldRule:
    """The decision of the only node of ``cluster``. ``yields_to`` is a cluster's id, or "" while the node serves."""

    def __init__(self, cluster: str) -> None:
        self.yields_to = ""
        self._cluster = cluster
        self._answered_at = -inf

    def decide(self, writes: int, rivals: Sequence[Rival], now: float, *, is_gone: bool = False) -> None:
        """Update ``yields_to``, given this node's count of writes, and the rivals that have just answered.

        ``is_gone`` says that all addresses of the cluster to which this node yields have answered without that cluster.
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
        """Whether this node yields to ``rival`` whatever writes it has, because that cluster never yields to it."""
        has_other_members = rival.has_started and rival.restore is None
        return has_other_members or is_origin_of(rival.cluster, self._cluster)

    def _candidates(self, lone: dict[str, LoneRestore], gone: str) -> list[str]:
        """Return the clusters among which the serving one is chosen, or none if it is out of reach.

        Counts change while nodes compare them, so two may yield to each other. The choice is then made again.
        """
        if serving := [cluster for cluster, each in lone.items() if not each.yields_to]:
            return serving
        absent = {each.yields_to for each in lone.values()} - lone.keys() - {gone}
        return list(lone) if all(is_origin_of(cluster, self._cluster) for cluster in absent) else []
