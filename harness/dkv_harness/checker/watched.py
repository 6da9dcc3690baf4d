"""The watch model: a register whose watchers receive each change once, in the order in which the changes took effect.

A ``watch`` operation returns the next values that its process received, with null for a deletion. A watcher may lag
behind. The model's state is the register's value, and the number of changes so far. The n-th change of the register
must equal the n-th value that each watcher received.

This model is only for histories that contain ``watch`` operations. A chaos run does not record its watchers in the
history. The module ``watches`` checks those, using the revisions that they receive.
"""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import Any

from dkv.notation import counted
from dkv_harness.checker.actions import Model, value_of
from dkv_harness.checker.machine import Finding, Machine
from dkv_harness.checker.orders import Move, Orders
from dkv_harness.checker.programs import Put, programs_of
from dkv_harness.checker.words import answerer, shown
from dkv_harness.history.events import EventType
from dkv_harness.history.operations import HistoryError, Operation
from dkv_harness.history.requests import SINGLE

State = tuple[Any, int]


class Watched(Machine):
    """Judges the history of one watched register."""

    NAMES = ("watch", *SINGLE)

    def __init__(self, model: Model, operations: Sequence[Operation]) -> None:
        super().__init__(model, operations)
        possible = [each for each in operations if each.answered or each.type is EventType.INFO]
        self._programs = programs_of([each for each in possible if each.f != "watch"], ())
        self._heard: dict[int, tuple[Any, Operation]] = {}
        self._reached: dict[Operation, int] = {}
        self._disagreement: Finding | None = None
        places: dict[int, int] = {}
        for watch in (each for each in possible if each.f == "watch" and each.known):
            start = _options(watch).get("from", places.get(watch.process, 0))
            values = watch.result or ()
            places[watch.process] = self._reached[watch] = start + len(values)
            for place, value in enumerate(map(value_of, values), start):
                other, rival = self._heard.setdefault(place, (value, watch))
                if other != value and self._disagreement is None:
                    mine = f"{answerer(watch)} heard {_change(value)} as change {place + 1}"
                    self._disagreement = Finding(f"{mine}, and {answerer(rival)} {_change(other)}", [rival, watch])

    def flaw(self) -> Finding | None:
        if self._disagreement:
            return self._disagreement
        writers: dict[Any, list[Operation]] = {}
        for operation, programs in self._programs.items():
            for put in (step for program in programs for step in program if isinstance(step, Put)):
                writers.setdefault(put.value, []).append(operation)
        times = Counter[Any]()
        for value, watch in self._heard.values():
            times[value] += 1
            if times[value] > len(its := writers.get(value, [])):
                why = " more often than it happened" if its else ", which never happened"
                return Finding(f"{answerer(watch)} heard of {_change(value)}{why}", [*its, watch])
        return None

    def search(self) -> Orders:
        moves = [
            Move.of(each, partial(self._run, each), is_read_only=each.f in ("read", "get")) for each in self._programs
        ]
        moves += [Move.of(each, partial(self._hear, each), is_read_only=True) for each in self._reached]
        return Orders((self.model.initial, 0), moves)

    def explain(self) -> Finding:
        found = super().explain()
        if self.flaw():
            return found
        culprit = found.operations[-1]
        later = [each for each in self._reached if each.result and each.returned > culprit.returned]
        return Finding(found.sentence, [*found.operations, *later[:1]])

    def describe(self, state: State) -> str:
        value, changes = state
        coming = f" (and watchers heard {_change(self._heard[changes][0])} next)" if changes in self._heard else ""
        return f"{shown(value)} after {counted(changes, 'change')}{coming}"

    def _run(self, operation: Operation, state: State) -> Iterator[State]:
        for program in self._programs[operation]:
            value, changes = state
            for step in program:
                if not isinstance(step, Put):
                    if not step.least <= sum(each.holds(value) for each in step.conditions) <= step.most:
                        break
                elif step.value is not None or value is not None:  # Deleting an absent key is not a change.
                    if changes in self._heard and self._heard[changes][0] != step.value:
                        break
                    value = step.value
                    changes = changes + 1
            else:
                yield value, changes

    def _hear(self, watch: Operation, state: State) -> Iterator[State]:
        behind = state[1] - self._reached[watch]
        if (behind >= 0 or not watch.result) and (behind <= 0 or not _options(watch).get("complete")):
            yield state


def _options(watch: Operation) -> Mapping[str, Any]:
    options = {} if watch.value is None else watch.value
    types = {"from": int, "complete": bool}
    if not isinstance(options, Mapping) or not all(
        type(options[name]) is types.get(name) and options[name] >= 0 for name in options
    ):
        raise HistoryError(
            f'a watch must begin with null or {{"from": 0, "complete": true}}, not with {shown(options)}'
        )
    if not isinstance(watch.result, list | tuple | None):
        raise HistoryError(f"a watch must return the list of values that it received, not {shown(watch.result)}")
    return options


def _change(value: Any) -> str:
    return "a deletion" if value is None else f"a write of {shown(value)}"


WATCH = Model("watch", None, {}, machine=Watched)
