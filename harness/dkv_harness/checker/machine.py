"""``Machine``, the base class of the models that are written as a state machine, such as the bank and the queue.

Their histories are checked by the general search in ``orders``.
"""

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from typing import Any, ClassVar, NamedTuple, Protocol

from dkv_harness.checker.orders import STATES_SHOWN_MAX, Orders
from dkv_harness.checker.words import answerer, described, shown
from dkv_harness.history.events import EventType
from dkv_harness.history.operations import NEVER, HistoryError, Operation

NEIGHBOURS_MAX = 7
"""How many earlier operations are shown beside the one that cannot be explained, so that the table stays short."""


class Finding(NamedTuple):
    """A violation in words, and the operations that show it."""

    sentence: str
    operations: Sequence[Operation]


class Start(Protocol):
    """The part of a ``Model`` that a machine needs: the name and the initial state."""

    @property
    def name(self) -> str: ...

    @property
    def initial(self) -> Any: ...

    @property
    def initials(self) -> Mapping[str, Any]: ...

    def initial_of(self, key: Any) -> Any: ...


class Machine(ABC):
    """Judges the history of one object under a model that is given as a state machine.

    The constructor raises HistoryError for operations that the model does not have.
    """

    NAMES: ClassVar[tuple[str, ...]] = ()
    """The names of the model's operations. If this is empty, every name is accepted."""

    def __init__(self, model: Start, operations: Sequence[Operation]) -> None:
        for operation in operations:
            if self.NAMES and operation.f not in self.NAMES:
                raise HistoryError(
                    f"the {model.name} model has no operation {operation.f!r}, only {', '.join(self.NAMES)}"
                )
        self.model = model
        self.operations = [operation for operation in operations if operation.type is not EventType.FAIL]

    @abstractmethod
    def search(self) -> Orders:
        """Return a new search for a linearization. Its result is the verdict, provided that ``flaw`` has
        found nothing.
        """

    def flaw(self) -> Finding | None:
        """Return a violation that can be found without a search, if there is one."""
        return None

    def describe(self, state: Any) -> str:
        """Describe a state for an explanation."""
        return shown(state)

    def explain(self) -> Finding:
        """Explain why the history is not linearizable.

        Call this only for a history that is known to be invalid. It runs a search without a step limit, which might not
        end for another history.
        """
        if found := self.flaw():
            return found
        search = self.search()
        search.advance(NEVER)
        culprit = search.obstacle
        states = " or ".join(map(self.describe, search.last_states[: STATES_SHOWN_MAX - 1]))
        more = ", among others" if len(search.last_states) == STATES_SHOWN_MAX else ""
        before = [each for each in self.operations if each is not culprit and each.invoked < culprit.returned]
        return Finding(
            f"no order explains ‘{described(culprit)}’ of {answerer(culprit)}: the operations before and beside it "
            f"lead to {states}{more}",
            [*before[-NEIGHBOURS_MAX:], culprit],
        )
