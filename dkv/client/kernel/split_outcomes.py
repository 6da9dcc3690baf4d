"""Tracks the outcome of each command of a non-atomic batch, over all attempts to send the batch. Does no I/O.

Invariant: a result from the cluster's state machine (an answer, ``CasMismatch`` or the like) is final. A write
without such a result ends as ``not_applied`` only if every attempt said so, and otherwise as ``UnknownOutcome``.
"""

from collections.abc import Sequence

from dkv.client.requests.calls import Command
from dkv.client.requests.protocol import Answer
from dkv.errors import DkvError, MarkExpired, Outcome, Timeout, UnknownOutcome

_NOT_SENT_AGAIN = "The command's mark was too old, and no attempt with a new one was answered in time."


class SplitOutcomes:
    """Merges the replies to all attempts of a non-atomic batch. A *place* is a command's position in the batch."""

    def __init__(self, commands: Sequence[Command]) -> None:
        self._changes = {place for place, command in enumerate(commands) if command.get("cmd") != "get"}
        self._unknown: set[int] = set()
        self._answers: dict[int, Answer | DkvError] = {}
        self._sent: Sequence[int] = range(len(commands))
        """The indexes of the batch's commands that are included in the next attempt. At first these are all
        commands.
        """
        self.is_narrowed = False

    def note_unknown(self) -> None:
        """Record that an attempt may have been carried out, wholly or in part."""
        self._unknown |= self._changes

    def add(self, answers: Sequence[Answer | DkvError]) -> None:
        """Record the reply to one attempt."""
        for place, each in zip(self._sent, answers, strict=True):
            before = self._answers.get(place)
            if before is None or not (_is_final(before) or isinstance(before, MarkExpired)):
                self._answers[place] = each
            if isinstance(each, DkvError) and each.outcome is Outcome.UNKNOWN and not isinstance(each, MarkExpired):
                self._unknown.add(place)

    @property
    def open_places(self) -> list[int]:
        """The positions in the batch of the commands that have no final result yet."""
        return [place for place, each in self._answers.items() if not _is_final(each)]

    @property
    def is_in_doubt(self) -> bool:
        """Whether a write without a final result may have been applied by some attempt."""
        return not (self._unknown & self._changes).isdisjoint(self.open_places)

    def narrow(self) -> list[int]:
        """Drop the finished commands from further attempts, and return the indexes of the remaining commands.

        Called when the batch gets a new *mark*, the timestamp that accompanies its idempotency ids
        (``dkv.protocol.marks``). Resending a finished command would then be unsafe. Its id was stored with the old
        mark, so the cluster could forget the id and still accept the new mark. It would then apply the command twice.
        """
        self._sent = places = self.open_places
        self.is_narrowed = True
        for place in places:
            if isinstance(self._answers[place], MarkExpired):
                self._answers[place] = Timeout(_NOT_SENT_AGAIN, outcome=Outcome.NOT_APPLIED)
        return places

    @property
    def is_settled(self) -> bool:
        """Whether retrying the batch is pointless, because no command has a retryable error."""
        return not any(isinstance(each, DkvError) and each.retryable for each in self._answers.values())

    @property
    def answers(self) -> list[Answer | DkvError]:
        return [self._judged(place, each) for place, each in self._answers.items()]

    def _judged(self, place: int, answer: Answer | DkvError) -> Answer | DkvError:
        if isinstance(answer, Answer) or answer.is_final:
            return answer
        if isinstance(answer, MarkExpired) or (place in self._unknown and place in self._changes):
            return unknown(answer)
        answer.outcome = Outcome.NOT_APPLIED
        return answer


def _is_final(answer: Answer | DkvError) -> bool:
    return isinstance(answer, Answer) or answer.is_final


def unknown(last: DkvError) -> UnknownOutcome:
    """Return the error for a change that may have been applied."""
    error = UnknownOutcome(f"{last.message} The change may have taken effect, or may yet: read before you write again.")
    error.node = last.node
    error.leader = last.leader
    error.__cause__ = last
    return error
