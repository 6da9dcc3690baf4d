"""Describes the active faults, for ``status``, ``top``, the live web page and Locust's chart. No I/O.

The nodes report which faults are active, so a fault is shown no matter which process injected it. But a node does not
know the command that caused a fault: for example, both ``isolate`` and ``partition`` cut links. So a fault's name is
taken from the log of the testbed's commands (``acts``).
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from itertools import product
from typing import Any

from dkv_harness.cluster.acts import Act
from dkv_harness.cluster.definitions.simple_faults import SIMPLE_FAULTS, Part
from dkv_harness.interfaces import Link, Shape
from dkv_harness.runtime.node_names import by_number, sides

SPELLED_LINKS_MAX = 20
"""The maximum number of directed links that a description lists individually. Five nodes have 20 links."""
CUT = "cut"
"""The subcommand name under which every cut link is stored in ``Names``, whichever subcommand really cut it.

It is also the displayed name of a cut whose command is unknown.
"""
SHAPED = "shaped"
"""The displayed name of a link fault that is not one of ``SIMPLE_FAULTS``, such as jitter."""

Settings = Mapping[str, Mapping[str, float]]
"""The active disk and clock faults: maps a fault setting, such as ``disk.full``, to its value on each node."""
Names = Mapping[tuple[str, Link | str], str]
"""Maps each fault to the command name that the user typed to inject it, such as ``isolate``.

A fault is identified by a pair: the subcommand, and the affected link or node.
"""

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
        """The text that is shown for the fault: ``label``, followed by ``name`` unless the label contains the name."""
        return self.label if self.name in self.label.replace(":", "").split() else f"{self.label} ({self.name})"


def typed_names(acts: Iterable[Act]) -> Names:
    """Return, for each fault, the command name with which the user last injected it.

    Commands from before the last ``heal`` of the whole cluster are ignored.
    """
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
    """Return the active disk and clock faults, given each node's reply from its fault injection port.

    ``heal`` cannot undo a jump of a monotonic clock, so the clock's reported offset may include jumps that count as
    healed. ``jumps_s`` is used instead. It has the sum of each node's clock jumps since the last ``heal``.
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
    """Yield the active link faults. Links are combined into one ``ActiveFault`` if they have the same fault
    and name.
    """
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
    """Yield an ``ActiveFault`` for each fault setting of each node, such as ``disk.full``.

    A setting that belongs to no predefined fault is described by its raw name and value.
    """
    for key, values in settings.items():
        for node, value in values.items():
            if fault := _ON_NODES.get(key):
                name = names.get((fault.verb, node)) or fault.name
                yield ActiveFault(name, fault.text(fault.label, node, value), (node,))
            else:
                yield ActiveFault(key, f"{node} has {key} = {value}", (node,))


def _grouped(keys: Mapping[Link, Any]) -> list[tuple[Any, set[Link]]]:
    """Invert the mapping ``keys``: return each of its values with the set of links that have it, sorted by value."""
    return [(key, {link for link in keys if keys[link] == key}) for key in sorted({*keys.values()})]


def _ends(links: Iterable[Link]) -> tuple[str, ...]:
    return tuple(sorted({node for link in links for node in link}, key=by_number))


def _drawn(of: Collection[Link], both: str, one: str) -> str:
    """Format the links in ``of`` as text, such as ``n1 ↮ n2``.

    If both directions between two nodes are included, they are written once, with the symbol ``both``. A single
    direction is written with the symbol ``one``.
    """
    if len(of) > SPELLED_LINKS_MAX:
        return ", ".join(sides(of, both, one))
    pairs = [f"{a} {both} {b}" for a, b in sorted(of) if a < b and (b, a) in of]
    return ", ".join(pairs + [f"{a} {one} {b}" for a, b in sorted(of) if (b, a) not in of])
