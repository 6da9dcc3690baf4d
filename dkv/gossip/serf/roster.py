"""Serf's member list. A member's status follows from what SWIM (the failure detector) reports and from its intents.

An *intent* is a member's announcement that it joins or leaves. The table gives the next status. "stamp" means that only
the intent's Lamport time is recorded.

========  ===============  =================  ================  =================
status    SWIM: joined     SWIM: gone         join intent       leave intent
========  ===============  =================  ================  =================
alive     (member-join)    failed             stamp             leaving
leaving   alive            left               alive             stamp
left      alive            -                  stamp             stamp
failed    alive            -                  stamp             left (member-leave)
========  ===============  =================  ================  =================

An intent that is not newer than the last one does nothing at all. Failed and left members are *reaped* (dropped from
the list) after a day, or *pruned* earlier if a leave intent asks for that. See also ``LEFT_KEPT``.
"""

from collections.abc import Iterator
from enum import Enum
from typing import Final, NamedTuple

import msgspec

from dkv.gossip.memberlist import events
from dkv.gossip.serf.events import (
    MemberChange,
    MemberEvent,
)
from dkv.gossip.wire.internal_queries import Member, Status
from dkv.gossip.wire.limits import NODES_MAX, BadPacket
from dkv.gossip.wire.particulars import Versions, decode_tags
from dkv.gossip.wire.serf_messages import JoinIntent, LeaveIntent

# Invariant: of a member's intents, the one with the greatest Lamport time counts, in whatever order they arrive.


RECENT_INTENT_TIMEOUT_S: Final = 300.0
"""How long a join or leave announcement is kept if it is about a member that is not known yet.

The announcement is applied when the SWIM layer reports the member, which normally happens within seconds. This is
Serf's RecentIntentTimeout.
"""

RECENT_INTENTS_MAX: Final = 4096
"""The maximum number of join and leave announcements kept about unknown members.

A limit is needed because announcements can be forged. The value equals the size of Serf's broadcast queue.
"""

Intent = JoinIntent | LeaveIntent


class Verdict(Enum):
    """The effect that a join or leave announcement (an *intent*) has on the entry of a known member."""

    IGNORE = "not newer than what is known"
    REFUTE = "says that we leave, and we do not"
    STAMP = "newer, changes no status"
    REJOIN = "a leaving member stays"
    BEGIN_LEAVING = "a living member leaves"
    TAKE_AS_LEFT = "a failed member is gone on purpose"


_BY_JOIN: Final = {Status.LEAVING: Verdict.REJOIN}
_BY_LEAVE: Final = {Status.ALIVE: Verdict.BEGIN_LEAVING, Status.FAILED: Verdict.TAKE_AS_LEFT}


def judge(intent: Intent, status: Status, status_ltime: int, *, about_us_staying: bool) -> Verdict:
    """Decide how a join or leave announcement (``intent``) affects a member that currently has ``status``.

    ``status_ltime`` is the Lamport time of the member's previous announcement, or 0 if there was none.
    """
    if intent.ltime <= status_ltime:
        return Verdict.IGNORE
    if isinstance(intent, JoinIntent):
        return _BY_JOIN.get(status, Verdict.STAMP)
    return Verdict.REFUTE if about_us_staying else _BY_LEAVE.get(status, Verdict.STAMP)


class _Remembered(NamedTuple):
    """A join or leave announcement (an *intent*), and the time at which it arrived."""

    intent: Intent
    since: float


class RecentIntents:
    """Holds join and leave announcements about members that the SWIM layer has not reported yet.

    Only the newest announcement about each member is kept. When the collection is full, the oldest announcement is
    dropped.
    """

    def __init__(self) -> None:
        self._by_name: dict[str, _Remembered] = {}

    def __len__(self) -> int:
        return len(self._by_name)

    def remember(self, intent: Intent, now: float) -> bool:
        """Store a join or leave announcement, and return whether it is new. Only new ones are broadcast again."""
        known = self._by_name.get(intent.node)
        if known is not None and intent.ltime <= known.intent.ltime:
            return False
        self._by_name.pop(intent.node, None)
        self._by_name[intent.node] = _Remembered(intent, now)
        if len(self._by_name) > RECENT_INTENTS_MAX:
            del self._by_name[next(iter(self._by_name))]
        return True

    def newest(self, name: str) -> Intent | None:
        """Return the newest stored join or leave announcement about the member ``name``, or None.

        The announcement stays stored, because the member may be dropped from the member list and then join again.
        """
        known = self._by_name.get(name)
        return known.intent if known else None

    def expire(self, now: float) -> None:
        """Drop the join and leave announcements that have been stored for ``RECENT_INTENT_TIMEOUT_S`` or longer.

        They are stored in order of arrival, so the search stops at the first one that has not expired.
        """
        while self._by_name:
            name = next(iter(self._by_name))
            if now - self._by_name[name].since < RECENT_INTENT_TIMEOUT_S:
                return
            del self._by_name[name]


