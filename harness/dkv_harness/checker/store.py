"""The store model: conditional transactions (compare, then, else), scans and deletions, with all keys as one object.

Four rules keep the search for a linearization small:

- Keys that are never read or compared are left out.
- Values are treated as equal if no condition distinguishes them.
- If a value of a transaction of unknown outcome was read, that transaction has taken effect by the end of the read.
- A value that is written only once is not overwritten while an operation still has to read it.

To explain a violation, as many operations as possible are *excused*, and the rest are shown. An excused operation's
answer is ignored. Each of its writes may happen at any moment while it runs, or not at all. If its outcome is unknown,
this applies to the writes of both branches. Excusing an operation only permits more orders. So the remaining operations
contradict each other, whatever the excused ones did.
"""

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any

from dkv_harness.checker.actions import Model
from dkv_harness.checker.delta_debugging import minimize
from dkv_harness.checker.machine import Finding, Machine, Start
from dkv_harness.checker.orders import Move, Orders, Times
from dkv_harness.checker.programs import Condition, Observation, Program, Put, programs_of
from dkv_harness.checker.verdicts import Outcome
from dkv_harness.checker.words import answerer, described, interval, shown
from dkv_harness.history.events import EventType
from dkv_harness.history.operations import HistoryError, Operation
from dkv_harness.history.requests import SINGLE, WIDE

TRIAL_STEPS_MAX = 100_000
EXPLANATION_STEPS_MAX = 1_500_000
"""The total limit on search steps for explaining a violation. It keeps an explanation to a few seconds at most.

The explanation is minimized in *trials*. Each trial checks whether the violation remains if the answers of some
operations are ignored, and is limited to ``TRIAL_STEPS_MAX`` steps. If a trial reaches that limit, these operations
stay in the explanation.
"""
CLAUSES_MAX = 3
KEYS_A_STEP = 50
"""The number of keys in a state that counts as one extra search step, because copying them takes about as long."""
State = tuple[Any, ...]
Programs = Mapping[Operation, Sequence[Program]]


def _is_whole(operations: Iterable[Operation]) -> bool:
    """Whether all operations of the history act on a single store, so that all keys must be checked together.

    A history may instead cover several independent stores. In that case, the ``key`` field of each transaction, scan or
    prefix deletion is the name of its store. Raises HistoryError if only some of these operations name a store.
    """
    found = {operation.key if operation.f in WIDE else None for operation in operations}
    if None in found and len(found) > 1:
        raise HistoryError(
            "some transactions or scans have a `key` field, which makes them operate on a separate key-value store, "
            "but other operations name no store: remove that field, and put keys and prefixes into `value`"
        )
    return None in found


class Store(Machine):
    """Checks that the history of one key-value store is linearizable, with all keys treated as one object."""

    NAMES = (*WIDE, *SINGLE)

    def __init__(self, model: Model, operations: Sequence[Operation]) -> None:
        super().__init__(model, operations)
        possible = [each for each in operations if each.answered or each.type is EventType.INFO]
        self._programs = programs_of(possible, model.initials)
        self._spent = 0

    def search(self) -> Orders:
        return _search(self.model, self._programs, {})

    def explain(self) -> Finding:
        ordered = sorted(self._programs, key=lambda each: each.returned if each.answered else each.invoked)
        end = bisect_left(range(len(ordered)), True, key=lambda size: self._contradict(ordered[:size]))
        size = 2
        while size < end and not self._contradict(ordered[end - size : end]):
            size *= 2
        kept = {each: self._programs[each] for each in minimize(ordered[max(0, end - size) : end], self._contradict)}
        for operation in [each for each in kept if each.answered]:
            kept[operation] = [self._minimal_program(kept, operation)]
        return Finding(self._sentence(kept), [*kept, *self._origins(kept)])

    def _origins(self, kept: Programs) -> Iterator[Operation]:
        """For each value that an operation in ``kept`` read, yield the operation that wrote it, if only one did.

        With these writes, the explanation of a violation shows how old each value was.
        """
        for need in {need for each in kept if each.answered for need in _needs(kept[each][0])}:
            makers = [each for each, programs in self._programs.items() if any(need in its for its in programs)]
            if len(makers) == 1:
                yield makers[0]

    def _contradict(self, operations: Sequence[Operation]) -> bool:
        return self._refuted({each: self._programs[each] for each in operations})

    def _refuted(self, kept: Programs) -> bool:
        if self._spent > EXPLANATION_STEPS_MAX:
            return False
        search = _search(self.model, kept, {each: its for each, its in self._programs.items() if each not in kept})
        outcome = search.advance(TRIAL_STEPS_MAX)
        self._spent += search.steps + len(self._programs)
        return outcome is Outcome.NOT

    def _minimal_program(self, kept: Programs, operation: Operation) -> Program:
        """Return the operation's ``Program`` (its checks and writes), keeping only the checks that cause the
        violation.
        """
        (program,) = kept[operation]

        def only(places: Sequence[int]) -> Program:
            return tuple(step for place, step in enumerate(program) if isinstance(step, Put) or place in places)

        observations = [place for place, step in enumerate(program) if isinstance(step, Observation)]
        return only(minimize(observations, lambda places: self._refuted({**kept, operation: [only(places)]})))

    def _sentence(self, kept: Programs) -> str:
        culprit = [each for each in kept if each.answered and any(_observations(kept[each]))][-1]
        keys = {
            each.key
            for programs in kept.values()
            for observation in _observations(programs)
            for each in observation.conditions
        }
        said = f"{answerer(culprit)} {_described_steps(_observations(kept[culprit]), keys)}"
        others = [each for each in kept if each is not culprit]
        if not keys:
            return said
        if not others:
            return f"{said}, although the writes that may have happened by then lead to no such state"
        if len(others) > CLAUSES_MAX:
            return f"{said}, and no order of the operations shown explains all their answers"
        return f"{said}, although " + ", and ".join(_clause(each, kept[each][0], keys, culprit) for each in others)


