"""The base of the models that are given as a state machine and decided by the search in ``orders``."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from typing import Any, ClassVar, NamedTuple, Protocol

from dkv_harness.checker.orders import STATES_SHOWN_MAX, Orders
from dkv_harness.checker.words import answerer, described, shown
from dkv_harness.history.events import EventType
from dkv_harness.history.operations import NEVER, HistoryError, Operation

NEIGHBOURS_MAX = 7
"""With the operation that cannot be explained they fill a table that is read at a glance."""


class Finding(NamedTuple):
    """A violation in words, and the operations that show it."""

    sentence: str
    operations: Sequence[Operation]


class Start(Protocol):
    """What a machine needs of its ``Model``: the name, and the state in which a history begins."""

    @property
    def name(self) -> str: ...

    @property
    def initial(self) -> Any: ...

    @property
    def initials(self) -> Mapping[str, Any]: ...

    def initial_of(self, key: Any) -> Any: ...


class Machine(ABC):
    """The history of one object. Making one raises HistoryError for operations that the model does not have."""

    NAMES: ClassVar[tuple[str, ...]] = ()
    """The operations of the model. If there are none, any is accepted."""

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
        """A new search, which decides the history if it has no ``flaw``."""

    def flaw(self) -> Finding | None:
        """A violation that shows without a search."""
        return None

    def told(self, state: Any) -> str:
        """A state in words."""
        return shown(state)

    def explain(self) -> Finding:
        """Why the history is not linearizable. It must have been refuted, so the search is known to end."""
        if found := self.flaw():
            return found
        search = self.search()
        search.advance(NEVER)
        culprit = search.obstacle
        states = " or ".join(map(self.told, search.last_states[: STATES_SHOWN_MAX - 1]))
        more = ", among others" if len(search.last_states) == STATES_SHOWN_MAX else ""
        before = [each for each in self.operations if each is not culprit and each.invoked < culprit.returned]
        return Finding(
            f"no order explains ‘{described(culprit)}’ of {answerer(culprit)}: the operations before and beside it "
            f"lead to {states}{more}",
            [*before[-NEIGHBOURS_MAX:], culprit],
        )
