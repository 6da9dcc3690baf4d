"""Decides whether a node serves a request again after a change of leader. Does no I/O.

Invariant: after an attempt that may have taken effect, a write is sent again only under its stamp (``dkv.api.stamps``).
"""

from __future__ import annotations

from typing import Final

from dkv.errors import DkvError, MarkExpired, Outcome
from dkv.protocol.error_body import kinds_in

HANDOVER_S: Final = 0.25
"""Until this age any write is served again. A handover takes a few commits. The store waits longer than this for a
leader, so a node without a majority does not wait twice.
"""

ELECTION_S: Final = 3.0
"""Until this age a read or a forwarded write is served again while the node expects a leader: two elections with the
longest timeout. A write in doubt is sent until its deadline, since only an answer ends the doubt.
"""

PAUSE_S: Final = 0.02
"""The pause between two attempts, about one handover."""


class Repeats:
    """The attempts of one request. ``is_in_doubt`` says that an attempt before the latest may have taken effect."""

    def __init__(self) -> None:
        self.is_in_doubt = False

    def may_renew_mark(self, error: DkvError, *, is_waiter: bool) -> bool:
        """Whether a write that was refused for its stamp's mark may be sent again with a new mark.

        Without a doubt nothing has run yet: the mark was merely old, as that of a follower which lags. A waiter for a
        lock may ask anew in any case, since that keeps its place or its grant. Delayed copies still have the old mark.
        """
        return (is_waiter or not self.is_in_doubt) and set(kinds_in(error)) == {MarkExpired}

    def allow(
        self, error: DkvError, outcome: Outcome, *, age_s: float, left_s: float, is_stamped: bool, awaits_leader: bool
    ) -> bool:
        """Return whether to make another attempt after an error that ``is_of_change``, and if so, note its doubt."""
        may_have_run = outcome is Outcome.UNKNOWN or "replies" in error.details
        if (may_have_run and not is_stamped) or left_s < 2 * PAUSE_S:
            return False
        is_in_doubt = self.is_in_doubt or may_have_run
        if age_s >= HANDOVER_S and not (awaits_leader and (is_in_doubt or age_s < ELECTION_S)):
            return False
        self.is_in_doubt = is_in_doubt
        return True


def is_of_change(error: DkvError) -> bool:
    """Whether another leader may do better, for some command of the request."""
    return any(kind is not None and kind.is_of_change for kind in kinds_in(error))
