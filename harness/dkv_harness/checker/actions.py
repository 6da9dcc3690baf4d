"""Actions, the common form into which a model translates the operations on one key.

The algorithms know only the six kinds of action in ``Kind``. Two kinds are *observers*, which leave the state as it is.
The other four change it. An action is *known* if it certainly took effect; otherwise its outcome is unknown, and it may
take effect at any time after its invocation, or never.

Invariant: an operation that constrains nothing is not translated into an action. This applies to an operation that
certainly did not happen, and to a read whose result is unknown.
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
    """What an action does with the state.

    - ``SEES`` requires a given state, and keeps it: a read.
    - ``SEES_NOT`` requires any state but a given one, and keeps it: a cas that reported a mismatch.
    - ``SETS`` replaces any state: a write.
    - ``SWAPS`` replaces a given state: a cas.
    - ``ENDS`` replaces any state but a given one: a delete that found a value.
    - ``STEPS`` computes the next state from the present one: an append or an increment.
    """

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
    """The effect of one operation on the state of its key.

    ``need`` is the state that the action must find (SEES, SWAPS) or must not find (SEES_NOT, ENDS). ``gives`` is the
    state after the action (SETS, SWAPS, ENDS), or what the action adds (STEPS). ``known`` says that the action
    certainly took effect.
    """

    operation: Operation
    kind: Kind
    need: Any
    gives: Any
    known: bool

    def __init__(
        self, operation: Operation, kind: Kind, need: Any = None, gives: Any = None, known: bool = True
    ) -> None:
        self.operation = operation
        self.kind = kind
        self.need = need
        self.gives = gives
        self.known = known


Translate = Callable[[Operation], Action | None]
Step = Callable[[Any, Any], Any]


@dataclass(frozen=True, slots=True)
class Model:
    """The sequential specification of a data type, such as a register or a list.

    Most models translate operations into actions (see ``Kind``). ``translate`` has a function for each operation name,
    and ``step`` computes the state after a STEPS action, such as an append. A model with a ``machine`` uses no actions,
    because that ``Machine`` checks the operations directly.

    ``precedes(a, b)`` returns whether STEPS actions may lead from state a to state b. It is set only if the model's
    state *grows*, which means that no sequence of steps leads back to an earlier state.

    A key's first state is its entry in ``initials``, or else ``initial``. ``is_whole(operations)`` returns whether all
    keys of a history form one object, and must therefore be checked together.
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
        """Return the initial value of a key.

        An entry "x" in ``initials`` also matches the key :x, a keyword in Jepsen's EDN format.
        """
        return self.initials.get(str(key), self.initials.get(str(key).removeprefix(":"), self.initial))

    def at(self, key: str | None) -> Model:
        """Return this model with the initial value of ``key`` as its ``initial``."""
        return replace(self, initial=self.initial_of(key)) if self.initials and key is not None else self

    def actions(self, operations: Iterable[Operation]) -> list[Action]:
        """Translate the operations of one key, and keep their order.

        Raises HistoryError for an operation that the model does not have.
        """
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
    """Convert a value into a model's state. The result is hashable and, unlike in Python, True does not equal 1."""
    if value is None or type(value) is str or type(value) is int:
        return value
    if isinstance(value, bool):
        return ("bool", value)
    return freeze(value)
