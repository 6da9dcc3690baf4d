"""What became of each command of a batch that is not atomic, over all its attempts. ``Operation`` keeps it. Pure.

Invariant: an answer or a verdict of the state machine is final. A change ends as ``not_applied`` only if each attempt
said so, and else as ``UnknownOutcome``.
"""

from __future__ import annotations

from collections.abc import Sequence

from dkv.client.calls import Command
from dkv.client.protocol import Answer
from dkv.errors import CasMismatch, DkvError, IdReused, Outcome, UnknownOutcome


class SplitOutcomes:
    def __init__(self, commands: Sequence[Command]) -> None:
        self._changes = {place for place, command in enumerate(commands) if command.get("cmd") != "get"}
        self._doubted: set[int] = set()
        self._told: list[Answer | DkvError] = []

    def doubt(self) -> None:
        """An attempt may have been carried out, and nobody knows how far."""
        self._doubted |= self._changes

    def add(self, told: Sequence[Answer | DkvError]) -> None:
        """The reply to one attempt."""
        self._told = [old if _is_final(old) else new for old, new in zip(self._told or told, told, strict=True)]
        self._doubted |= {
            place for place, each in enumerate(told) if isinstance(each, DkvError) and each.outcome is Outcome.UNKNOWN
        }

    @property
    def is_settled(self) -> bool:
        """Another attempt would change nothing."""
        return not any(isinstance(each, DkvError) and each.retryable for each in self._told)

    @property
    def answers(self) -> list[Answer | DkvError]:
        return [self._judged(place, each) for place, each in enumerate(self._told)]

    def _judged(self, place: int, told: Answer | DkvError) -> Answer | DkvError:
        if isinstance(told, Answer) or _is_final(told):
            return told
        if place in self._doubted and place in self._changes:
            return unknown(told)
        told.outcome = Outcome.NOT_APPLIED
        return told


def _is_final(told: Answer | DkvError) -> bool:
    return isinstance(told, Answer | CasMismatch | IdReused)


def unknown(last: DkvError) -> UnknownOutcome:
    """What a change ends with that may have been applied."""
    error = UnknownOutcome(f"{last.message} The change may have taken effect, or may yet: read before you write again.")
    error.node, error.leader, error.__cause__ = last.node, last.leader, last
    return error
