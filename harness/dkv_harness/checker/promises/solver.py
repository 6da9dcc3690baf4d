"""Searches for an order of commits that satisfies a consistency model (a *promise*).

Every model has two requirements. A transaction must come after those whose writes it read. And between a read and the
write that it saw (its *source*), there must be no other write that the reader was obliged to see. The models differ in
which writes a reader is obliged to see. Under snapshot isolation, a transaction has two places in the order, its
snapshot and its commit, and two writers of one key must not overlap.

The solver starts with the chronological order, and looks for defects in it. Each defect (a *demand*) can be repaired by
adding one of a few edges to the graph of dependencies. The solver chooses one of these edges. If each of them would
close a cycle, it undoes the latest choice that contributed to those cycles. To find that choice, every edge has a
*reason*: a bit mask of the choices that it depends on.

The result is valid if an order was found and verified, and invalid if all choices were exhausted.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import takewhile
from typing import Any, NamedTuple

from dkv_harness.checker.promises.footprints import Footprints, Read, Transaction
from dkv_harness.checker.promises.graph import Edge, Graph
from dkv_harness.checker.promises.ladder import BY_KEY, OF_SESSIONS, Promise
from dkv_harness.history.records import Validity

CAUSAL_TRANSACTIONS_MAX = 50_000
"""The maximum number of transactions that are checked for causal consistency.

The check stores the set of predecessors of each transaction, which takes some 300 MB for this many.
"""
CHOICES_MAX = 50_000
"""The maximum number of choices in one search.

Each added edge has a bit mask with a bit for each choice, so memory grows with the square of this number.
"""
RIVALS_MAX = 8
"""The maximum number of misplaced writes that the solver moves for one read in one round.