def _clause(operation: Operation, program: Program, keys: set[Any], culprit: Operation) -> str:
    if not operation.answered:
        return f"‘{described(operation)}’, whose outcome is unknown, ran once at most"
    when = f"{interval(operation, culprit)}before that began" if operation.returned < culprit.invoked else "meanwhile"
    return f"{answerer(operation)} {_described_steps(program, keys) or 'answered'} {when}"


def _described_steps(steps: Iterable[Observation | Put], keys: set[Any]) -> str:
    phrases = []
    for step in steps:
        if isinstance(step, Observation):
            phrases.append(step.words)
        elif step.key in keys:
            key = shown(step.key)
            phrases.append(f"deleted {key}" if step.value is None else f"set {key} to {shown(step.value)}")
    return " and ".join(dict.fromkeys(phrases))


def _observations(programs: Iterable[Program]) -> Iterator[Observation]:
    return (step for program in programs for step in program if isinstance(step, Observation))


def _needs(program: Program) -> Iterator[Put]:
    """Yield the keys and values that the store must hold before the program runs, for its checks to pass."""
    own = set()
    for step in program:
        if isinstance(step, Put):
            own.add(step.key)
        elif len(step.conditions) == 1 and step.least == step.most:
            key, relation, operand = step.conditions[0]
            if relation == ("=" if step.least else "!=") and key not in own:
                yield Put(key, operand)


class _Layout:
    """The layout of the search's state: a tuple with one element for each key that some condition checks.

    If no condition distinguishes several values of a key, they are all stored as the same representative value.
    """

    def __init__(self, programs: Programs) -> None:
        self.slots: dict[Any, int] = {}
        self._named: set[tuple[Any, Any]] = set()
        self._bounds: dict[Any, list[Condition]] = defaultdict(list)
        self._stand_ins: dict[tuple[Any, ...], Any] = {}
        for condition in (
            each for its in programs.values() for observation in _observations(its) for each in observation.conditions
        ):
            self.slots.setdefault(condition.key, len(self.slots))
            if condition.relation in ("=", "!="):
                self._named.add((condition.key, condition.operand))
            else:
                self._bounds[condition.key].append(condition)

    def value(self, key: Any, value: Any) -> Any:
        if (key, value) in self._named:
            return value
        return self._stand_ins.setdefault((key, *(bound.holds(value) for bound in self._bounds[key])), value)

    def step(self, programs: Sequence[Program]) -> Callable[[State], Iterator[State]]:
        reduced = [
            [
                step if isinstance(step, Observation) else Put(step.key, self.value(*step))
                for step in program
                if isinstance(step, Observation) or step.key in self.slots
            ]
            for program in programs
        ]

        def run(state: State) -> Iterator[State]:
            for program in reduced:
                values = list(state)
                for step in program:
                    if isinstance(step, Put):
                        values[self.slots[step.key]] = step.value
                        continue
                    held = sum(each.holds(values[self.slots[each.key]]) for each in step.conditions)
                    if not step.least <= held <= step.most:
                        break
                else:
                    yield tuple(values)

        return run


def _search(model: Start, kept: Programs, excused: Programs) -> Orders:
    layout = _Layout(kept)
    moves = []
    makers: dict[Put, list[Move]] = defaultdict(list)
    readers: dict[Put, list[Move]] = defaultdict(list)
    writes: dict[Move, list[Any]] = {}
    for operation, programs in {**kept, **excused}.items():
        blind = [
            tuple(step for step in each if isinstance(step, Put) and step.key in layout.slots) for each in programs
        ]
        puts = {put for each in blind for put in each}
        if operation in excused:
            move = Move(operation, layout.step(blind), Times.ANY, operation.returned)
        else:
            move = Move.of(operation, layout.step(programs), is_read_only=not puts)
        if puts or move.times is Times.ONCE:
            moves.append(move)
        writes[move] = [put.key for put in puts]
        for put in puts:
            makers[put].append(move)
        for need in _needs(programs[0]) if move.times is Times.ONCE else ():
            readers[need].append(move)
    once: dict[tuple[Any, Any], list[Move]] = {}
    for need, its in readers.items():
        sources = len(makers[need]) + (need.value == model.initial_of(need.key))
        if sources == 1 and all(maker.times is not Times.ANY for maker in makers[need]):
            once[need] = its
            for maker in makers[need]:
                maker.times = Times.ONCE
                maker.deadline = min(maker.deadline, *(reader.operation.returned for reader in its))

    def awaited(move: Move, before: State, after: State) -> Iterator[Move]:
        for key in writes[move]:
            slot = layout.slots[key]
            if before[slot] != after[slot]:
                yield from once.get((key, before[slot]), ())

    initial = tuple(layout.value(key, model.initial_of(key)) for key in layout.slots)
    return Orders(initial, moves, finite=True, awaited=awaited, weight=1 + len(initial) // KEYS_A_STEP)


STORE = Model("store", None, {}, machine=Store, is_whole=_is_whole)
