"""Flap damping: keeps leaderships away from a node until it has been free of a fault for a while. Does no I/O."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from typing import Final

HOLD_S = 30.0
HOLD_S_MAX: Final = 600.0
"""A node is *held* for ``HOLD_S`` after a fault. The time doubles with each further fault, up to ``HOLD_S_MAX``."""

FORGET_S: Final = 120.0
"""A node's faults are forgotten this long after its hold has ended. A fault that is rarer than that costs a few seconds
of errors in several minutes.
"""


@dataclass(slots=True)
class _History:
    hold_s: float
    faulty_at: float
    is_faulty: bool = True


class FlapDamper:
    """The nodes' recent faults of one kind: cut links, outages or slowness.

    With ``excuses_first``, a node is not held after its first fault. ``forget_s`` replaces ``FORGET_S``.
    """

    def __init__(self, *, excuses_first: bool, forget_s: float = FORGET_S) -> None:
        self._forget_s = forget_s
        self._excuses_first = excuses_first
        self._histories: dict[str, _History] = {}

    def observe(self, faulty: Collection[str], now: float) -> None:
        """Record which nodes have the fault now."""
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
        """Record a fault without a duration, in place of ``observe``. It does not count while the node is held."""
        if node not in self.held(now):
            self.observe((), now)
            self.observe((node,), now)

    def held(self, now: float) -> set[str]:
        return {node for node, history in self._histories.items() if now - history.faulty_at < history.hold_s}
