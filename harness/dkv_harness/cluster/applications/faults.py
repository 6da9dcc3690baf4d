"""Models the active faults between applications and nodes, and how several faults combine. No I/O."""

import math
from collections.abc import Sequence

import msgspec

from dkv_harness.cluster.definitions.application_faults import APPLICATION_FAULTS, CUT, SLOW, ApplicationFault
from dkv_harness.cluster.definitions.arguments import DELAY

_LABELS = {definition.name: definition.label for definition in APPLICATION_FAULTS}


class Fault(msgspec.Struct):
    """A fault on the connections between an application and ``nodes``.

    If ``nodes`` is None, the fault applies to all nodes, including those that join later. ``kind`` is the name of an
    ``ApplicationFault``. ``is_block`` is True if the fault lasts for a ``with`` block, and such faults add up.
    Otherwise the fault comes from a command, and replaces any fault of the same kind from an earlier command.
    """

    id: str
    kind: str
    application: str
    nodes: tuple[str, ...] | None = None
    delay_s: float = 0.0
    is_block: bool = False
    has_fired: bool = False
    """Whether the fault has affected any traffic."""
    is_lost: bool = False
    """Whether the fault was lost, because the proxy process exited while the fault was active."""

    @property
    def label(self) -> str:
        nodes = "all nodes" if self.nodes is None else ",".join(self.nodes)
        label = _LABELS[self.kind].format(application=self.application, nodes=nodes, delay=DELAY.show(self.delay_s))
        return f"LOST when the applications' proxy ended: {label}" if self.is_lost else label

    def covers(self, application: str, node: str) -> bool:
        return application == self.application and (self.nodes is None or node in self.nodes)


def replaced_by(new: Fault, active: Sequence[Fault], members: Sequence[str]) -> tuple[list[Fault], list[Fault]]:
    """Work out what happens to the ``active`` faults when the fault ``new`` is injected.

    Return two lists: the old faults that ``new`` replaces, and their remainders. For example, if an old fault covers n1
    and n2 and ``new`` covers only n1, the remainder is the same old fault on n2 alone.
    """
    replaced = []
    remains = []
    for old in active:
        if old.is_block or (old.kind, old.application) != (new.kind, new.application):
            continue
        nodes = old.nodes or tuple(members)
        others = tuple(node for node in nodes if not new.covers(new.application, node))
        if others != nodes:
            replaced.append(old)
            if others and not old.is_lost:
                remains.append(msgspec.structs.replace(old, nodes=others))
    return replaced, remains


class LinkFaults:
    """The faults that are ``active`` between one application and one node."""

    def __init__(self, active: Sequence[Fault] = ()) -> None:
        self.active = active

    def has(self, kind: ApplicationFault) -> bool:
        return any(fault.kind == kind.name for fault in self.active)

    def fire(self, kind: ApplicationFault) -> bool:
        """Mark the active faults of this kind as having affected traffic, and return whether there are any."""
        found = [fault for fault in self.active if fault.kind == kind.name]
        for fault in found:
            fault.has_fired = True
        return bool(found)

    def wait_s(self, waited_s: float, trips: int = 1) -> float:
        """Return how much longer data must be delayed, given that it has already waited for ``waited_s``.

        ``trips`` is the number of times that it crosses the link. The result is infinite while the link is cut.
        """
        if self.fire(CUT):
            return math.inf
        if not self.fire(SLOW):
            return 0.0
        return max(0.0, trips * sum(fault.delay_s for fault in self.active) - waited_s)
