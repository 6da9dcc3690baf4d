"""Tracks how far a request has progressed, to decide whether it may have taken effect if it fails. Does no I/O.

Invariant: a failure has the outcome ``not_applied`` only if the request reached no log, or the state machine refused
it. An error's own ``outcome`` describes only the step that failed. So every error passes through ``Progress.judge``
before it is returned, which applies these rules:

- If the request was only received, the outcome is ``not_applied``, whatever failed.
- If it was submitted to a store or to another node, the outcome is that of the error, because the code that submitted
  it knows how far it got.
- If one of its steps took effect, the outcome is ``unknown``, unless the error ``is_final``.
"""

import re
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

from dkv.errors import BY_CODE, DkvError, LeadershipLost, NotLeader, Outcome
from dkv.protocol.error_body import kind_of, kinds_in

_NO_EFFECT: Final = re.compile(r"(?: Nothing was |; nothing was |; it was not applied).*", re.DOTALL)
"""Matches the tail of an error message that says that the failed step had no effect, as in "Nothing was changed."
"""


def without_denial(message: str) -> str:
    """Remove a final statement such as "Nothing was changed." from an error message."""
    return f"{_NO_EFFECT.sub('', message).rstrip('.')}."


class Progress:
    """Tracks how far one request has got, to tell whether it may have taken effect if it fails.

    Set ``is_submitted`` before doing anything that may take effect.
    """

    __slots__ = ("_effect", "is_submitted")

    def __init__(self) -> None:
        self.is_submitted = False
        self._effect = ""

    def took_effect(self, effect: str) -> None:
        """Record that a step of the request has taken effect, or may have.

        ``effect`` is text for the error message, in case a later step fails. It tells the client what has happened and
        what to do.
        """
        self.is_submitted = True
        self._effect = effect

    def outcome_of(self, error: DkvError) -> Outcome:
        if not self.is_submitted:
            return Outcome.NOT_APPLIED
        return Outcome.UNKNOWN if self.doubts(error) else error.outcome

    def doubts(self, error: DkvError) -> bool:
        """Return whether the request may have taken effect in an earlier step, although ``error`` reports a failure."""
        return bool(self._effect) and not all(kind is None or kind.is_final for kind in kinds_in(error))

    def judge(self, error: DkvError) -> DkvError:
        """Convert the error of one failed step into the error of the whole request, considering its earlier steps."""
        if not self.doubts(error):
            return error
        kind = LeadershipLost if error.code == NotLeader.code else BY_CODE[error.code]  # A redirect denies any effect.
        judged = kind(
            self._doubted(error.message, error.outcome),
            outcome=Outcome.UNKNOWN,
            leader=error.leader,
            retry_after_s=error.retry_after_s,
            retryable=error.retryable,
        )
        judged.floor = error.floor
        judged.details = dict(error.details)
        if "replies" in error.details:
            judged.details["replies"] = [self._judge_command(each) for each in error.details["replies"]]
        return judged

    def _judge_command(self, reply: dict[str, Any]) -> dict[str, Any]:
        kind = kind_of(reply)
        if kind is None or kind.is_final:
            return reply
        return {**reply, "error": self._doubted(reply["error"], Outcome(reply["outcome"])), "outcome": Outcome.UNKNOWN}

    def _doubted(self, message: str, outcome: Outcome) -> str:
        return message if outcome is Outcome.UNKNOWN else f"{without_denial(message)} {self._effect}"


@contextmanager
def steps() -> Iterator[Progress]:
    """A context manager for an operation with several steps, such as a membership change. It yields a ``Progress``.

    A ``DkvError`` raised in the block is passed through ``Progress.judge``, so that it reports whether earlier steps
    may have taken effect.
    """
    progress = Progress()
    try:
        yield progress
    except DkvError as error:
        raise progress.judge(error) from error.__cause__