A write is misplaced if the current order puts it between a read and the write that the read saw. If there are more,
moving this many often moves the others along with them.
"""


class _Way(NamedTuple):
    """One possible repair of a defect (``_Demand``) in the current order of commits.

    It has the dependency edge to add. If the repair decides which write a read saw, it also has that write's
    transaction.
    """

    edge: Edge | None
    source: Transaction | None = None


@dataclass(slots=True)
class _Demand:
    """A defect in the current order of commits, which must be repaired in one of the given ``ways``.

    ``reason`` is the bit mask of the solver's earlier choices that cause the defect. If ``read`` is set, the ways are
    the different writes that this read may have seen. After a way is chosen, ``bit`` is this choice's bit in such
    masks, and ``added`` is the edge to remove if the choice is undone.
    """

    ways: list[_Way]
    reason: int
    read: Read | None = None
    added: Edge | None = None
    bit: int = 0


class Solver:
    """Searches for an order of commits that satisfies one consistency model.

    If ``ambiguous`` is false, reads that may have seen any of several writes are left out.
    """

    def __init__(self, footprints: Footprints, promise: Promise, *, ambiguous: bool = True) -> None:
        self._promise = promise
        self._transactions = footprints.transactions
        self._reads = footprints.reads(ambiguous=ambiguous)
        self._nodes = 2 if promise is Promise.SNAPSHOT_ISOLATION else 1
        self._start = {each: number * self._nodes for number, each in enumerate(self._transactions)}
        self._commit = {each: start + self._nodes - 1 for each, start in self._start.items()}
        self._sources: dict[Read, tuple[Transaction | None, int]] = {}
        self._choices: list[_Demand] = []
        self._undone = self._made = 0
        self._previous: dict[Transaction, Transaction] = {}
        pairs = [(first, second) for first, second, _ in footprints.versions()]
        pairs += _real_time(self._transactions) if promise is Promise.LINEARIZABLE else self._sessions()
        for each, reads in self._reads.items():
            for read in reads:
                if each.certain and len(read.sources) == 1:
                    self._sources[read] = read.sources[0], 0
                    pairs += [(source, each) for source in read.sources if source]
        edges = [(self._commit[first], self._start[second]) for first, second in pairs]
        edges += [(self._start[each], self._commit[each]) for each in self._transactions if self._nodes == 2]
        times = [time for each in self._transactions for time in (each.operation.invoked, _end(each))[-self._nodes :]]
        self.graph = Graph(times, edges)

    def _sessions(self) -> Iterator[tuple[Transaction, Transaction]]:
        """Yield the pairs of transactions that must stay in order because the same client issued them.

        A transaction of unknown outcome is never the first of a pair, because it may take effect at any later time.
        """
        last: dict[tuple[int, Any], Transaction] = {}
        for each in self._transactions if self._promise in OF_SESSIONS else ():
            keys = dict.fromkeys([*each.writes, *(read.key for read in each.reads)] if self._promise in BY_KEY else [0])
            for session in ((each.operation.process, key) for key in keys):
                if session in last:
                    self._previous[each] = last[session]
                    yield last[session], each
                if each.operation.answered:
                    last[session] = each

    def order(self) -> list[Transaction]:
        """Return the transactions in the order of commits that was tried last."""
        return sorted(self._transactions, key=lambda each: self.graph.place[self._commit[each]])

    def solve(self, steps_max: int) -> Validity:
        """Search for an order. The result is unknown if ``steps_max`` steps do not decide it."""
        if not self.graph.acyclic:
            return Validity.INVALID
        if self._promise is Promise.CAUSAL and len(self._transactions) > CAUSAL_TRANSACTIONS_MAX:
            return Validity.UNKNOWN
        while self.graph.steps < steps_max and self._made < CHOICES_MAX:
            demands = list(self._demands(steps_max))
            if not demands and self.graph.steps < steps_max:
                return Validity.VALID
            for demand in sorted(demands, key=lambda demand: len(demand.ways)):
                if self.graph.steps >= steps_max or demand.reason & self._undone:
                    continue
                met = demand.read is None and any(way.edge and self.graph.follows(way.edge) for way in demand.ways)
                if not met and not self._meet(demand):
                    return Validity.INVALID
        return Validity.UNKNOWN

    # ---- choosing

    def _meet(self, demand: _Demand) -> bool:
        """Repair a defect of the current order, undoing earlier choices if necessary. Return False if that is
        impossible.
        """
        while not self._choose(demand):
            if not demand.reason:
                return False
            reason = demand.reason
            latest = 1 << demand.reason.bit_length() - 1
            demand = self._take_back(latest)
            demand.reason |= reason ^ latest
        return True

    def _take_back(self, bit: int) -> _Demand:
        """Undo the solver's choice ``bit`` and all choices that depend on it. Return the defect that it had repaired.

        Other choices are kept even if they were made later, because in a long history they concern unrelated
        transactions.
        """
        first = next(place for place in reversed(range(len(self._choices))) if self._choices[place].bit == bit)
        later = self._choices[first:]
        gone = bit
        del self._choices[first:]
        self.graph.steps += len(later) // 8
        for demand in later:
            if demand is not later[0] and not demand.reason & gone:
                self._choices.append(demand)
                continue
            gone |= demand.bit
            if demand.added:
                self.graph.remove(demand.added)
            if demand.read:
                del self._sources[demand.read]
        self._undone |= gone
        return later[0]

    def _choose(self, demand: _Demand) -> bool:
        place = 0
        # Discard impossible ways until two possible ones are found. If only one is left, it is forced and needs no bit.
        while place < min(2, len(demand.ways)):
            edge = demand.ways[place].edge
            obstacle = self.graph.obstacle(edge) if edge else None
            if obstacle is None:
                place += 1
            else:
                demand.reason |= obstacle
                del demand.ways[place]
        if not demand.ways:
            return False
        edge, source = demand.ways.pop(0)
        present = self.graph.reason(edge) if edge else 0
        demand.added = edge if present is None else None
        demand.reason |= present or 0
        demand.bit = bool(demand.ways) << self._made
        self._made += bool(demand.ways)
        reason = demand.bit or demand.reason
        if demand.added:
            self.graph.add(demand.added, reason)
        if demand.read:
            self._sources[demand.read] = source, reason
        if reason:
            self._choices.append(demand)
        return True

    # ---- what is wrong with the present order

    def _demands(self, steps_max: int) -> Iterator[_Demand]:
        committed = {each: 0 for each in self._transactions if each.certain}
        for source, reason in self._sources.values():
            if source is not None:
                committed.setdefault(source, reason)
        writers: dict[Any, list[Transaction]] = defaultdict(list)
        visibility = _Visibility(self._promise, self._start)
        for node in self.graph.order():
            each = self._transactions[node // self._nodes]
            self.graph.steps += 1 + len(self._reads[each])
            if each not in committed or self.graph.steps >= steps_max:
                continue
            if node == self._start[each]:
                chosen = [(read, *self._sources[read]) for read in self._reads[each] if read in self._sources]
                visibility.learn(each, self._previous.get(each), chosen)
                for read in self._reads[each]:
                    yield from self._of_read(each, read, writers[read.key], committed, visibility)
            for key in each.writes if node == self._commit[each] else ():
                for rival in writers[key][-1:]:
                    if not self.graph.follows(behind := (self._commit[rival], self._start[each])):
                        ahead = (self._commit[each], self._start[rival])
                        yield _Demand([_Way(behind), _Way(ahead)], committed[each] | committed[rival])
                writers[key].append(each)

    def _of_read(
        self,
        reader: Transaction,
        read: Read,
        writers: Sequence[Transaction],
        committed: dict[Transaction, int],
        visibility: _Visibility,
    ) -> Iterator[_Demand]:
        if read not in self._sources:
            if not self._promise.reads_one_state or (writers[-1] if writers else None) not in read.sources:
                yield _Demand(self._possible_sources(reader, read), committed[reader], read)
            return
        if self._promise is Promise.READ_COMMITTED:
            return
        source, reason = self._sources[read]
        between = list(takewhile(lambda writer: writer is not source, reversed(writers)))
        self.graph.steps += len(between)
        rivals = [(each, why) for each in between if (why := visibility.reason(reader, each, read.key)) is not None]
        for rival, why in rivals[::-1][:RIVALS_MAX]:
            ways = [_Way((self._commit[rival], self._commit[source]))] if source else []
            if self._promise.reads_one_state:
                older = source and rival.operation.invoked < source.operation.returned
                first = not older or _end(rival) > reader.operation.invoked
                ways.insert(0 if first else 1, _Way((self._start[reader], self._commit[rival])))
            yield _Demand(ways, reason | why | committed[reader] | committed[rival])

    def _possible_sources(self, reader: Transaction, read: Read) -> list[_Way]:
        """Return an option (``_Way``) for each write that the read may have seen, the likeliest first.

        The likeliest is the most recent write that began before the read ended.
        """

        def distance(source: Transaction | None) -> tuple[bool, int]:
            if source is None:
                return False, _end(reader)
            return source.operation.invoked > _end(reader), abs(reader.operation.invoked - _end(source))

        self.graph.steps += len(read.sources)
        return [
            _Way((self._commit[source], self._start[reader]) if source else None, source)
            for source in sorted(read.sources, key=distance)
        ]


class _Visibility:
    """Tracks which earlier writes each transaction is obliged to see under the consistency model.

    Call ``learn`` for each transaction, in the order of commits.
    """

    def __init__(self, promise: Promise, numbers: dict[Transaction, int]) -> None:
        self._promise = promise
        self._numbers = numbers
        self._pasts: dict[Transaction, tuple[int, int]] = {}
        self._first_seen: dict[tuple[int, Any, Transaction | None], tuple[int, int]] = {}

    def learn(
        self, each: Transaction, previous: Transaction | None, reads: Sequence[tuple[Read, Transaction | None, int]]
    ) -> None:
        operation = each.operation
        if self._promise is Promise.MONOTONIC_READS and operation.answered:
            for read, source, reason in reads:
                self._first_seen.setdefault((operation.process, read.key, source), (operation.invoked, reason))
        elif self._promise is Promise.CAUSAL:
            past, reasons = self._pasts[previous] if previous else (0, 0)
            for read, source, reason in reads:
                for cause in (source, *reversed(read.earlier)):
                    if cause is not None and cause in self._pasts and not past >> self._numbers[cause] & 1:
                        past = past | self._pasts[cause][0]
                        reasons = reasons | reason | self._pasts[cause][1]
            self._pasts[each] = past | 1 << self._numbers[each], reasons

    def reason(self, reader: Transaction, writer: Transaction, key: Any) -> int | None:
        """Return None if the consistency model does not oblige ``reader`` to see the write of ``key`` by ``writer``.

        Otherwise return the bit mask of the solver's choices on which this obligation depends, which may be 0.
        """
        reading = reader.operation
        writing = writer.operation
        if self._promise is Promise.READ_YOUR_WRITES:
            own = writing.process == reading.process and writing.answered and writing.invoked < reading.invoked
            return 0 if own else None
        if self._promise is Promise.MONOTONIC_READS:
            since, reason = self._first_seen.get((reading.process, key, writer), (reading.invoked, 0))
            return reason if since < reading.invoked else None
        if self._promise is Promise.CAUSAL:
            past, reason = self._pasts[reader]
            return reason if past >> self._numbers[writer] & 1 else None
        return 0


def _end(each: Transaction) -> int:
    return each.operation.returned if each.operation.answered else each.operation.invoked


def _real_time(transactions: Sequence[Transaction]) -> Iterator[tuple[Transaction, Transaction]]:
    """Yield the pairs of transactions in which the first ended before the second began.

    Pairs that follow from others by transitivity are left out.
    """
    coming = sorted(transactions, key=lambda each: -each.operation.returned)
    latest = list[Transaction]()
    for each in transactions:
        while coming[-1].operation.returned < each.operation.invoked:
            ended = coming.pop()
            latest = [*(other for other in latest if other.operation.returned > ended.operation.invoked), ended]
        yield from ((other, each) for other in latest)
