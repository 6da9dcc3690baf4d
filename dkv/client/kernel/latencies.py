"""Tracks how fast each node answers one client, and the client's budget for extra requests. Does no I/O.

There are two kinds of extra requests: the second request of a call whose first is *late* (``hedging``), and test
requests to slow nodes (``probes``). Nodes are compared with each other and never with a fixed limit, so a cluster that
is slow as a whole has no slow node. All of this is only a hint: a wrong measurement costs time or a request, and never
causes a wrong answer.
"""

from __future__ import annotations

import math
from typing import Final

SLOWER_FACTOR: Final = 3.0
SLOWER_BY_S: Final = 0.005
"""A node is slow if its latency is above ``SLOWER_FACTOR`` times that of the quickest node, plus ``SLOWER_BY_S``.
Healthy nodes differ by less: a follower's linearizable read takes about twice as long as the leader's.
"""

LATE_FACTOR: Final = 3.0
"""A request is late after this many times the usual latency."""

READ_LATE_S_MIN: Final = 0.025
"""The minimum age at which a get counts as late. Shorter delays are common on a busy machine, and with a second request
after this time the get still ends within 50 ms.
"""

CALL_LATE_S_MIN: Final = 0.05
"""The minimum age at which other calls count as late. Most of them wait for an fsync, whose duration varies more."""

FIRST_LATE_S: Final = 0.1
"""The age at which a request counts as late while no latency has been measured. It includes time to connect."""

EXTRA_SHARE: Final = 0.008
"""How much each call adds to the budget of extra requests. Even with the rare probes, a client then sends under 1.01
requests per call.
"""

EXTRA_BURST: Final = 10.0
"""The maximum number of extra (hedged) requests that a client can save up.

That is enough because a node that stops answering delays only a few gets before the client avoids it.
"""


def _smoothed(usual_s: float, sample_s: float) -> float:
    """Update a moving average that rises slowly and falls quickly, so that one stall is soon forgotten."""
    if usual_s == 0.0:
        return sample_s
    return usual_s + (sample_s - usual_s) * (0.125 if sample_s > usual_s else 0.5)


class NodeLatency:
    """What a client has measured of one node's gets."""

    def __init__(self) -> None:
        self.usual_s = 0.0
        """The moving average of the latency; 0 until a get has been answered."""
        self.is_suspect = False
        """Whether the node has served nothing since it last failed, refused a call, or lost the race against a hedged
        request.
        """
        self.measured_at: float = -math.inf
        self.open: dict[object, float] = {}
        """When each unanswered get was sent, the oldest first."""

    def expected_s(self, now: float) -> float:
        """Estimate how long a get would take. The age of the oldest open get shows a stall before any times out."""
        for sent_at in self.open.values():
            return max(self.usual_s, now - sent_at)
        return self.usual_s

    def late_s(self) -> float:
        return max(READ_LATE_S_MIN, LATE_FACTOR * self.usual_s) if self.usual_s else FIRST_LATE_S

    def record(self, took_s: float, now: float) -> None:
        self.usual_s = _smoothed(self.usual_s, took_s)
        self.measured_at = now


class CallLatency:
    """What a client has measured of one kind of call to one group, whichever node served it."""

    def __init__(self) -> None:
        self.usual_s = 0.0
        self.measured_at: float = -math.inf

    def late_s(self) -> float:
        return max(CALL_LATE_S_MIN, LATE_FACTOR * self.usual_s) if self.usual_s else FIRST_LATE_S

    def record(self, took_s: float, now: float) -> None:
        self.usual_s = _smoothed(self.usual_s, took_s)
        self.measured_at = now


class Latencies:
    """The measurements and the budget that all operations of one client share."""

    def __init__(self) -> None:
        self._nodes: dict[str, NodeLatency] = {}
        self._calls: dict[tuple[int, str], CallLatency] = {}
        self._limit_s = 0.0
        self._limit_until: float = -math.inf
        """The time until which ``_limit_s``, the latency limit that ``quickest`` last computed, may be reused."""
        self._extra: float = EXTRA_BURST

    def of_node(self, node: str) -> NodeLatency:
        found = self._nodes.get(node)
        return self._nodes.setdefault(node, NodeLatency()) if found is None else found

    def of_calls(self, group: int, kind: str) -> CallLatency:
        found = self._calls.get((group, kind))
        return self._calls.setdefault((group, kind), CallLatency()) if found is None else found

    def forget(self, node: str) -> None:
        self._nodes.pop(node, None)

    def is_surely_quick(self, node: str, now: float) -> bool:
        """A cheap check that ``node`` is one of the fast nodes that ``quickest`` would return.

        False means only that all nodes must be compared to find out.
        """
        latency = self.of_node(node)
        return not latency.is_suspect and latency.expected_s(now) <= (
            self._limit_s if now < self._limit_until else SLOWER_BY_S
        )

    def quickest(self, nodes: list[str], now: float) -> list[str]:
        """Return those of ``nodes`` that are not slow and have not failed recently. If all have failed, only speed
        counts.
        """
        trusted = [node for node in nodes if not self.of_node(node).is_suspect] or nodes
        expected_s = [self.of_node(node).expected_s(now) for node in trusted]
        limit_s = SLOWER_FACTOR * min(expected_s) + SLOWER_BY_S
        self._limit_s = limit_s
        self._limit_until = now + SLOWER_BY_S
        return [node for place, node in enumerate(trusted) if expected_s[place] <= limit_s]

    def earn(self) -> None:
        """Add the credit that one call earns to the budget for extra requests."""
        if self._extra < EXTRA_BURST:
            self._extra += EXTRA_SHARE

    def spend(self, reserve: float = 0.0) -> bool:
        """Take one extra request from the budget and return True, unless less than ``reserve`` would be left."""
        if self._extra < 1.0 + reserve:
            return False
        self._extra -= 1.0
        return True
