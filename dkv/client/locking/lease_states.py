"""The states of a lock or an ephemeral key (a *lease*) in the background renewals, and their changes. Pure.

Invariant: ``ENDED`` is final, and a lease is renewed only in a state that ``is_live``. So a reply for a lease that has
ended or is lost changes nothing, and causes no request. ``docs/internals/client.md`` shows the table.
"""

import math
from dataclasses import dataclass
from enum import Enum
from typing import Final


class State(Enum):
    WAITING = "waits for its next renewal"
    RENEWING = "a renewal is queued or sent, and is sent again whenever it is late"
    FAILING = "waits to retry a renewal that has failed, and is sent again whenever it is late"
    REFUSED = "waits to retry a renewal that a node has refused"
    RENEWING_APART = "is retried apart from the others, so that another refusal does not make their batch fail"
    LOST = "its loss is about to be reported"
    ENDED = "its block has ended, its loss was reported, or it belongs to another process"

    @property
    def is_live(self) -> bool:
        return self is not State.LOST and self is not State.ENDED

    @property
    def is_unconfirmed(self) -> bool:
        return self is State.RENEWING or self is State.FAILING


class Event(Enum):
    DUE = "the time of its renewal has come"
    RENEWED = "a renewal has succeeded"
    FAILED = "a renewal has failed, as in an outage"
    REFUSED = "a node has refused this lease's renewal"
    EXPIRED = "its time to live is over, or another program has taken it"


CHANGES: Final[dict[State, dict[Event, State]]] = {
    State.WAITING: {Event.DUE: State.RENEWING, Event.EXPIRED: State.LOST},
    State.RENEWING: {
        Event.RENEWED: State.WAITING,
        Event.FAILED: State.FAILING,
        Event.REFUSED: State.REFUSED,
        Event.EXPIRED: State.LOST,
    },
    State.FAILING: {Event.DUE: State.RENEWING, Event.EXPIRED: State.LOST},
    State.REFUSED: {Event.DUE: State.RENEWING_APART, Event.EXPIRED: State.LOST},
    State.RENEWING_APART: {
        Event.RENEWED: State.WAITING,
        Event.FAILED: State.WAITING,
        Event.REFUSED: State.REFUSED,
        Event.EXPIRED: State.LOST,
    },
    State.LOST: {},
    State.ENDED: {},
}
"""The state after each event. An event that a state does not list changes nothing. Any state can become ``ENDED``."""


@dataclass(slots=True)
class Record:
    """All that the renewals know of one lease. The times are on their clock."""

    due_at: float
    """When the scheduler looks at the lease next: at its renewal, or during one at the end of its time to live."""
    state: State = State.WAITING
    late_at: float = math.inf
    """When an unconfirmed renewal is sent again. It is infinite while such a copy is in flight."""
    delay_ends_at: float = -math.inf
    """Until when the node may delay the queued renewal. A retry has no delay."""

    def change(self, event: Event) -> bool:
        """Apply the event, and return whether this state takes it."""
        after = CHANGES[self.state].get(event)
        if after is None:
            return False
        self.state = after
        if not after.is_unconfirmed:
            self.late_at = math.inf
        return True
