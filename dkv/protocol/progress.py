"""How far a request has got, from which the outcome of its failure follows. Does no I/O.

Invariant: a failure is ``not_applied`` only if the request reached no log, or the state machine refused it. An error's
own ``outcome`` speaks only of the step that failed, so every error passes through ``Progress.judge`` on its way out.

    the request                                    the outcome
    was only received                              ``not_applied``, whatever failed
    was submitted to a store or to another node    that of the error, since the submitter knows how far it got
    has a step that took effect                    ``unknown``, unless the state machine refused the request
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from dkv.errors import DkvError, LeadershipLost, Locked, LockLost, NotLeader, Outcome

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
        self.is_submitted, self._effect = True, effect

    def outcome_of(self, error: DkvError) -> Outcome:
        if not self.is_submitted:
            return Outcome.NOT_APPLIED
        if self._effect and not isinstance(error, Locked | LockLost):
            return Outcome.UNKNOWN
        return error.outcome

    def judge(self, error: DkvError) -> DkvError:
        """Return the error of the whole request, given that of the step that failed."""
        if error.outcome is Outcome.UNKNOWN or self.outcome_of(error) is Outcome.NOT_APPLIED:
            return error
        kind = LeadershipLost if isinstance(error, NotLeader) else type(error)  # A redirect says that nothing was done.
        return kind(
            f"{without_denial(error.message)} {self._effect}",
            outcome=Outcome.UNKNOWN,
            leader=error.leader,
            retry_after_s=error.retry_after_s,
            retryable=error.retryable,
        )


@contextmanager
def steps() -> Iterator[Progress]:
    """A block of several steps, such as a change of the members. An error that leaves the block is judged."""
    progress = Progress()
    try:
        yield progress
    except DkvError as error:
        raise progress.judge(error) from error.__cause__
