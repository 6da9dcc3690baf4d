"""Decides whether a replica's state is fresh enough for a read with ``freshness``, a limit on the state's age.

A state is *current as of* a time if it has every write that was acknowledged before that time. A read that arrives at
time T is answered only from a state that is current as of T - ``freshness``. A replica has two ways to know that its
state is current as of some time:

- *Confirmed*: it asked the leader for a read index at that time, and has applied that index. This is correct whatever
  the network does.
- *Estimated*: ``Freshness.current_at`` assumes that the leader's messages were not delayed. A follower uses this
  estimate only while it has no leader to ask, and only if messages are not known to be delayed.

Messages are known to be delayed if a request for a read index is unanswered after ``Freshness.confirmation_s_max``,
while other messages from the leader still arrive. A leader that has lost its majority does not answer either. That case
is not mistaken for a delay, because such a leader has stopped sending altogether by then.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from dkv.errors import Busy, DkvError, NoLeader, Outcome, Timeout
from dkv.kv.state_machine import KeyValue
from dkv.raft.contracts import Ticket
from dkv.raft.lag import SILENCE_S
from dkv.runtime.clock import NEVER, Clock
from dkv.store.tickets import Read

if TYPE_CHECKING:
    from dkv.raft.replica import Replica

BACKGROUND_S: Final = 60.0
"""The timeout of a background request for a read index, which confirms that the local state is up to date.

The timeout is long because even a late confirmation is useful to reads that allow an old state (a large ``freshness``).
"""

SILENT_FRACTION: Final = 0.8
"""A leader counts as silent if it has sent nothing for this fraction of the time that a read has waited for it.

The fraction is below 1 because the leader's last message may arrive shortly after the read began to wait.
"""

REFRESH_FRACTION: Final = 0.25
"""How early a follower renews the leader's confirmation that its state is up to date.

A read's ``freshness`` is the maximum age of the state that it accepts. If the last confirmation is older than this
fraction of ``freshness``, a new one (a read index) is requested in the background.
"""


class FreshReads:
    """Admits one replica's reads with ``freshness``, using read indexes to confirm that its state is current.

    ``await_index(ticket, deadline)`` asks the leader for a read index.
    """

    def __init__(
        self, replica: Replica[KeyValue], clock: Clock, await_index: Callable[[Ticket, float], object]
    ) -> None:
        self._replica = replica
        self._clock = clock
        self._await_index = await_index
        self._confirmed_at = -NEVER
        self._is_refreshing = False
        self._asking_since = NEVER
        """The time since which requests for a read index have gone without a timely answer, or ``NEVER``."""

    def admit(self, read: Read, freshness_s: float) -> bool:
        """Return True if the local state is fresh enough to answer ``read`` now. Raises ``Timeout``.

        After False, this object completes or fails the read later.
        """
        replica = self._replica
        now = self._clock.now()
        can_confirm = replica.leader is not None and not replica.is_leader
        if self._current_at(may_estimate=not can_confirm) >= now - freshness_s:
            if can_confirm and now - self._confirmed_at > REFRESH_FRACTION * freshness_s:
                self._refresh()
            return True
        if not can_confirm or replica.freshness.state_age_s > freshness_s:
            raise _too_old(freshness_s)
        self._refresh()
        wait_s = min(replica.freshness.confirmation_s_max, (read.deadline - now) / 2)
        self._await_index(_Confirmation(lambda error: self._end_wait(read, now, error)), now + wait_s)
        return False

    def _current_at(self, *, may_estimate: bool) -> float:
        """Return the latest time as of which the state is known to be current."""
        replica = self._replica
        are_messages_late = replica.follower.heard_at - self._asking_since > replica.freshness.confirmation_s_max
        if may_estimate and not are_messages_late:
            return max(self._confirmed_at, replica.freshness.current_at)
        return self._confirmed_at

    def _end_wait(self, read: Read, arrived_at: float, error: DkvError | None) -> None:
        """Answer or refuse a read that has waited for the leader to confirm that the local state is current."""
        assert read.freshness_s is not None, "a read without freshness has waited for a confirmation"
        if error is None:
            self._confirmed_at = max(self._confirmed_at, arrived_at)
        now = self._clock.now()
        is_silent = now - self._replica.follower.heard_at > max(SILENCE_S, SILENT_FRACTION * (now - arrived_at))
        if self._current_at(may_estimate=is_silent or self._replica.leader is None) >= arrived_at - read.freshness_s:
            read.freshness_s = None  # It is satisfied, and is not checked again.
            read.complete(None)
        else:
            read.fail(_too_old(read.freshness_s))

    def _refresh(self) -> None:
        """Ask for a read index in the background to confirm the state's freshness, unless such a request is pending."""
        if self._is_refreshing:
            return
        now = self._clock.now()
        with suppress(Busy):  # The next read asks again.
            self._await_index(_Confirmation(lambda error: self._end_refresh(now, error)), now + BACKGROUND_S)
            self._is_refreshing = True
            self._asking_since = min(self._asking_since, now)

    def _end_refresh(self, asked_at: float, error: DkvError | None) -> None:
        """Handle the outcome of a background request for a read index. Ask again if it failed or was answered late.

        Only a timely answer clears the assumption that the leader's messages are delayed. Without the retry, that
        assumption would outlast the delay, and reads would be refused needlessly during the next outage.
        """
        self._is_refreshing = False
        if error is None:
            self._confirmed_at = max(self._confirmed_at, asked_at)
        if error is None and self._clock.now() - asked_at <= self._replica.freshness.confirmation_s_max:
            self._asking_since = NEVER
        elif error is None or isinstance(error, NoLeader | Timeout):  # Any other error says that the replica is closed.
            self._refresh()


class _Confirmation:
    """The callback of one request for a read index.

    ``on_end`` is called with the request's error, or with None once the index is applied.
    """

    def __init__(self, on_end: Callable[[DkvError | None], None]) -> None:
        self._on_end = on_end

    def complete(self, value: object) -> None:
        self._on_end(None)

    def fail(self, error: DkvError) -> None:
        self._on_end(error)


def _too_old(freshness_s: float) -> Timeout:
    return Timeout(
        f"This node is catching up, or has not heard from a leader lately; its state may be older than the "
        f"{freshness_s} s that the read allows. Try another node, or allow more.",
        outcome=Outcome.NOT_APPLIED,
    )
