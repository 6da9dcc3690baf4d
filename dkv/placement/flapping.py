"""Flap damping: keeps leaderships away from a node until it has been free of a fault for a while. Does no I/O."""

from collections.abc import Collection
from dataclasses import dataclass
from typing import Final

HOLD_S = 30.0
HOLD_S_MAX: Final = 600.0
"""The maximum time after a fault for which a node is *held*, that is, given no leaderships.

The time starts at ``HOLD_S``, and doubles with each further fault.
"""

FORGET_S: Final = 120.0
"""How long a node's earlier faults are remembered, counted from when it may be made a leader again.

A new fault within this time doubles the period for which the node is kept from leading. Faults that are further apart
need no such penalty, because they cause only a few seconds of errors every several minutes.
"""


@dataclass(slots=True)
class _History:
    hold_s: float
    faulty_at: float
    is_faulty: bool = True


class FlapDamper:
    """Tracks which nodes have had a fault recently, so that unreliable (*flapping*) nodes are not made leaders.

    Each instance tracks one kind of fault: broken links, outages or slowness. After a fault a node is *held*, which
    means that it is given no leaderships for a while. With ``excuses_first``, a node is held only from its second fault
    on. ``forget_s`` overrides ``FORGET_S``.
    """

    def __init__(self, *, excuses_first: bool, forget_s: float = FORGET_S) -> None:
        self._forget_s = forget_s
        self._excuses_first = excuses_first
        self._histories: dict[str, _History] = {}

    def observe(self, faulty: Collection[str], now: float) -> None:
        """Record that the nodes in ``faulty`` currently have a fault, and that all other nodes do not."""
        for node, history in list(self._histories.items()):
            if now - history.faulty_at >= history.hold_s + self._forget_s:
                del self._histories[node]
            elif node not in faulty:
                history.is_faulty = False
        for node in faulty:
            history = self._histories.setdefault(node, _History(0.0 if self._excuses_first else HOLD_S, now))
            if not history.is_faulty:
                history.hold_s = min(max(2 * history.hold_s, HOLD_S), HOLD_S_MAX)
            history.is_faulty = True
            history.faulty_at = now

    def note_event(self, node: str, now: float) -> None:
        """Record a momentary fault of ``node``. Use this instead of ``observe`` for faults that have no duration.

        The fault is ignored if the node is still being avoided because of an earlier one.
        """
        if node not in self.held(now):
            self.observe((), now)
            self.observe((node,), now)

    def held(self, now: float) -> set[str]:
        return {node for node, history in self._histories.items() if now - history.faulty_at < history.hold_s}
