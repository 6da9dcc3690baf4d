"""The checker's results, for each key and for the whole history."""

from dataclasses import dataclass, field
from enum import IntEnum

from dkv_harness.history.operations import Operation
from dkv_harness.history.records import Validity

ADVICE = (
    "more operations overlap on it than can be searched: fewer clients a key, values that are written once, fewer "
    "operations of unknown outcome (longer client time-outs), or more steps"
)


class Outcome(IntEnum):
    """The status of a search for a linearization.

    NOT means that the history is not linearizable. TOO_WIDE means that the search gave up because it needed too much
    memory.
    """

    RUNNING = 0
    LINEARIZABLE = 1
    NOT = 2
    TOO_WIDE = 3


@dataclass(frozen=True, slots=True)
class KeyVerdict:
    """The result for one key.

    - ``unknown``: how many of the ``operations`` have an unknown outcome.
    - ``overlap``: the most operations that were open (invoked but not completed) at once.
    - ``width``: the most alternatives (configurations) that the search held at once.
    - ``steps``: the number of steps that the search took.
    - ``window``, ``advice``: for an undecided key, how far the search got in events and seconds, and what would help.
    """

    key: str | None
    validity: Validity
    operations: int
    unknown: int = 0
    overlap: int = 0
    width: int = 0
    steps: int = 0
    window: tuple[int, float] | None = None
    advice: str = ""


@dataclass(frozen=True, slots=True)
class Explanation:
    """Why a key is not linearizable.

    ``operations`` are the few that prove it, in the order of invocation. ``time_s`` is the time of the completion that
    made the history invalid.
    """

    key: str | None
    sentence: str
    operations: tuple[Operation, ...]
    time_s: float


@dataclass(frozen=True, slots=True)
class Judgement:
    """The result for a whole history. ``keys`` are in the order of their first operations."""

    model: str
    keys: dict[str | None, KeyVerdict] = field(default_factory=dict)

    @property
    def validity(self) -> Validity:
        """Invalid if any key is invalid, else unknown if any key is unknown, else valid."""
        found = {verdict.validity for verdict in self.keys.values()}
        return next((worst for worst in (Validity.INVALID, Validity.UNKNOWN) if worst in found), Validity.VALID)

    @property
    def refuted(self) -> list[KeyVerdict]:
        """The results of the keys that are not linearizable."""
        return [verdict for verdict in self.keys.values() if verdict.validity is Validity.INVALID]


def overlap(operations: list[Operation]) -> int:
    """Return the maximum number of operations that were in progress at the same time.

    An operation of unknown outcome counts as in progress until the end of the history.
    """
    ends = sorted([operation.returned for operation in operations])
    most = ended = 0
    for begun, invoked in enumerate(sorted([operation.invoked for operation in operations]), 1):
        while ended < len(ends) and ends[ended] <= invoked:
            ended += 1
        most = max(most, begun - ended)
    return most
