"""Supports a model that the user has written.

It is a class with an ``initial`` state and a method ``step(state, operation)``. The method returns whether the
operation is possible in that state, and the next state.
"""

import traceback
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any

from dkv_harness.checker.actions import Model
from dkv_harness.checker.machine import Machine
from dkv_harness.checker.orders import Move, Orders
from dkv_harness.checker.words import described
from dkv_harness.history.operations import HistoryError, Operation


def model_of(rules: Any) -> Model:
    """Make a ``Model`` from ``rules``, an instance of the user's class. Raises HistoryError if the class is unsuitable.

    Each key is checked separately, unless ``rules.by_key`` is false.
    """
    name = type(rules).__name__
    if not callable(getattr(rules, "step", None)):
        raise HistoryError(f"{name} has no method step(self, state, operation)")
    initial = getattr(rules, "initial", None)
    by_key = getattr(rules, "by_key", True)
    initial = _hashable(name, initial() if callable(initial) else initial)
    whole = None if by_key else lambda _: True
    return Model(f"{type(rules).__module__}:{name}", initial, {}, machine=partial(_Custom, rules), is_whole=whole)


class _Custom(Machine):
    """Judges a history by the user's ``step`` method."""

    def __init__(self, rules: Any, model: Model, operations: Sequence[Operation]) -> None:
        super().__init__(model, operations)
        self._rules = rules

    def search(self) -> Orders:
        return Orders(self.model.initial, [Move.of(each, partial(self._step, each)) for each in self.operations])

    def describe(self, state: Any) -> str:
        return f"the state {state!r:.80}"

    def _step(self, operation: Operation, state: Any) -> Iterator[Any]:
        name = self.model.name
        try:
            answer = self._rules.step(state, operation)
        except Exception as error:
            place = traceback.extract_tb(error.__traceback__)[-1]
            raise HistoryError(
                f"{name}.step raised {error!r} ({place.filename}, line {place.lineno}) for ‘{described(operation)}’ "
                f"in {self.describe(state)}"
            ) from error
        if not isinstance(answer, tuple) or len(answer) != 2 or not isinstance(answer[0], bool):
            raise HistoryError(f"{name}.step must return (True or False, the next state), not {answer!r:.60}")
        if answer[0]:
            yield _hashable(name, answer[1])


def _hashable(name: str, state: Any) -> Any:
    try:
        hash(state)
    except TypeError:
        raise HistoryError(
            f"the states of {name} must be hashable, unlike {state!r:.60}: use tuples, frozensets or frozen dataclasses"
        ) from None
    return state
