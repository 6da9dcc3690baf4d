"""The one table of refusals: how far each reaches, and what the refused call does next. Pure.

A client avoids a node that has refused, but only for the calls that would be refused too. Where one code has several
causes, the table has the narrowest reach. That costs each other kind of call one refusal of its own, whereas a reach
that is too wide shuts calls out from a leader that would serve them.

Invariant: a refusal delays no call outside its reach.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum, IntEnum
from typing import Final, NamedTuple

from dkv.client.requests.calls import Kind
from dkv.errors import DkvError


class Reach(IntEnum):
    """Which calls of a client a node's refusal concerns. Each reach includes those before it."""

    CALL = 0
    KIND = 1
    """The calls of the same ``Kind`` in the same Raft group."""
    GROUP = 2
    NODE = 3


class Reaction(Enum):
    """What a call does after a refusal that is retryable. Any other ends the call."""

    FOLLOW = "the hint to another node, at once"
    ELSEWHERE = "another node at once; this one is avoided for a while"
    PAUSE = "nobody will do better just now"


class Rule(NamedTuple):
    reach: Reach
    reaction: Reaction
    reach_for_locks: Reach | None = None
    """The reach if a call for one lock is refused, where that is narrower."""


_OF_THIS_CALL: Final = Rule(Reach.CALL, Reaction.PAUSE)

RULES: Final[Mapping[str, Rule]] = {
    "SHUTTING_DOWN": Rule(Reach.NODE, Reaction.ELSEWHERE),
    "NOT_READY": Rule(Reach.NODE, Reaction.ELSEWHERE),
    "WRONG_CLUSTER": Rule(Reach.NODE, Reaction.ELSEWHERE),
    "UNREACHABLE": Rule(Reach.NODE, Reaction.ELSEWHERE),  # Stands for every request that got no reply.
    "NOT_LEADER": Rule(Reach.GROUP, Reaction.FOLLOW),
    "NO_LEADER": Rule(Reach.GROUP, Reaction.ELSEWHERE),  # The other side of a partition may have one.
    "LEADERSHIP_LOST": Rule(Reach.GROUP, Reaction.ELSEWHERE),
    # A node limits snapshots, waits, reads and writes separately, and also the queue of each lock.
    "BUSY": Rule(Reach.KIND, Reaction.ELSEWHERE, reach_for_locks=Reach.CALL),
    "TIMEOUT": Rule(Reach.KIND, Reaction.ELSEWHERE),  # A leader without its quorum, or only a long count.
    "INTERNAL": Rule(Reach.KIND, Reaction.ELSEWHERE),  # Also a proxy's page, as for a body that it finds too large.
    "ROUTE_NOT_FOUND": Rule(Reach.KIND, Reaction.ELSEWHERE),  # A watch leaves a node whose version has no watches.
    "HISTORY_ELSEWHERE": Rule(Reach.CALL, Reaction.FOLLOW),
    **dict.fromkeys(("MISDIRECTED", "NO_SPACE", "OVERLOADED", "REQUEST_TIMEOUT", "SLOT_MOVED"), _OF_THIS_CALL),
}
"""The rule for each error code. The codes that are missing are not retryable, and concern only their own call."""

NO_REPLY: Final = RULES["UNREACHABLE"]

LONG_KINDS: Final = frozenset({Kind.KEY_WAIT, Kind.LOCK_WAIT, Kind.WATCH})
"""The *long requests*. A node may lack room or time for these alone, so it is never avoided for short calls because
of one.
"""

_OF_ONE_GROUP: Final = frozenset({Kind.READ, Kind.LEADER_READ, Kind.WRITE, Kind.LOCK})
"""The kinds that need one Raft group. The others may need several, and a refusal does not say which has failed."""


def is_of_large_requests(error: DkvError) -> bool:
    """Whether a node has refused a large request that would have waited too long among the others."""
    return error.code == "BUSY" and "waiting" in error.details


def rule_for(error: DkvError) -> Rule:
    if is_of_large_requests(error):  # That depends on the request's size and timeout.
        return _OF_THIS_CALL
    return RULES.get(error.code, _OF_THIS_CALL)


def reach_of(rule: Rule, kind: Kind, *, is_sharded: bool) -> Reach:
    """Return how far a refusal reaches that a call of this kind has got."""
    if rule.reach_for_locks is not None and kind in (Kind.LOCK, Kind.LOCK_WAIT):
        return rule.reach_for_locks
    if rule.reach is Reach.GROUP and (kind in LONG_KINDS or (is_sharded and kind not in _OF_ONE_GROUP)):
        return Reach.KIND
    return rule.reach
