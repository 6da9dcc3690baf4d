"""Checks registers whose values are all unique, in O(n log n) however many operations overlap (Gibbons, Korach 1997).

A *cluster* is a write, the chain of cas operations that start from its value, and the reads of all these values. In any
linearization, the operations of a cluster are consecutive and follow the chain. So a linearization is just an order of
clusters. Cluster A must precede cluster B (written A → B) exactly if A's first return lies before B's last invocation.
The span between a cluster's first return and its last invocation is its *zone*.

The history is linearizable exactly if two conditions hold: the order within each cluster agrees with real time, and no
two clusters must each precede the other. Longer cycles need no check, because each of them contains a cycle of two
clusters:

- A → B and C → D imply A → D or C → B. This shortens any cycle of four or more clusters.
- Suppose that A → B → C → A contains no cycle of two. Then B → A is false, so A's last invocation is not after B's
  first return. The same holds for the other two pairs. Together these imply that some return lies before itself, which
  is impossible.

An operation of unknown outcome took effect if its value was seen, and is left out otherwise.
"""

from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any

from dkv_harness.checker.actions import Action, Kind, Model

BEGINNING = -1
"""The position in the history at which the initial value counts as written: before every event."""


@dataclass(slots=True)
class _Cluster:
    """A write, the chain of compare-and-set operations that start from its value, and the reads of these values.

    In a linearization, these actions must be consecutive. Each is stored with its rank, which is its position in the
    chain. The class also keeps the earliest return and the latest invocation among the actions.
    """

    first_return: int
    last_invocation: int
    ranked: list[tuple[Action, int]] = field(default_factory=list)

    def add(self, action: Action, rank: int) -> None:
        self.ranked.append((action, rank))
        self.first_return = min(self.first_return, action.operation.returned)
        self.last_invocation = max(self.last_invocation, action.operation.invoked)


def applies(model: Model, actions: Sequence[Action]) -> bool:
    """Whether the fast algorithm ``linearizable`` can be used for this key's history.

    The history must have only reads, writes and cas operations. No value may be written twice, and the initial value
    must never be written.
    """
    if any(action.kind not in (Kind.SEES, Kind.SETS, Kind.SWAPS) for action in actions):
        return False
    given = [action.gives for action in actions if action.kind is not Kind.SEES]
    return len(set(given)) == len(given) and model.initial not in given


def linearizable(model: Model, actions: Sequence[Action]) -> bool:
    """Decide whether the actions are linearizable. ``applies`` must hold."""
    makers = {action.gives: action for action in actions if action.kind is not Kind.SEES}
    happened = _happened(model.initial, makers, actions)
    if happened is None:
        return False
    swaps = [action for action in happened if action.kind is Kind.SWAPS]
    following = {action.need: action for action in swaps}
    if len(following) < len(swaps):
        return False  # Two cas succeeded from a value that occurred only once.
    observers: dict[Any, list[Action]] = {}
    for action in actions:
        if action.kind is Kind.SEES:
            observers.setdefault(action.need, []).append(action)
    beginning = _Cluster(BEGINNING, BEGINNING - 1)
    clusters = [beginning]
    placed = _fill(beginning, model.initial, 0, following, observers)
    for action in happened:
        if action.kind is Kind.SETS:
            cluster = _Cluster(action.operation.returned, action.operation.invoked)
            cluster.add(action, 0)
            placed += _fill(cluster, action.gives, 1, following, observers)
            clusters.append(cluster)
    if placed < len(swaps):
        return False  # Some cas form a cycle, in which each needs another's value first.
    return all(map(_in_order, clusters)) and _can_be_ordered(clusters)


def _happened(initial: Any, makers: dict[Any, Action], actions: Sequence[Action]) -> list[Action] | None:
    """Return the writes and cas operations that certainly took effect.

    Returns None if an action saw a value that no action writes.
    """
    happened = [action for action in actions if action.known]
    certain = set(happened)
    for action in happened:  # The list grows during the loop.
        if action.kind is Kind.SETS or action.need == initial:
            continue
        maker = makers.get(action.need)
        if maker is None:
            return None
        if maker not in certain:
            certain.add(maker)
            happened.append(maker)
    return [action for action in happened if action.kind is not Kind.SEES]


def _fill(
    cluster: _Cluster, value: Any, rank: int, following: dict[Any, Action], observers: dict[Any, list[Action]]
) -> int:
    """Add to ``cluster`` the chain of actions that starts at ``value``, and return how many of them are cas.

    The chain consists of the reads of ``value``, the compare-and-set (cas) that replaced it, the reads of the new
    value, and so on.
    """
    swaps = 0
    while True:
        for observer in observers.get(value, ()):
            cluster.add(observer, rank)
        swap = following.get(value)
        if swap is None:
            return swaps
        cluster.add(swap, rank + 1)
        swaps = swaps + 1
        value = swap.gives
        rank = rank + 2


def _in_order(cluster: _Cluster) -> bool:
    """Whether the order of a write's chain of actions (``cluster``) agrees with real time.

    It does if no action ended before an action that comes earlier in the chain began.
    """
    if len(cluster.ranked) < 2:
        return True
    begun = sorted(cluster.ranked, key=lambda pair: pair[0].operation.invoked)
    ended = sorted(cluster.ranked, key=lambda pair: pair[0].operation.returned)
    highest = -1
    done = 0
    for action, rank in begun:
        while ended[done][0].operation.returned < action.operation.invoked:
            highest = max(highest, ended[done][1])
            done += 1
        if highest > rank:
            return False
    return True


def _can_be_ordered(clusters: Sequence[_Cluster]) -> bool:
    """Whether the ``clusters`` can be put into an order that agrees with real time.

    A cluster is a write together with the reads and cas operations that depend on it. An order exists unless two
    clusters must each precede the other.
    """
    zones = [(cluster.first_return, cluster.last_invocation) for cluster in clusters]
    forward = sorted(zone for zone in zones if zone[0] < zone[1])
    if any(earlier[1] > later[0] for earlier, later in pairwise(forward)):
        return False
    starts = [start for start, _ in forward]
    for first_return, last_invocation in zones:
        if first_return > last_invocation:
            place = bisect_left(starts, last_invocation) - 1
            if place >= 0 and forward[place][1] > first_return:
                return False
    return True
