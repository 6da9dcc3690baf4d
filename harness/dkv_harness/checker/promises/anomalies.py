"""Explains why a history violates a promise (a consistency model), by a short cycle of dependent transactions.

The edges and the anomalies have the names from Adya's thesis. A ww edge means that a write overwrote another, wr that a
read saw a write, and rw that a read missed a write.

The history is first shrunk to a *core*: a few transactions that violate the model by themselves. The history may not
reveal the order of the core's writes, but every possible order has a forbidden cycle. If there is a cycle that does not
depend on that order, it is reported. Otherwise the writes are assumed to have taken effect in chronological order.
"""

from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import combinations, permutations
from typing import Any, NamedTuple

from dkv_harness.checker.delta_debugging import minimize
from dkv_harness.checker.promises.footprints import Footprints, Transaction
from dkv_harness.checker.promises.ladder import BY_KEY, OF_SESSIONS, Promise
from dkv_harness.checker.promises.solver import Solver
from dkv_harness.checker.words import described, shown
from dkv_harness.history.operations import Operation
from dkv_harness.history.records import Validity

WW = "ww"
WR = "wr"
RW = "rw"
PROCESS = "process"
REALTIME = "realtime"
CORE_MAX = 40
"""A set of transactions that violates a consistency model is searched for a cycle only if it has at most this many.

Comparing all pairs of this many transactions takes a second or two.
"""
CORES_MAX = 20
"""The number of different small violating sets of transactions (*cores*) that are tried, to find the shortest cycle.

Finding each set takes about as long as checking the whole history did.
"""
ASSUMED = "the history does not tell the order of all writes, but every other order has a cycle too"


class Dependency(NamedTuple):
    """An edge of a dependency cycle: transaction ``before`` must precede ``after``, for the reason in ``kind``.

    ``words`` is a description of the read that causes the edge. ``assumed`` is true if the edge relies on an order of
    writes that was assumed, because no read revealed it.
    """

    before: Transaction
    after: Transaction
    kind: str
    key: Any = None
    words: str = ""
    assumed: bool = False


@dataclass(frozen=True, slots=True)
class Anomaly:
    """The explanation of why a history violates a consistency model.

    ``name`` is the anomaly's name in the literature, or "" if it has none. ``sentence`` calls the transactions of
    ``cycle`` T1, T2 and so on, where the n-th edge starts at Tn.
    """

    name: str
    sentence: str
    operations: Sequence[Operation]
    cycle: Sequence[Dependency] = ()

    @property
    def legend(self) -> str:
        """The text that says which operation each of the labels T1, T2, … stands for.

        It is appended to ``sentence`` if no drawing of the cycle is shown.
        """
        operations = (each.before.operation for each in self.cycle)
        return "".join(
            f". T{number} is ‘{described(operation)}’ of process {operation.process}"
            for number, operation in enumerate(operations, 1)
        )


