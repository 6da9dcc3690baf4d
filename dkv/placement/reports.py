"""A report says how a node and the groups that it leads stand. The balancer collects the reports into a
``ClusterReport`` for the planner.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

import msgspec

from dkv.slots import SLOTS

SILENT_S: Final = 2.0
"""A node that has not reported for so long is given nothing new. A busy one may miss a round or two."""
DRAIN_S: Final = 60.0
"""A node that was to be removed, and that nobody has asked about for so long, takes its share again."""


class GroupReport(msgspec.Struct, frozen=True, array_like=True):
    """By its leader. ``is_steady``: its voters are committed, and no change of them is under way. ``heirs``: the voters
    that could take over at once. ``version``: of that node's table. ``epoch``: of the last move that it has ended."""

    leader: str
    term: int
    voters: tuple[str, ...]
    is_steady: bool
    heirs: tuple[str, ...]
    version: int
    epoch: int
    keys: int


class NodeReport(msgspec.Struct, frozen=True, array_like=True):
    """``is_fit``: it has room on its disk and does not stop. ``load``: requests a second that it serves, by slot."""

    zone: str
    is_fit: bool
    groups: dict[int, GroupReport]
    load: dict[int, float]


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterReport:
    """``members`` are home's voters. Of them, the ``able`` can be given replicas and leaderships, the ``failed`` have
    been silent for too long, and the ``leaving`` are to be removed."""

    members: Sequence[str]
    able: Sequence[str]
    groups: Mapping[int, GroupReport]
    late: Collection[str] = ()
    """Able nodes whose report has missed this look."""
    failed: Collection[str] = ()
    leaving: Collection[str] = ()
    zones: Mapping[str, str] = field(default_factory=dict)
    load: Sequence[float] = (0.0,) * SLOTS
    wall_ms: int = 0

    @property
    def size(self) -> int:
        """How many nodes there are. One that is being replaced under its name counts once."""
        return len({node.partition(".")[0] for node in self.members})

    def zone(self, node: str) -> str:
        """A node that names none is a zone of its own."""
        return self.zones.get(node) or node

    def must_go(self, node: str) -> bool:
        return node in self.leaving or node not in self.members

    @property
    def is_level(self) -> bool:
        """All voters that are able keep up with their leaders."""
        behind = [set(report.voters) - {report.leader, *report.heirs} for report in self.groups.values()]
        return all(nodes.isdisjoint(self.able) for nodes in behind)

    @property
    def is_calm(self) -> bool:
        """No node is away that may be back in a moment."""
        return all(node in self.able or node in self.failed or node in self.leaving for node in self.members)


def newest(reports: Collection[NodeReport]) -> dict[int, GroupReport]:
    """Of two nodes that believe they lead a group, the one with the greater term does."""
    told = [pair for report in reports for pair in report.groups.items()]
    return dict(sorted(told, key=lambda pair: (pair[0], pair[1].term)))


def load_of(reports: Collection[NodeReport]) -> list[float]:
    load = [0.0] * SLOTS
    for report in reports:
        for slot, rate in report.load.items():
            load[slot] += rate
    return load


class Roll:
    """Who has answered when, during one term of home's leader. ``now``: clock seconds."""

    def __init__(self, failed_after_s: float) -> None:
        self._failed_after_s = failed_after_s
        self._heard: dict[str, tuple[float, NodeReport | None]] = {}
        self._leaving_until: dict[str, float] = {}

    def drain(self, node: str, now: float) -> None:
        self._leaving_until[node] = now + DRAIN_S

    def picture(
        self, members: Sequence[str], reports: Mapping[str, NodeReport], now: float, wall_ms: int
    ) -> ClusterReport:
        known = self._heard | {node: (now, report) for node, report in reports.items()}
        self._heard = {node: known.get(node, (now, None)) for node in sorted(members)}
        self._leaving_until = leaving = {node: until for node, until in self._leaving_until.items() if until > now}
        fit = [node for node, (at, report) in self._heard.items() if report and report.is_fit and now - at < SILENT_S]
        return ClusterReport(
            members=tuple(self._heard),
            able=[node for node in fit if node not in leaving],
            late=[node for node in fit if node not in reports],
            groups=newest(reports.values()),
            failed=[node for node, (at, _) in self._heard.items() if now - at >= self._failed_after_s],
            leaving=list(leaving),
            zones={node: report.zone for node, (_, report) in self._heard.items() if report},
            load=load_of(reports.values()),
            wall_ms=wall_ms,
        )
