"""Checks transactions over lists in about linear time, however many of them overlap, as Jepsen's Elle does.

A list that was read reveals the order of all appends in it. That gives a graph, with an edge from transaction A to
transaction B if A must come first. This is so in three cases:

- A appended an element, and B appended the next one, or read A's element.
- A read the list without an element that B appended.
- A ended before B began.

Any order that follows these edges explains every result. So the history is linearizable exactly if the graph has no
cycle. An append that was never read comes after all reads of its list's longest known state. A transaction of unknown
outcome is left out if none of its appends was read.
"""

from bisect import bisect_left
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from dkv_harness.checker.actions import Action
from dkv_harness.checker.transactions import UNREAD
from dkv_harness.history.operations import HistoryError

STARTS_MAX = 50
"""How many graph nodes are tried as the start of a cycle. The shortest cycle that is found is reported."""
Step = tuple[int, int, list[Any]]
"""One step of a dependency cycle: (a transaction, the next transaction, the labels of the edges between them)."""


class Graph:
    """A directed graph of transactions, in which a short cycle can be found quickly.

    The nodes 0 to ``members`` - 1 are the transactions. Any further nodes are auxiliary. If m nodes all precede n
    others, one auxiliary node between them needs m + n edges instead of m × n. Auxiliary nodes do not count towards the
    length of a cycle.
    """

    def __init__(self, members: int) -> None:
        self._members = members
        self._edges: list[list[tuple[int, Any]]] = [[] for _ in range(members)]

    def add_auxiliary(self) -> int:
        """Add an auxiliary node, and return its number."""
        self._edges.append([])
        return len(self._edges) - 1

    def add(self, start: int, end: int, label: Any = None) -> None:
        self._edges[start].append((end, label))

    def cycle(self) -> list[Step] | None:
        """Return a short cycle as steps from one transaction to the next, or None if the graph has no cycle."""
        component = self._component()
        starts = [node for node in sorted(component) if node < self._members][:STARTS_MAX]
        return min((self._cycle_through(start, component) for start in starts), key=len, default=None)

    def _component(self) -> set[int]:
        """Return the smallest strongly connected component with a cycle, or an empty set (Tarjan's algorithm)."""
        index: dict[int, int] = {}
        low: dict[int, int] = {}
        path: list[int] = []
        placed: set[int] = set()
        smallest: set[int] = set()
        for root in range(len(self._edges)):
            stack = [] if root in index else [(root, 0)]
            while stack:
                node, place = stack.pop()
                if node not in index:
                    index[node] = low[node] = len(index)
                    path.append(node)
                edges = self._edges[node]
                while place < len(edges) and edges[place][0] in index:
                    end = edges[place][0]
                    if end not in placed:
                        low[node] = min(low[node], low[end])
                    place += 1
                if place < len(edges):
                    stack += [(node, place), (edges[place][0], 0)]
                elif low[node] == index[node]:
                    found = set()
                    while node not in found:
                        found.add(path.pop())
                    placed |= found
                    if len(found) > 1 and (not smallest or len(found) < len(smallest)):
                        smallest = found
        return smallest

    def _cycle_through(self, start: int, component: set[int]) -> list[Step]:
        """Return the cycle through ``start`` with the fewest transactions, by a breadth-first search."""
        came: dict[int, tuple[int, Any]] = {}
        waiting = deque([start])
        while start not in came:
            node = waiting.popleft()
            for end, label in self._edges[node]:
                if end in component and end not in came:
                    came[end] = (node, label)
                    (waiting.append if end < self._members else waiting.appendleft)(end)
        steps: list[Step] = []
        end = start
        labels = list[Any]()
        node = start
        while not steps or steps[0][0] != start:
            node, label = came[node]
            labels.insert(0, label)
            if node < self._members:
                steps.insert(0, (node, end, labels))
                end = node
                labels = []
        return steps


NEXT = "next"
SAW = "saw"
MISSED = "missed"
ENDED = "ended"
ITSELF = "itself"
THIN_AIR = "thin air"
DIVERGED = "diverged"
LOST = "lost"


