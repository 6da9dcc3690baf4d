"""How far a request has got, from which the outcome of its failure follows. Does no I/O.

Invariant: a failure is ``not_applied`` only if the request reached no log, or the state machine refused it. An error's
own ``outcome`` speaks only of the step that failed, so every error passes through ``Progress.judge`` on its way out.

    the request                                    the outcome
    was only received                              ``not_applied``, whatever failed
    was submitted to a store or to another node    that of the error, since the submitter knows how far it got
    has a step that took effect                    ``unknown``, unless the error ``is_final``
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

from dkv.errors import BY_CODE, DkvError, LeadershipLost, NotLeader, Outcome
from dkv.protocol.error_body import kind_of, kinds_in

_NO_EFFECT: Final = re.compile(r"(?: Nothing was |; nothing was |; it was not applied).*", re.DOTALL)
"""The end of a message, from where it says that its step had no effect."""


def without_denial(message: str) -> str:
    """Return an error's message without its claim that nothing was done."""
    return f"{_NO_EFFECT.sub('', message).rstrip('.')}."


class Progress:
    """The progress of one request. ``is_submitted`` is set before anything is done that may take effect."""

    __slots__ = ("_effect", "is_submitted")

    def __init__(self) -> None:
        self.is_submitted = False
        self._effect = ""

    def took_effect(self, effect: str) -> None:
        """Note that a step has taken effect, or may have. ``effect`` tells the caller so, and what to do."""
        self.is_submitted = True
        self._effect = effect

    def outcome_of(self, error: DkvError) -> Outcome:
        if not self.is_submitted:
            return Outcome.NOT_APPLIED
        return Outcome.UNKNOWN if self.doubts(error) else error.outcome

    def doubts(self, error: DkvError) -> bool:
        """Whether an earlier step may have done what ``error`` says was not done."""
        return bool(self._effect) and not all(kind is None or kind.is_final for kind in kinds_in(error))

    def judge(self, error: DkvError) -> DkvError:
        """Return the error of the whole request, given that of the step that failed."""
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
    """A block of several steps, such as a change of the members. An error that leaves the block is judged."""
    progress = Progress()
    try:
        yield progress
    except DkvError as error:
        raise progress.judge(error) from error.__cause__
