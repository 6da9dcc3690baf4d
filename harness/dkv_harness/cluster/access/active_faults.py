"""Describes the faults that are active, for ``status``, ``top``, the live page and Locust's chart. No I/O.

What is active comes from the nodes, so a fault shows whoever injected it. Its name comes from the record of acts,
because a node cannot tell whether a link was cut by ``isolate`` or by ``partition``.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from itertools import product
from typing import Any

from dkv_harness.cluster.acts import Act
from dkv_harness.cluster.definitions.simple_faults import SIMPLE_FAULTS, Part
from dkv_harness.interfaces import Link, Shape
from dkv_harness.runtime.node_names import by_number, sides

SPELLED_LINKS_MAX = 20
"""The most directed links that are named one by one: all those of five nodes."""
CUT = "cut"
"""The verb under which all cuts are kept in ``Names``, and the name of a cut that no command has made."""
SHAPED = "shaped"
"""The name of the faults of a link that have no definition, such as jitter."""

Settings = Mapping[str, Mapping[str, float]]
"""For each field that is set, such as ``disk.full``, its value at each node that has it."""
Names = Mapping[tuple[str, Link | str], str]
"""For a verb and a link or node, the name that the user has typed for that fault."""

_ON_LINKS = [fault for fault in SIMPLE_FAULTS if fault.part is Part.LINK]
_ON_NODES = {fault.key: fault for fault in SIMPLE_FAULTS if fault.part is not Part.LINK}


@dataclass(frozen=True, slots=True)
class ActiveFault:
    """A fault, its description, and the nodes that it is on or between."""

    name: str
    label: str
    nodes: tuple[str, ...]

    @property
    def sentence(self) -> str:
        """The label, followed by the name unless the label has that already."""
        return self.label if self.name in self.label.replace(":", "").split() else f"{self.label} ({self.name})"


def typed_names(acts: Iterable[Act]) -> Names:
    """Return the latest name that was typed for each fault since the whole cluster was last healed."""
    simple = {fault.verb for fault in SIMPLE_FAULTS}
    names: dict[tuple[str, Link | str], str] = {}
    isolated: dict[str, str] = {}
    for act in acts:
        if act.verb == "heal" and not act.nodes:
            names.clear()
            isolated.clear()
        elif act.verb == "isolate":
            isolated |= dict.fromkeys(act.nodes, act.typed)
        elif act.verb == "add":  # An isolation extends to the new node.
            for node, joiner in product(isolated, act.nodes):
                names[CUT, (node, joiner)] = names[CUT, (joiner, node)] = isolated[node]
        verb = CUT if act.links and act.verb not in simple else act.verb
        for subject in act.links or act.nodes:
            names[verb, subject] = act.typed
    return names


def settings_of(states: Mapping[str, Any], jumps_s: Mapping[str, float]) -> Settings:
    """Return the faults of disks and clocks in these answers of fault ports.

    A monotonic clock keeps its offset when it is healed. So only ``jumps_s`` of it count: each node's jumps since then.
    """
    settings: dict[str, dict[str, float]] = {}
    for node, state in states.items():
        found = {f"{Part.DISK}.{field}": value for field, value in state.get("disk", {}).items()}
        for which, clock in state.get("clock", {}).items():
            if clock.get("rate", 1) != 1:
                found[f"{which}.rate"] = clock["rate"]
                continue
            offset_s = clock.get("offset_s", 0)
            if which == Part.MONOTONIC:
                offset_s = min(offset_s, jumps_s.get(node, 0))  # A restart has reset the offset.
            found[f"{which}.jump_s"] = round(offset_s, 3)
        for key, value in found.items():
            if value:
                settings.setdefault(key, {})[node] = value
    return settings


def of_links(cuts: Collection[Link], shapes: Mapping[Link, Shape], names: Names) -> Iterator[ActiveFault]:
    """Yield a fault for each set of links that have the same fault under the same name."""
    for name, links in _grouped({link: names.get((CUT, link)) or CUT for link in cuts}):
        yield ActiveFault(name, f"cut: {_drawn(links, '↮', '↛')}", _ends(links))
    for fault in _ON_LINKS:
        values = {link: getattr(shape, fault.field) for link, shape in shapes.items()}
        keys = {link: (it, names.get((fault.verb, link)) or fault.name) for link, it in values.items() if it}
        for (value, name), links in _grouped(keys):
            yield ActiveFault(name, fault.text(fault.label, _drawn(links, "↔", "→"), value), _ends(links))
    unset = {fault.field: getattr(Shape(), fault.field) for fault in _ON_LINKS}
    if others := {link for link, shape in shapes.items() if replace(shape, **unset) != Shape()}:
        yield ActiveFault(SHAPED, f"{SHAPED}: {_drawn(others, '↔', '→')}", _ends(others))


def of_nodes(settings: Settings, names: Names) -> Iterator[ActiveFault]:
    """Yield a fault for each field that is set at a node. A field without a definition is shown as it is."""
    for key, values in settings.items():
        for node, value in values.items():
            if fault := _ON_NODES.get(key):
                name = names.get((fault.verb, node)) or fault.name
                yield ActiveFault(name, fault.text(fault.label, node, value), (node,))
            else:
                yield ActiveFault(key, f"{node} has {key} = {value}", (node,))


def _grouped(keys: Mapping[Link, Any]) -> list[tuple[Any, set[Link]]]:
    """Return each key with its links, in the order of the keys."""
    return [(key, {link for link in keys if keys[link] == key}) for key in sorted({*keys.values()})]


def _ends(links: Iterable[Link]) -> tuple[str, ...]:
    return tuple(sorted({node for link in links for node in link}, key=by_number))


def _drawn(of: Collection[Link], both: str, one: str) -> str:
    """Format links with the symbol ``both`` where both directions are given (``n1 ↮ n2``), and else with ``one``."""
    if len(of) > SPELLED_LINKS_MAX:
        return ", ".join(sides(of, both, one))
    pairs = [f"{a} {both} {b}" for a, b in sorted(of) if a < b and (b, a) in of]
    return ", ".join(pairs + [f"{a} {one} {b}" for a, b in sorted(of) if (b, a) not in of])
