"""Works out which directed links a partition cuts, and what to send to each node's fault port for that.

The fault port is the HTTP port through which faults are injected into a node. This module does no I/O.

A cut is sent to both ends of a link, so that it holds while one of them is dead or starting. A *shape*, such as a
delay or a loss rate, is sent to one end only, because at both ends it would apply twice.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import msgspec

from dkv_harness.cluster.access.active_faults import ActiveFault, Names, Settings, of_links, of_nodes
from dkv_harness.cluster.definitions.simple_faults import SLOW_CPU, SLOW_DISK
from dkv_harness.interfaces import Link, Shape

SHORT_DELAY_S = 0.005
"""The threshold below which a simulated link delay is applied by the receiving node instead of the sender.

A leader flushes its log right after it has sent an entry. If the leader applied a short delay itself, the message would
be held back until that flush ends. Longer delays and all other degradations are applied by the sender.
"""
Document = dict[str, dict[str, dict[str, Any]]]
"""The body of one node's ``PUT /faults/links``: ``{peer: {"send" or "receive": {"cut" or a Shape field: value}}}``."""


@dataclass(frozen=True, slots=True)
class Broken:
    """A cluster's active faults: cut and degraded links, faults of disks, clocks and CPUs, and others."""

    cuts: frozenset[Link] = frozenset()
    shapes: Mapping[Link, Shape] = field(default_factory=dict)
    settings: Settings = field(default_factory=dict)
    names: Names = field(default_factory=dict, compare=False)
    floods: tuple[str, ...] = ()
    """The description of each running flood (background load of costly requests), such as "flood of 64 batches"."""
    of_applications: tuple[ActiveFault, ...] = ()

    @property
    def flush_delays_s(self) -> Mapping[str, float]:
        return self.settings.get(SLOW_DISK.key, {})

    @property
    def cpu_shares(self) -> Mapping[str, float]:
        return self.settings.get(SLOW_CPU.key, {})

    @property
    def impassable(self) -> frozenset[Link]:
        """The links that are cut, or lose every message."""
        return self.cuts.union(link for link, shape in self.shapes.items() if shape.loss == 1)

    @property
    def ended(self) -> str:
        """The message that tells the user that these faults have ended."""
        has_others = self.settings or self.floods or self.of_applications
        return "every fault has ended" if has_others else "all link faults are cleared"

    def active(self) -> list[ActiveFault]:
        """Return all active faults as one list, with the link faults first."""
        floods = [ActiveFault("flood", label, ()) for label in self.floods]
        on_links = of_links(self.cuts, self.shapes, self.names)
        return [*on_links, *of_nodes(self.settings, self.names), *floods, *self.of_applications]

    def sentences(self) -> list[str]:
        """Describe the faults for the user. The list is empty if there are none."""
        return [fault.sentence for fault in self.active()]

    def document(self) -> dict[str, Any]:
        """Return the faults as a JSON object. A degraded link lists only the settings that differ from the default."""
        shaped = [{"from": a, "to": b, **_fields(shape)} for (a, b), shape in sorted(self.shapes.items())]
        slowed = {"flush_delays_s": dict(self.flush_delays_s), "cpu_shares": dict(self.cpu_shares)}
        document = {"cut": [list(link) for link in sorted(self.cuts)], "shaped": shaped}
        return document | {name: nodes for name, nodes in slowed.items() if nodes}


def both_ways(one: Iterable[str], other: Iterable[str]) -> frozenset[Link]:
    """Return the links between the two sides, in both directions."""
    others = tuple(other)
    return frozenset(link for a in one for b in others if a != b for link in ((a, b), (b, a)))


def between(groups: Sequence[Collection[str]]) -> frozenset[Link]:
    """Return all links between nodes of different groups."""
    return frozenset(
        link for i, group in enumerate(groups) for later in groups[i + 1 :] for link in both_ways(group, later)
    )


def around(names: Collection[str], nodes: Collection[str]) -> frozenset[Link]:
    """Return all links that begin or end at one of ``names``. Cutting them isolates each of these nodes."""
    return both_ways(names, nodes)


def documents(nodes: Iterable[str], cuts: Iterable[Link], shapes: Mapping[Link, Shape]) -> dict[str, Document]:
    """Return, by node name, the request body (``Document``) that sets the node's link faults.

    The body is ``{}`` for a node whose links have no faults.
    """
    by_node: dict[str, Document] = {node: {} for node in nodes}

    def tell(node: str, peer: str, direction: str, fields: Mapping[str, Any]) -> None:
        if node in by_node:
            by_node[node].setdefault(peer, {}).setdefault(direction, {}).update(fields)

    for source, target in cuts:
        tell(source, target, "send", {"cut": True})
        tell(target, source, "receive", {"cut": True})
    for (source, target), shape in shapes.items():
        fields = _fields(shape)
        if fields.keys() == {"delay_s"} and shape.delay_s < SHORT_DELAY_S:
            tell(target, source, "receive", fields)
        elif fields:
            tell(source, target, "send", fields)
    return by_node


def understood(by_node: Mapping[str, Document]) -> Broken:
    """Convert the link settings that each node reports into the cluster's link faults.

    A link counts as cut if the node at either end reports a cut.
    """
    cuts: set[Link] = set()
    shapes: dict[Link, Shape] = {}
    for node, document in by_node.items():
        for peer, directions in document.items():
            for direction, fields in directions.items():
                link = (node, peer) if direction == "send" else (peer, node)
                if fields.get("cut"):
                    cuts.add(link)
                shape = msgspec.convert({key: value for key, value in fields.items() if key != "cut"}, Shape)
                if shape != Shape():
                    shapes[link] = shape
    return Broken(frozenset(cuts), shapes)


def _fields(shape: Shape) -> dict[str, Any]:
    whole = msgspec.to_builtins(Shape())
    changed = {name: value for name, value in msgspec.to_builtins(shape).items() if value != whole[name]}
    if shape.messages:
        changed["messages"] = {str(say): _fields(own) for say, own in shape.messages.items()}
    return changed
