"""What operations mean: each model turns a key's operations into actions on its state.

Six kinds of action are all that the search knows. Two only look: ``SEES`` a value, ``SEES_NOT`` one (a told mismatch).
Four change: ``SETS`` whatever was there, ``SWAPS`` one certain value, ``ENDS`` anything but one certain value (a delete
that found something), ``STEPS`` from a state to the next (an append). Invariant: what certainly did not happen, and
what looked without being told what it saw, becomes no action: it constrains nothing.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import IntEnum
from typing import TYPE_CHECKING, Any, Final

from dkv_harness.history.edn import freeze
from dkv_harness.history.events import EventType
from dkv_harness.history.operations import MISMATCH, HistoryError, Operation

if TYPE_CHECKING:
    from dkv_harness.checker.machine import Machine


class Kind(IntEnum):
    """See the module's docstring."""

    SEES = 0
    SEES_NOT = 1
    SETS = 2
    SWAPS = 3
    ENDS = 4
    STEPS = 5


SEES: Final = Kind.SEES
SEES_NOT: Final = Kind.SEES_NOT
SETS: Final = Kind.SETS
SWAPS: Final = Kind.SWAPS
ENDS: Final = Kind.ENDS
STEPS: Final = Kind.STEPS
OBSERVERS: Final = frozenset({SEES, SEES_NOT})
CHANGES: Final = frozenset({SETS, SWAPS, ENDS})


@dataclass(slots=True, eq=False, init=False)
class Action:
    """``need``: the state it must find (SEES, SWAPS) or must not find (SEES_NOT, ENDS). ``gives``: the state after it
    (SETS, SWAPS, ENDS) or what it adds (STEPS). ``known``: it certainly happened."""

    operation: Operation
    kind: Kind
    need: Any
    gives: Any
    known: bool

    def __init__(
        self, operation: Operation, kind: Kind, need: Any = None, gives: Any = None, known: bool = True
    ) -> None:
        self.operation, self.kind, self.need, self.gives, self.known = operation, kind, need, gives, known


Translate = Callable[[Operation], Action | None]
Step = Callable[[Any, Any], Any]


@dataclass(frozen=True, slots=True)
class Model:
    """``initial`` state; ``translate``: operations by their ``f``; ``step`` for STEPS.

    ``precedes(a, b)``: whether steps may lead from state a to state b. A model with ``precedes`` grows: no sequence of
    steps leads back to a state that was left.

    A model with a ``machine`` has no actions: the machine judges the operations. ``initials`` has the first values of
    the keys that do not begin with ``initial``. ``is_whole`` tells whether all keys of a history are one object.
    """

    name: str
    initial: Any
    translate: dict[str, Translate]
    step: Step | None = None
    precedes: Callable[[Any, Any], bool] | None = None
    machine: Callable[[Model, Sequence[Operation]], Machine] | None = None
    is_whole: Callable[[Sequence[Operation]], bool] | None = None
    initials: Mapping[str, Any] = field(default_factory=dict)

    def initial_of(self, key: Any) -> Any:
        """What a key has at the beginning. The name x stands for EDN's keyword :x as well."""
        return self.initials.get(str(key), self.initials.get(str(key).removeprefix(":"), self.initial))

    def at(self, key: str | None) -> Model:
        """The model of one key."""
        return replace(self, initial=self.initial_of(key)) if self.initials and key is not None else self

    def actions(self, operations: Iterable[Operation]) -> list[Action]:
        """Of one key, in the order of invocation. Raises HistoryError for an ``f`` that the model does not have."""
        found = []
        for operation in operations:
            translate = self.translate.get(operation.f)
            if translate is None:
                raise HistoryError(
                    f"the {self.name} model has no operation {operation.f!r}, only {', '.join(sorted(self.translate))}"
                )
            if operation.type is EventType.FAIL and operation.error != MISMATCH:
                continue
            action = translate(operation)
            if action is not None:
                found.append(action)
        return found


def value_of(value: Any) -> Any:
    """As a state: hashable, and true apart from 1."""
    if value is None or type(value) is str or type(value) is int:
        return value
    if isinstance(value, bool):
        return ("bool", value)
    return freeze(value)