MEMBERS_MAX: Final = NODES_MAX
"""The maximum size of the member list. At the limit, the member that failed or left longest ago is dropped.

The SWIM layer's table has the same limit, but it drops dead members within seconds.
"""

LEFT_KEPT: Final = 32
LEFT_S_MIN: Final = 60.0
"""The minimum time for which a member that has left the cluster stays in the member list.

After this time the SWIM layer has forgotten the member. Serf's list then keeps only the last ``LEFT_KEPT`` members that
left. Without that limit, every node that was replaced during the last day would still appear in each status report and
each exchange of states (push/pull).
"""

_UNKNOWN_VERSIONS: Final = Versions(0, 0, 0, 0, 0, 0)
_GONE: Final = (Status.FAILED, Status.LEFT)


class Entry(msgspec.Struct):
    """One member's entry in Serf's member list.

    It includes the Lamport time of the member's last join or leave announcement, and the time at which the member
    failed or left.
    """

    member: Member
    status_ltime: int = 0
    gone_since: float = 0.0

    @property
    def status(self) -> Status:
        return self.member.status

    def become(self, status: Status) -> None:
        self.member = msgspec.structs.replace(self.member, status=status)


class Roster:
    """Serf's member list, as seen by the member ``name``.

    A leave announcement can request that the member be removed from the list (*pruned*). If the member is still in the
    process of leaving, its removal is delayed by ``prune_delay_s``.
    """

    def __init__(self, name: str, prune_delay_s: float) -> None:
        self._name = name
        self._prune_delay_s = prune_delay_s
        self._entries: dict[str, Entry] = {}
        self._recent = RecentIntents()
        self._prune_due: dict[str, float] = {}
        self.version = 0
        """A counter that grows with each change of a member's status, address or tags."""

    def __len__(self) -> int:
        return len(self._entries)

    def __iter__(self) -> Iterator[Entry]:
        return iter(self._entries.values())

    def get(self, name: str) -> Entry | None:
        return self._entries.get(name)

    def members(self) -> list[Member]:
        """Return all members of any status, including this one."""
        return [entry.member for entry in self]

    def with_status(self, *statuses: Status) -> list[Member]:
        return [entry.member for entry in self if entry.status in statuses]

    # --- reports from SWIM --------------------------------------------------------------------------------------------

    def joined(self, reported: events.Member) -> list[MemberEvent]:
        """Handle the SWIM layer's report that a member has joined or has returned.

        The member's Serf join or leave announcement may have arrived before this report.
        """
        entry = self._entries.get(reported.name)
        status = Status.ALIVE
        happened = list[MemberEvent]()
        if entry is None:
            happened += self._make_room()
            intent = self._recent.newest(reported.name)
            if isinstance(intent, LeaveIntent):
                status = Status.LEAVING
            entry = Entry(_read(reported, status), intent.ltime if intent else 0)
            self._entries[reported.name] = entry
        entry.member = _read(reported, status)
        entry.gone_since = 0.0
        self.version += 1
        self._prune_due.pop(reported.name, None)
        return [*happened, MemberEvent(MemberChange.JOIN, entry.member)]

    def updated(self, reported: events.Member) -> list[MemberEvent]:
        """Handle SWIM's report that a member's tags or other details have changed."""
        entry = self._entries.get(reported.name)
        if entry is None:
            return []
        entry.member = _read(reported, entry.status)
        self.version += 1
        return [MemberEvent(MemberChange.UPDATE, entry.member)]

    def gone(self, name: str, now: float) -> list[MemberEvent]:
        """Handle the SWIM layer's report that a member is gone.

        The member's status becomes ``left`` if it had announced its leave before, and ``failed`` otherwise.
        """
        entry = self._entries.get(name)
        if entry is None or entry.status in _GONE:
            return []
        left = entry.status is Status.LEAVING
        entry.become(Status.LEFT if left else Status.FAILED)
        entry.gone_since = now
        self.version += 1
        return [MemberEvent(MemberChange.LEAVE if left else MemberChange.FAILED, entry.member)]

    # --- intents ------------------------------------------------------------------------------------------------------

    def hear(self, intent: Intent, now: float, *, staying: bool = True) -> tuple[Verdict | None, list[MemberEvent]]:
        """Apply a join or leave announcement (``intent``). Return the ``Verdict`` on it, and the resulting member
        events.

        The verdict is None if the announcement is new and is about an unknown member. ``staying`` is true unless this
        member is leaving the cluster. While it is true, an announcement that this member leaves gets the verdict
        ``REFUTE``.
        """
        entry = self._entries.get(intent.node)
        if entry is None:
            return (None if self._recent.remember(intent, now) else Verdict.IGNORE), []
        about_us_staying = staying and intent.node == self._name
        verdict = judge(intent, entry.status, entry.status_ltime, about_us_staying=about_us_staying)
        if verdict in (Verdict.IGNORE, Verdict.REFUTE):
            return verdict, []
        entry.status_ltime = intent.ltime
        happened = _CHANGES[verdict](entry)
        self.version += verdict is not Verdict.STAMP
        if isinstance(intent, LeaveIntent) and intent.prune:
            happened += self._prune(entry, now)
        return verdict, happened

    # --- time ---------------------------------------------------------------------------------------------------------

    def next_prune(self) -> float | None:
        """Return the time of the next scheduled removal of a leaving member from the list, or None if there is none."""
        return min(self._prune_due.values(), default=None)

    def prune(self, now: float) -> list[MemberEvent]:
        """Remove the members whose scheduled removal from the list is due, unless they are alive again."""
        due = [name for name, at in self._prune_due.items() if at <= now]
        for name in due:
            del self._prune_due[name]
        entries = [entry for name in due if (entry := self._entries.get(name)) is not None]
        return [self._forget(entry) for entry in entries if entry.status in (Status.LEAVING, Status.LEFT)]

    def reap(self, now: float, *, failed_s: float, left_s: float) -> list[MemberEvent]:
        """Drop the members that failed more than ``failed_s`` ago or left more than ``left_s`` ago.

        Expired join and leave announcements about unknown members are dropped too.
        """
        self._recent.expire(now)
        limits = {Status.FAILED: failed_s, Status.LEFT: left_s}
        due = [entry for entry in self if entry.status in limits and now - entry.gone_since > limits[entry.status]]
        reaped = [self._forget(entry) for entry in due]
        left = sorted((entry for entry in self if entry.status is Status.LEFT), key=lambda entry: entry.gone_since)
        return reaped + [self._forget(entry) for entry in left[:-LEFT_KEPT] if now - entry.gone_since > LEFT_S_MIN]

    def _make_room(self) -> list[MemberEvent]:
        if len(self) < MEMBERS_MAX:
            return []
        gone = min((entry for entry in self if entry.status in _GONE), key=lambda entry: entry.gone_since, default=None)
        return [self._forget(gone)] if gone is not None else []

    def _prune(self, entry: Entry, now: float) -> list[MemberEvent]:
        if entry.status is Status.LEAVING:
            self._prune_due[entry.member.node] = now + self._prune_delay_s
            return []
        return [self._forget(entry)] if entry.status in _GONE else []

    def _forget(self, entry: Entry) -> MemberEvent:
        del self._entries[entry.member.node]
        self.version += 1
        return MemberEvent(MemberChange.REAP, entry.member)


def _read(reported: events.Member, status: Status) -> Member:
    """Convert SWIM's member to Serf's. Unreadable tags count as no tags."""
    try:
        tags = decode_tags(reported.meta)
    except BadPacket:
        tags = {}
    return Member(
        node=reported.name,
        address=reported.address,
        tags=tags,
        status=status,
        versions=reported.versions or _UNKNOWN_VERSIONS,
    )


def _stamp(entry: Entry) -> list[MemberEvent]:
    return []


def _rejoin(entry: Entry) -> list[MemberEvent]:
    entry.become(Status.ALIVE)
    return []


def _begin_leaving(entry: Entry) -> list[MemberEvent]:
    entry.become(Status.LEAVING)
    return []


def _take_as_left(entry: Entry) -> list[MemberEvent]:
    """Mark a failed member as left. The time until it is dropped from the list still counts from its failure."""
    entry.become(Status.LEFT)
    return [MemberEvent(MemberChange.LEAVE, entry.member)]


_CHANGES: Final = {
    Verdict.STAMP: _stamp,
    Verdict.REJOIN: _rejoin,
    Verdict.BEGIN_LEAVING: _begin_leaving,
    Verdict.TAKE_AS_LEFT: _take_as_left,
}