class Link(NamedTuple):
    """An edge of a cycle: transaction ``before`` must precede transaction ``after``. Both are indices of actions.

    ``why`` gives the reason:

    - NEXT: ``before`` appended the element that precedes ``value`` in the list of ``key``.
    - SAW: ``before`` appended the last element that ``after`` read.
    - MISSED: ``before`` read the list without ``value``, which ``after`` appended.
    - ENDED: ``before`` ended before ``after`` began.
    """

    before: int
    after: int
    why: str
    key: Any = None
    value: Any = None


@dataclass(frozen=True, slots=True)
class Contradiction:
    """The proof that transactions are not linearizable: a cycle of ``links``, or a ``flaw`` in a read of ``key``.

    ``members`` are the indices of the actions that take part. The flaws are:

    - ITSELF: a read is inconsistent with the same transaction's earlier reads and appends.
    - THIN_AIR: ``value`` was never appended, or an element was read more often than it was appended.
    - DIVERGED: neither of two reads is a prefix of the other.
    - LOST: ``value`` was read without all the elements that its transaction had appended before it.
    """

    members: tuple[int, ...]
    links: tuple[Link, ...] = ()
    flaw: str = ""
    key: Any = None
    value: Any = None


class _FlawFound(Exception):
    """Raised at the first flaw, to end the search for more."""

    def __init__(self, flaw: str, members: Sequence[int], key: Any, value: Any = None) -> None:
        super().__init__(flaw)
        self.contradiction = Contradiction(tuple(members), flaw=flaw, key=key, value=value)


def contradiction(actions: Sequence[Action]) -> Contradiction | None:
    """Return the proof that the transactions are not linearizable, or None if they are.

    Raises HistoryError if an element was appended twice, because then the lists do not reveal the order.
    """
    lists = _Lists(actions)
    try:
        lists.read()
    except _FlawFound as found:
        return found.contradiction
    graph = Graph(len(actions))
    _add_real_time_edges(graph, actions)
    for key, by in lists.by.items():
        _add_list_edges(graph, lists, key, by)
    cycle = graph.cycle()
    if cycle is None:
        return None
    links = [Link(start, end, labels[0][0], labels[0][1], labels[-1][2]) for start, end, labels in cycle]
    return Contradiction(tuple(link.before for link in links), tuple(links))


class _Lists:
    """What the transactions appended to each list, and what they read from it.

    ``by[key][element]`` is the transaction that appended the element. ``longest[key]`` is the longest list that any
    transaction read. ``reads[key][transaction]`` is the length of the list that this transaction read, not counting its
    own appends.
    """

    def __init__(self, actions: Sequence[Action]) -> None:
        self.actions = actions
        self.by: dict[Any, dict[Any, int]] = {}
        self.longest: dict[Any, tuple[Any, ...]] = {}
        self.reads: dict[Any, dict[int, int]] = {}
        self._longest_reader: dict[Any, int] = {}
        self._seen_of: set[int] = set()
        for index, action in enumerate(actions):
            for _, key, _ in action.gives:
                self.by.setdefault(key, {})
            for f, key, value in action.gives:
                if f == "append" and self.by[key].setdefault(value, index) != index:
                    raise HistoryError(
                        f"{value!r:.60} was appended to {key!r:.60} twice: the order of appends cannot be inferred"
                    )

    def happened(self, index: int) -> bool:
        """Whether a transaction certainly took effect: it was acknowledged, or one of its appends was read."""
        return self.actions[index].known or index in self._seen_of

    def read(self) -> None:
        """Fill in ``longest`` and ``reads``. Raises _FlawFound at the first flaw."""
        seen = [
            (index, key, value) for index, action in enumerate(self.actions) for key, value in self._seen(index, action)
        ]
        for index, key, value in seen:
            longest = self.longest.get(key, ())
            shorter, longer = sorted((value, longest), key=len)
            if longer[: len(shorter)] != shorter:
                raise _FlawFound(DIVERGED, (self._longest_reader[key], index), key)
            if value is longer:
                self.longest[key] = value
                self._longest_reader[key] = index
        for key, elements in self.longest.items():
            self._check(key, elements)
            for reader, length in self.reads[key].items():
                if length and self.by[key][elements[length - 1]] == reader:  # It read an element before appending it.
                    raise _FlawFound(ITSELF, (reader,), key)

    def _seen(self, index: int, action: Action) -> list[tuple[Any, tuple[Any, ...]]]:
        """Return the lists that a transaction read, and check them against its own earlier reads and appends."""
        before: dict[Any, tuple[Any, ...]] = {}
        own: dict[Any, tuple[Any, ...]] = {}
        found = []
        for f, key, value in action.gives:
            mine = own.get(key, ())
            if f == "append":
                own[key] = (*mine, value)
            elif value is not UNREAD:
                elements = () if value is None else value
                if not isinstance(elements, tuple):
                    raise HistoryError(f"expected a list, got {value!r:.60}")
                rest = elements[: len(elements) - len(mine)]
                if rest + mine != elements or before.setdefault(key, rest) != rest:
                    raise _FlawFound(ITSELF, (index,), key)
                found.append((key, elements))
        for key, rest in before.items():
            self.reads.setdefault(key, {})[index] = len(rest)
        return found

    def _check(self, key: Any, elements: Sequence[Any]) -> None:
        """Check that every element was appended and occurs once, and that each transaction's appends are in order."""
        by = self.by[key]
        reader = self._longest_reader[key]
        shown: dict[int, list[Any]] = {}
        for element in elements:
            if element not in by:
                raise _FlawFound(THIN_AIR, (reader,), key, element)
            shown.setdefault(by[element], []).append(element)
        if len(set(elements)) < len(elements):
            raise _FlawFound(THIN_AIR, (reader,), key)
        self._seen_of |= shown.keys()
        for index, found in shown.items():
            own = [value for f, other, value in self.actions[index].gives if f == "append" and other == key]
            if own[: len(found)] != found:
                raise _FlawFound(LOST, (index, reader), key, found[0])


