"""Tracks how fast each node answers one client, and limits the client's extra requests. Does no I/O.

Extra requests come out of a small budget. There are two kinds: a second request for a call that is taking unusually
long (``hedging``), and test requests to slow nodes (``probes``).

A node counts as slow only in comparison with the other nodes. So if the whole cluster is slow, no node is singled out.
All of this is only a hint: a wrong measurement costs time or a request, and never causes a wrong answer.
"""

import math
from typing import Final

SLOWER_FACTOR: Final = 3.0
SLOWER_BY_S: Final = 0.005
"""A node is slow if its latency is above ``SLOWER_FACTOR`` times that of the quickest node, plus ``SLOWER_BY_S``.
Healthy nodes differ by less: a follower's linearizable read takes about twice as long as the leader's.
"""

LATE_FACTOR: Final = 3.0
"""An unanswered request counts as late, and may be hedged, after this many times the usual latency."""

READ_LATE_S_MIN: Final = 0.025
"""The minimum time after which an unanswered get counts as late, so that a second request may be sent.

Shorter delays are common on a busy machine. With this value, a get that needs the second request still ends within 50
ms.
"""

CALL_LATE_S_MIN: Final = 0.05
"""The minimum time after which an unanswered call other than a get counts as late, and may be hedged.

It is longer than for gets, because most of these calls wait for an fsync, whose duration varies more.
"""

FIRST_LATE_S: Final = 0.1
"""The age at which a request counts as late while no latency has been measured. It includes time to connect."""

EXTRA_SHARE: Final = 0.008
"""The number of extra requests (hedged requests and test reads) that a client earns with each call.

Including its rare background probes, a client thus sends fewer than 1.01 requests per call.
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
        """Whether the node's latest result was bad: it failed, refused a call, or was beaten by a hedged request.

        The flag is cleared when the node serves a request again.
        """
        self.measured_at: float = -math.inf
        self.open: dict[object, float] = {}
        """When each unanswered get was sent, the oldest first."""

    def expected_s(self, now: float) -> float:
        """Estimate how long a get would take at this node now.

        The estimate is at least the age of the node's oldest unanswered get, so it reflects a stall before any get
        times out.
        """
        for sent_at in self.open.values():
            return max(self.usual_s, now - sent_at)
        return self.usual_s

    def late_s(self) -> float:
        return max(READ_LATE_S_MIN, LATE_FACTOR * self.usual_s) if self.usual_s else FIRST_LATE_S

    def record(self, took_s: float, now: float) -> None:
        self.usual_s = _smoothed(self.usual_s, took_s)
        self.measured_at = now


class CallLatency:
    """The latency that a client has measured for one kind of call to one Raft group, across all nodes."""

    def __init__(self) -> None:
        self.usual_s = 0.0
        self.measured_at: float = -math.inf

    def late_s(self) -> float:
        return max(CALL_LATE_S_MIN, LATE_FACTOR * self.usual_s) if self.usual_s else FIRST_LATE_S

    def record(self, took_s: float, now: float) -> None:
        self.usual_s = _smoothed(self.usual_s, took_s)
        self.measured_at = now


class Latencies:
    """One client's latency measurements, and its budget for extra (hedged) requests. All its calls share them."""

    def __init__(self) -> None:
        self._nodes: dict[str, NodeLatency] = {}
        self._calls: dict[tuple[int, str], CallLatency] = {}
        self._limit_s = 0.0
        self._limit_until: float = -math.inf
        """The time until which the cached ``_limit_s`` is valid. That is the latency above which a node
        counts as slow.
        """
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
        """Return the nodes among ``nodes`` that are fast and have not failed recently.

        If all of them have failed recently, failures are ignored and the fast ones are returned.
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
        """Try to pay for one extra (hedged or test) request from the budget, and return whether that succeeded.

        It fails if fewer than ``reserve`` requests would be left in the budget afterwards.
        """
        if self._extra < 1.0 + reserve:
            return False
        self._extra -= 1.0
        return True
