"""Decides whether a replica's state is fresh enough for a read with ``freshness``.

The commit indexes that a follower hears give its state's age (``dkv.raft.lag``). That age is too low if the messages
have waited, on a narrow link or while the process stood still. So a follower also asks for a read index: once that is
applied, the state is *confirmed* as of the time of asking. While reads keep coming, this happens in the background.

Without a leader nobody can confirm, but such reads are meant to go on during an election. Then the age decides, and
messages that came right after a silence count as sent at its beginning. But if the leader was heard and yet did not
confirm, its messages come late by an unknown time, and the age counts for nothing until the next confirmation.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from dkv.errors import DkvError, Outcome, Timeout
from dkv.kv.state_machine import KeyValue
from dkv.raft.contracts import Ticket
from dkv.raft.lag import SILENCE_S
from dkv.runtime.clock import NEVER, Clock
from dkv.store.tickets import Read

if TYPE_CHECKING:
    from dkv.raft.replica import Replica

CONFIRMATION_S: Final = 1.0
"""How long a read waits for a confirmation: several round trips between continents."""

SILENT_FRACTION: Final = 0.8
"""A leader has fallen silent if it was not heard for this much of that wait. A last message may still arrive."""

REFRESH_FRACTION: Final = 0.25
"""The next confirmation is asked for once this fraction of a read's ``freshness`` has passed since the last."""


class FreshReads:
    """The confirmations of one replica. ``await_index(ticket, deadline)`` asks for a read index."""

    def __init__(
        self, replica: Replica[KeyValue], clock: Clock, await_index: Callable[[Ticket, float], object]
    ) -> None:
        self._replica = replica
        self._clock = clock
        self._await_index = await_index
        self._asked_at = -NEVER
        self._confirmed_at = -NEVER
        self._are_messages_late = False

    def admit(self, read: Read, freshness_s: float) -> bool:
        """Return whether to answer now. Otherwise the read is completed or failed later. Raises ``Timeout``."""
        now = self._clock.now()
        if now - self._confirmed_at <= freshness_s:
            if now - self._asked_at > REFRESH_FRACTION * freshness_s:
                self._ask(None, now + CONFIRMATION_S)
            return True
        if self._replica.state_age_s > freshness_s:
            raise _too_old(freshness_s)
        if self._replica.is_leader:
            return True
        if self._replica.leader is None:
            if self._may_have_waited(now, freshness_s):
                raise _too_old(freshness_s)
            return True
        wait_s = min(CONFIRMATION_S, (read.deadline - now) / 2)
        if wait_s < CONFIRMATION_S:  # An answer that is too late for this read still serves the next.
            self._ask(None, now + CONFIRMATION_S)
        self._ask(read, now + wait_s)
        return False

    def _ask(self, read: Read | None, deadline: float) -> None:
        self._asked_at = self._clock.now()
        self._await_index(_Confirmation(self, self._asked_at, read), deadline)

    def confirmed(self, asked_at: float, read: Read | None) -> None:
        self._confirmed_at = max(self._confirmed_at, asked_at)
        self._are_messages_late = False
        if read is not None:
            _answer(read)

    def unconfirmed(self, asked_at: float, read: Read | None) -> None:
        """Answer if the leader has fallen silent meanwhile. If it is still heard, its messages come late."""
        waited_s = self._clock.now() - asked_at
        is_silent = self._replica.status().leader_contact_s > max(SILENCE_S, SILENT_FRACTION * waited_s)
        if not is_silent and waited_s > SILENCE_S:  # A change of the leader ends the wait sooner, and proves nothing.
            self._are_messages_late = True
        if read is None:
            return
        assert read.freshness_s is not None, "a read without freshness has waited for a confirmation"
        if is_silent and not self._may_have_waited(asked_at, read.freshness_s):
            _answer(read)
        else:
            read.fail(_too_old(read.freshness_s))

    def _may_have_waited(self, now: float, freshness_s: float) -> bool:
        """Whether the leader's last messages may have been sent longer ago than a read allows."""
        return self._are_messages_late or now - self._replica.backlog_since > freshness_s


class _Confirmation:
    """The ticket of one read index. ``read`` waits for it, unless it was asked for in the background."""

    def __init__(self, reads: FreshReads, asked_at: float, read: Read | None) -> None:
        self._reads = reads
        self._asked_at = asked_at
        self._read = read

    def complete(self, value: object) -> None:
        self._reads.confirmed(self._asked_at, self._read)

    def fail(self, error: DkvError) -> None:
        self._reads.unconfirmed(self._asked_at, self._read)


def _answer(read: Read) -> None:
    read.freshness_s = None  # It is satisfied, and is not checked again.
    read.complete(None)


def _too_old(freshness_s: float) -> Timeout:
    return Timeout(
        f"This node is catching up, or has not heard from a leader lately; its state may be older than the "
        f"{freshness_s} s that the read allows. Ask another node, or allow more.",
        outcome=Outcome.NOT_APPLIED,
    )
