"""A graph that stays acyclic and keeps a topological order while edges come and go, after Pearce and Kelly."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Sequence
from heapq import heappop, heappush

Edge = tuple[int, int]


class Graph:
    """The first order follows ``times`` as far as the ``edges`` permit. If they have a cycle, ``acyclic`` is false.

    A later edge carries a reason: a bit for each choice that it rests on.
    """

    def __init__(self, times: Sequence[int], edges: Iterable[Edge]) -> None:
        self._out: list[dict[int, int]] = [{} for _ in times]
        self._in: list[dict[int, int]] = [{} for _ in times]
        for start, end in edges:
            self._out[start][end] = self._in[end][start] = 0
        missing = [len(before) for before in self._in]
        self.steps = len(times) + sum(missing) // 4
        ready = sorted((time, node) for node, time in enumerate(times) if not missing[node])
        self.place, placed = [0] * len(times), 0
        while ready:
            node = heappop(ready)[1]
            self.place[node], placed = placed, placed + 1
            for end in self._out[node]:
                missing[end] -= 1
                if not missing[end]:
                    heappush(ready, (times[end], end))
        self.acyclic = placed == len(times)

    def reason(self, edge: Edge) -> int | None:
        """None if there is no such edge."""
        return self._out[edge[0]].get(edge[1])

    def order(self) -> list[int]:
        """All nodes, so that every edge points forwards."""
        return sorted(range(len(self.place)), key=self.place.__getitem__)

    def follows(self, edge: Edge) -> bool:
        """Whether the edge would point forwards in the present order."""
        return self.place[edge[0]] < self.place[edge[1]]

    def obstacle(self, edge: Edge) -> int | None:
        """The reasons of a path with which the edge would close a cycle. None if there is no such path."""
        return None if self.follows(edge) else self._reach(edge[1], edge, self._out).get(edge[0])

    def add(self, edge: Edge, reason: int) -> None:
        """The edge must be new and have no obstacle."""
        start, end = edge
        if not self.follows(edge):
            before, behind = self._reach(start, edge, self._in), self._reach(end, edge, self._out)
            assert start not in behind, "an edge that closes a cycle was added"
            moved = [node for nodes in (before, behind) for node in sorted(nodes, key=self.place.__getitem__)]
            for node, place in zip(moved, sorted(self.place[node] for node in moved), strict=True):
                self.place[node] = place
        self._out[start][end] = self._in[end][start] = reason

    def remove(self, edge: Edge) -> None:
        """The order stays as it is."""
        del self._out[edge[0]][edge[1]], self._in[edge[1]][edge[0]]

    def _reach(self, first: int, between: Edge, edges: Sequence[dict[int, int]]) -> dict[int, int]:
        """The nodes that are reached between the ends of an edge, each by the path that rests on the fewest choices."""
        low, high = self.place[between[1]], self.place[between[0]]
        found, waiting = dict[int, int](), deque([(first, 0)])
        while waiting:
            node, reasons = waiting.popleft()
            if node in found:
                continue
            found[node] = reasons
            self.steps += 1
            for other, reason in edges[node].items():
                if other not in found and low <= self.place[other] <= high:
                    (waiting.append if reason else waiting.appendleft)((other, reasons | reason))
        return found