def _add_real_time_edges(graph: Graph, actions: Sequence[Action]) -> None:
    """Add the edges of real time: a transaction precedes all that began after it ended.

    A chain of auxiliary nodes, one for each completion, keeps the number of edges linear.
    """
    ended = sorted((action.operation.returned, index) for index, action in enumerate(actions) if action.known)
    moments = [graph.add_auxiliary() for _ in ended]
    for place, (_, index) in enumerate(ended):
        graph.add(index, moments[place], (ENDED, None, None))
        if place:
            graph.add(moments[place - 1], moments[place], (ENDED, None, None))
    for index, action in enumerate(actions):
        earlier = bisect_left(ended, (action.operation.invoked, 0))
        if earlier:
            graph.add(moments[earlier - 1], index, (ENDED, None, None))


def _add_list_edges(graph: Graph, lists: _Lists, key: Any, by: Mapping[Any, int]) -> None:
    """Add to ``graph`` the dependencies between transactions that follow from their reads and appends of one key."""
    elements = lists.longest.get(key, ())
    reads = lists.reads.get(key, {})
    makers = [by[element] for element in elements]
    for first, second, element in zip(makers, makers[1:], elements[1:], strict=False):
        if first != second:
            graph.add(first, second, (NEXT, key, element))
    for reader, length in reads.items():
        if length and makers[length - 1] != reader:
            graph.add(makers[length - 1], reader, (SAW, key, elements[length - 1]))
        if length < len(elements) and makers[length] != reader:
            graph.add(reader, makers[length], (MISSED, key, elements[length]))
    _add_unread_edges(graph, lists, key, makers)


def _add_unread_edges(graph: Graph, lists: _Lists, key: Any, makers: Sequence[int]) -> None:
    """Add the dependency edges that lead to appends whose elements were never read.

    No read saw such an append. So it must come after the append of the last element in the longest list that was read,
    and after every transaction that read that list.
    """
    seen = frozenset(lists.longest.get(key, ()))
    late = {index: value for value, index in lists.by[key].items() if value not in seen and lists.happened(index)}
    if not late:
        return
    earlier = {index: MISSED for index, length in lists.reads.get(key, {}).items() if length == len(seen)}
    if makers:
        earlier.setdefault(makers[-1], NEXT)
    after = graph.add_auxiliary()
    for index, value in late.items():
        graph.add(after, index, (MISSED, key, value))
    for index, why in earlier.items():
        if index not in late:
            graph.add(index, after, (why, key, None))
    # A transaction that is in both ``earlier`` and ``late`` must precede all other late ones. So two of them already
    # form a cycle, and more need no edges.
    for index in [index for index in earlier if index in late][:2]:
        for other, value in late.items():
            if other != index:
                graph.add(index, other, (earlier[index], key, value))
