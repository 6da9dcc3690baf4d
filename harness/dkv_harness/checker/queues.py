"""The queue model: first in, first out. A dequeue of an empty queue returns nothing."""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any

from dkv.notation import counted
from dkv_harness.checker.actions import Model, value_of
from dkv_harness.checker.machine import Finding, Machine
from dkv_harness.checker.orders import Move, Orders, Times
from dkv_harness.checker.words import answerer, interval, shown
from dkv_harness.history.operations import NEVER, HistoryError, Operation

ELEMENTS_A_STEP = 100
"""The queue length that counts as one extra search step, because copying that many elements takes about as long."""
State = tuple[Any, ...]
"""The queue's elements. All elements that are never dequeued are stored as None, so that equivalent states
are equal.
"""


class Queue(Machine):
    """Judges the history of a queue. Elements may repeat, but unique ones are judged faster and explained better."""

    NAMES = ("enqueue", "dequeue")

    def __init__(self, model: Model, operations: Sequence[Operation]) -> None:
        super().__init__(model, operations)
        self._puts: dict[Any, list[Operation]] = defaultdict(list)
        self._takes: dict[Any, list[Operation]] = defaultdict(list)
        self._first_unknown_take = NEVER
        for operation in self.operations:
            if operation.f == "enqueue":
                self._puts[value_of(operation.value)].append(operation)
            elif operation.known:
                self._takes[value_of(operation.result)].append(operation)
            else:
                self._first_unknown_take = min(self._first_unknown_take, operation.invoked)
        if None in self._puts:
            raise HistoryError("an enqueue needs a value, because a dequeue of null means that the queue was empty")
        self._take_of = {
            self._puts[value][0]: takes[0] for value, takes in self._takes.items() if len(self._puts[value]) == 1
        }

    def _stays_until(self, put: Operation) -> int:
        """Return the earliest position in the history at which this enqueue's element can be dequeued, or NEVER."""
        if put in self._take_of:
            return self._take_of[put].invoked
        takes = self._takes.get(value_of(put.value))
        return min(self._first_unknown_take, takes[0].invoked if takes else NEVER)

    def flaw(self) -> Finding | None:
        for value, takes in self._takes.items():
            puts = self._puts[value]
            if value is not None and len(takes) > len(puts):
                how = f"{counted(len(takes), 'time')}, last by {answerer(takes[-1])}"
                why = f"enqueued {counted(len(puts), 'time')} at most" if puts else "never enqueued"
                return Finding(f"{shown(value)} was dequeued {how}, although it was {why}", [*puts, *takes])
        return self._overtaken()

    def _overtaken(self) -> Finding | None:
        """Find a dequeue that skipped an element which was certainly enqueued earlier and still in the queue."""
        coming = sorted((o for o in self.operations if o.f == "enqueue" and o.known), key=lambda put: -put.returned)
        pairs = [*self._take_of.items(), *((take, take) for take in self._takes.get(None, ()))]
        ahead: Operation | None = None
        for put, take in sorted(pairs, key=lambda pair: pair[0].invoked):
            while coming and coming[-1].returned < put.invoked:
                ahead = max(ahead or coming[-1], coming.pop(), key=self._stays_until)
            if ahead is not None and self._stays_until(ahead) > take.returned:
                did = "found the queue empty" if put is take else f"dequeued {shown(take.result)}"
                why = f"{shown(ahead.value)} had been enqueued {interval(ahead, put)}earlier and nobody had taken it"
                return Finding(f"{answerer(take)} {did}, although {why}", [ahead, put, take])
        return None

    def search(self) -> Orders:
        moves = []
        open_ = list[Move]()
        length = 0
        longest = 0
        ahead: dict[Move, list[Move]] = defaultdict(list)
        for operation in self.operations:
            value = value_of(operation.value)
            if operation.f == "dequeue":
                moves.append(Move.of(operation, partial(_dequeue, operation)))
                length -= operation.result is not None
            elif operation.known or value in self._takes:
                move = Move.of(operation, partial(_enqueue, value if value in self._takes else None))
                if take := self._take_of.get(operation):
                    move.times = Times.ONCE
                    move.deadline = min(move.deadline, take.returned)
                open_ = [other for other in open_ if other.deadline > operation.invoked]
                for first, second in (pair for other in open_ for pair in ((move, other), (other, move))):
                    take = self._take_of.get(first.operation)
                    if take and take.returned < self._stays_until(second.operation):
                        ahead[second].append(first)
                moves.append(move)
                open_.append(move)
                length += 1
                longest = max(longest, length)
        return Orders((), moves, awaited=lambda move, *_: ahead[move], weight=1 + longest // ELEMENTS_A_STEP)

    def describe(self, state: State) -> str:
        if not state:
            return "an empty queue"
        return f"a queue that begins with {'an element that nobody got' if state[0] is None else shown(state[0])}"


def _enqueue(value: Any, state: State) -> Iterator[State]:
    yield (*state, value)


def _dequeue(operation: Operation, state: State) -> Iterator[State]:
    head = () if operation.result is None else (value_of(operation.result),)
    if not operation.known or state[:1] == head:
        yield state[1:]


QUEUE = Model("queue", None, {}, machine=Queue)
