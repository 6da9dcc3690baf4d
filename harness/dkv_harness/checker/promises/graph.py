"""An acyclic graph that keeps a topological order while edges are added and removed (Pearce and Kelly)."""

from collections import deque
from collections.abc import Iterable, Sequence
from heapq import heappop, heappush

Edge = tuple[int, int]


class Graph:
    """A directed acyclic graph. ``place`` gives each node's position in the current topological order.

    The initial order sorts the nodes by ``times``, as far as the initial ``edges`` allow. If those edges have a cycle,
    ``acyclic`` is false. Each edge that the backtracking solver adds later has a *reason*. That is a bit mask of the
    solver's choices on which the edge depends.
    """

    def __init__(self, times: Sequence[int], edges: Iterable[Edge]) -> None:
        self._out: list[dict[int, int]] = [{} for _ in times]
        self._in: list[dict[int, int]] = [{} for _ in times]
        for start, end in edges:
            self._out[start][end] = self._in[end][start] = 0
        missing = [len(before) for before in self._in]
        self.steps = len(times) + sum(missing) // 4
        ready = sorted((time, node) for node, time in enumerate(times) if not missing[node])
        self.place = [0] * len(times)
        placed = 0
        while ready:
            node = heappop(ready)[1]
            self.place[node], placed = placed, placed + 1
            for end in self._out[node]:
                missing[end] -= 1
                if not missing[end]:
                    heappush(ready, (times[end], end))
        self.acyclic = placed == len(times)

    def reason(self, edge: Edge) -> int | None:
        """Return the bit mask of the solver's choices that an edge depends on, or None if the graph lacks the edge."""
        return self._out[edge[0]].get(edge[1])

    def order(self) -> list[int]:
        """Return all nodes in the present order, in which every edge points forwards."""
        return sorted(range(len(self.place)), key=self.place.__getitem__)

    def follows(self, edge: Edge) -> bool:
        """Whether the edge would point forwards in the present order."""
        return self.place[edge[0]] < self.place[edge[1]]

    def obstacle(self, edge: Edge) -> int | None:
        """Return None if the edge can be added without closing a cycle.

        Otherwise return the bit mask of the solver's choices on which the other edges of that cycle depend.
        """
        return None if self.follows(edge) else self._reach(edge[1], edge, self._out).get(edge[0])

    def add(self, edge: Edge, reason: int) -> None:
        """Add an edge, and update the topological order if necessary. The edge must be new, and must not
        close a cycle.
        """
        start, end = edge
        if not self.follows(edge):
            before = self._reach(start, edge, self._in)
            behind = self._reach(end, edge, self._out)
            assert start not in behind, "an edge that closes a cycle was added"
            moved = [node for nodes in (before, behind) for node in sorted(nodes, key=self.place.__getitem__)]
            for node, place in zip(moved, sorted(self.place[node] for node in moved), strict=True):
                self.place[node] = place
        self._out[start][end] = self._in[end][start] = reason

    def remove(self, edge: Edge) -> None:
        """Remove an edge. The order stays as it is."""
        del self._out[edge[0]][edge[1]], self._in[edge[1]][edge[0]]

    def _reach(self, first: int, between: Edge, edges: Sequence[dict[int, int]]) -> dict[int, int]:
        """Return the nodes that are reachable from ``first``, each with the bit mask of the solver's choices on its
        path.

        The search stays within the part of the topological order that lies between the two ends of the edge
        ``between``. It prefers paths that depend on few choices.
        """
        low, high = self.place[between[1]], self.place[between[0]]
        found = dict[int, int]()
        waiting = deque([(first, 0)])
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
