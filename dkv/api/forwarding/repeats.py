"""Decides whether a node serves a request again after a change of leader, and what it may tell the caller. No I/O.

Invariants:

- After an attempt that may have taken effect, a write is sent again only under its stamp (``dkv.api.stamps``).
- After such an attempt a refusal is ``not_applied`` only if the state machine has stored it under the write's id. Then
  the attempt in doubt got the same answer, or will get it.
"""

from __future__ import annotations

from typing import Final

import msgspec

from dkv.errors import BY_CODE, DkvError, MarkExpired, Outcome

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


class Refusal(msgspec.Struct):
    """What matters here of an error reply. A batch has ``replies``, in which a success has no code."""

    code: str = ""
    outcome: Outcome = Outcome.NOT_APPLIED
    replies: list[Refusal] = []
    mark: int = 0

    @property
    def codes(self) -> set[str]:
        return {each.code for each in self.replies or [self]}

    @property
    def is_of_change(self) -> bool:
        """Whether another leader may do better."""
        return any(BY_CODE.get(code, DkvError).is_of_change for code in self.codes)


def refusal_of(error: DkvError, outcome: Outcome) -> Refusal:
    replies = [Refusal(each.get("code", "")) for each in error.details.get("replies", ())]
    return Refusal(error.code, outcome, replies)


class Repeats:
    """The attempts of one request. ``is_in_doubt`` says that an attempt before the latest may have taken effect."""

    def __init__(self) -> None:
        self.is_in_doubt = False

    def may_renew_mark(self, refusal: Refusal) -> bool:
        """Whether this node's mark was merely old, as that of a follower which lags, so that nothing has run yet."""
        return not self.is_in_doubt and refusal.codes == {MarkExpired.code}

    def allow(self, refusal: Refusal, *, age_s: float, left_s: float, is_stamped: bool, awaits_leader: bool) -> bool:
        """Return whether to make another attempt after a refusal that ``is_of_change``, and if so, note its doubt."""
        may_have_run = refusal.outcome is Outcome.UNKNOWN or bool(refusal.replies)
        if (may_have_run and not is_stamped) or left_s < 2 * PAUSE_S:
            return False
        is_in_doubt = self.is_in_doubt or may_have_run
        if age_s >= HANDOVER_S and not (awaits_leader and (is_in_doubt or age_s < ELECTION_S)):
            return False
        self.is_in_doubt = is_in_doubt
        return True