def anomaly_of(footprints: Footprints, promise: Promise, steps_max: int) -> Anomaly:
    """Explain why the transactions in ``footprints`` violate the consistency model ``promise``.

    The caller must have found that they do.
    """
    left = steps_max
    ambiguous = False

    def refuted(transactions: Sequence[Transaction]) -> bool:
        nonlocal left
        if left <= 0:
            return False
        solver = Solver(replace(footprints, transactions=transactions), promise, ambiguous=ambiguous)
        validity = solver.solve(steps_max // 5)
        left -= solver.graph.steps
        return validity is Validity.INVALID

    ambiguous = not refuted(footprints.transactions)
    found = list[Anomaly]()
    rest = footprints.transactions
    for _ in range(CORES_MAX):
        core = minimize(rest, refuted)
        found.append(_anomaly(replace(footprints, transactions=core), promise, ambiguous))
        rest = [each for each in rest if each is not core[-1]]
        if len(found[-1].cycle) <= 2 or not refuted(rest):
            break
    return min(found, key=lambda anomaly: len(anomaly.cycle) or CORE_MAX)


def _anomaly(core: Footprints, promise: Promise, ambiguous: bool) -> Anomaly:
    cycle = None if ambiguous or len(core.transactions) > CORE_MAX else _cycle(core, promise)
    operations = [each.operation for each in core.transactions]
    if cycle is None:
        sentence = f"no order of these {len(operations)} operations keeps {promise}, whichever writes their reads saw"
        return Anomaly("", sentence, operations)
    first = cycle.index(min(cycle, key=lambda each: each.before.operation.invoked))
    cycle = cycle[first:] + cycle[:first]
    name = _name(cycle)
    sentence = f"{name}: {'; '.join(clauses(cycle))}; so T1 would have to come before itself"
    return Anomaly(name, sentence + f" ({ASSUMED})" * any(each.assumed for each in cycle), operations, cycle)


def clauses(cycle: Sequence[Dependency]) -> Iterator[str]:
    """Yield a clause for each edge of the cycle."""
    for number, each in enumerate(cycle, 1):
        before = f"T{number}"
        after = f"T{number % len(cycle) + 1}"
        yield {
            WW: f"{after} wrote {'the register' if each.key is None else f'key {shown(each.key)}'} after {before}",
            WR: f"{after} {each.words} and so saw the write of {before}",
            RW: f"{before} {each.words} and so missed the write of {after}",
            PROCESS: f"process {each.before.operation.process} did {before} before {after}",
            REALTIME: f"{before} ended before {after} began",
        }[each.kind]


def _cycle(core: Footprints, promise: Promise) -> list[Dependency] | None:
    seen = list(_seen(core, promise))
    solver = Solver(core, promise, ambiguous=False)
    if not solver.graph.acyclic:
        return _shortest(seen, seen, adjacent=True)
    edges = [*seen, *_inferred(core, solver.order(), seen)]
    if promise.reads_one_state:
        for missed in (each for each in edges if each.kind == RW and not each.assumed):
            for overwrote in edges:
                if overwrote[:4] == (missed.after, missed.before, WW, missed.key):
                    return [overwrote, missed]
    for usable in ([each for each in edges if not each.assumed], edges):
        if not promise.reads_one_state:
            # The weaker promises forbid only cycles in which one read misses a write in its causal past.
            past = [each for each in usable if each.kind in (WR, PROCESS)]
            found = _shortest([each for each in usable if each.kind == RW], past, adjacent=True)
        elif promise is Promise.SNAPSHOT_ISOLATION:  # Snapshot isolation permits cycles with two rw edges in a row.
            found = _shortest([each for each in usable if each.kind != RW], usable, adjacent=False)
        else:
            found = _shortest(usable, usable, adjacent=True)
        if found:
            return found
    return None


def _seen(core: Footprints, promise: Promise) -> Iterator[Dependency]:
    """Yield the dependencies that the history shows without any assumption about the order of writes."""
    yield from (Dependency(first, second, WW, key) for first, second, key in core.versions())
    for reader, reads in core.reads(ambiguous=False).items():
        for read in reads:
            writers = [each for each in core.transactions if each in read.sources or each in read.earlier]
            yield from (Dependency(writer, reader, WR, read.key, read.words) for writer in writers)
    for first, second in combinations(core.transactions, 2):
        earlier = first.operation
        later = second.operation
        if promise is Promise.LINEARIZABLE and earlier.returned < later.invoked:
            yield Dependency(first, second, REALTIME)
        elif promise in OF_SESSIONS and earlier.answered and earlier.process == later.process:
            mine, theirs = ({*each.writes, *(read.key for read in each.reads)} for each in (first, second))
            if promise not in BY_KEY or mine & theirs:
                yield Dependency(first, second, PROCESS)


def _inferred(core: Footprints, order: Sequence[Transaction], seen: Sequence[Dependency]) -> Iterator[Dependency]:
    """Yield the dependencies that follow if the writes took effect in this order."""
    later: dict[Transaction | None, set[Transaction]] = {None: set(order)}
    for each in reversed(order):
        nexts = {edge.after for edge in seen if edge.before is each}
        later[each] = nexts.union(*(later.get(other, ()) for other in nexts))
    for first, second in combinations(order, 2):
        for key in (key for key in first.writes if key in second.writes):
            yield Dependency(first, second, WW, key, assumed=second not in later[first])
    reads = core.reads(ambiguous=False)
    for reader, writer in permutations(order, 2):
        for read in reads[reader]:
            source = read.sources[0]
            if read.key in writer.writes and (source is None or order.index(source) < order.index(writer)):
                yield Dependency(reader, writer, RW, read.key, read.words, assumed=writer not in later[source])


def _shortest(firsts: Sequence[Dependency], rest: Sequence[Dependency], *, adjacent: bool) -> list[Dependency] | None:
    """Return the shortest cycle whose first edge is in ``firsts`` and whose other edges are in ``rest``, or None.

    Two consecutive rw edges (a read that missed a write) are allowed only if ``adjacent`` is true.
    """
    leaving: dict[Transaction, list[Dependency]] = {}
    for edge in rest:
        leaving.setdefault(edge.before, []).append(edge)
    waiting = deque([first] for first in firsts)
    visited = set()
    while waiting:
        path = waiting.popleft()
        if path[-1].after is path[0].before:
            return path
        if (state := (path[0].before, path[-1].after, path[-1].kind == RW)) not in visited:
            visited.add(state)
            edges = leaving.get(path[-1].after, ())
            waiting += ([*path, edge] for edge in edges if adjacent or not edge.kind == path[-1].kind == RW)
    return None


def _name(cycle: Sequence[Dependency]) -> str:
    kinds = [each.kind for each in cycle]
    keys = {each.key for each in cycle}
    if RW not in kinds:
        name = "G1c" if WR in kinds else "G0"
    elif kinds.count(RW) == 1:
        name = "G-single"
    else:
        name = "G2-item" if any(kind == kinds[place - 1] == RW for place, kind in enumerate(kinds)) else "G-nonadjacent"
    name += "-realtime" if REALTIME in kinds else "-process" if PROCESS in kinds else ""
    shapes: dict[tuple[str, ...], str] = {
        (RW, WW): "lost update" if len(keys) == 1 else "",
        (RW, WR): "non-repeatable read" if len(keys) == 1 else "read skew",
        (RW, RW): "write skew",
        (REALTIME, RW): "stale read",
        (RW, RW, WR, WR): "long fork" if name == "G-nonadjacent" else "",
    }
    known_as = shapes.get(tuple(sorted(kinds))) or {"G0": "dirty write", "G1c": "circular information flow"}.get(name)
    return f"{name} ({known_as})" if known_as else name
