"""Serf's membership protocol, as run by one member.

This module applies and broadcasts *intents*, which are announcements that a member joins or leaves. It also tries to
reconnect to failed members, removes (*reaps*) members that have been gone for a long time, and carries out this
member's graceful leave. The member list itself is in the module ``roster``.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from enum import Enum
from typing import TYPE_CHECKING, Final

from dkv.gossip.memberlist import events
from dkv.gossip.serf.events import (
    Departed,
    LeaveSwim,
    Level,
    MemberEvent,
    Note,
    Reconnect,
    SendUserMessage,
    SerfEvent,
)
from dkv.gossip.serf.lamport import LamportClock
from dkv.gossip.serf.outflow import Outflow
from dkv.gossip.serf.roster import Intent, Roster, Verdict
from dkv.gossip.wire.internal_queries import Status
from dkv.gossip.wire.serf_messages import JoinIntent, LeaveIntent, encode

if TYPE_CHECKING:
    import random

BROADCAST_TIMEOUT_S: Final = 5.0
"""The timeout of each of the two broadcasts of a graceful leave (Serf's BroadcastTimeout).

The first is Serf's announcement that this member intends to leave. The second is SWIM's announcement that this member
is dead.
"""

PROPAGATE_DELAY_S: Final = 1.0
"""How long a leaving member keeps answering pings after it has announced its leave in both Serf and SWIM.

This gives the announcements time to reach all members (Serf's LeavePropagateDelay).
"""


class Stage(Enum):
    """The stages of a graceful leave."""

    STAYING = "not leaving"
    INTENT = "telling that we mean to leave"
    DEATH = "telling that we are gone"
    LINGERING = "still answering"
    GONE = "over"


_STEPS: Final = {
    Stage.INTENT: (Stage.DEATH, BROADCAST_TIMEOUT_S),
    Stage.DEATH: (Stage.LINGERING, PROPAGATE_DELAY_S),
    Stage.LINGERING: (Stage.GONE, None),
}
"""Maps each stage of a graceful leave to the pair (next stage, timeout of the next stage)."""


class Departure:
    """Tracks the three stages of this member's graceful leave.

    First Serf broadcasts the intent to leave. Then SWIM broadcasts that the member is dead. Finally the member answers
    pings a little longer. Other members then see it as ``left`` instead of ``failed``. Each stage has a timeout, so a
    member can leave even if no peer is alive.
    """

    def __init__(self) -> None:
        self.stage = Stage.STAYING
        self._due = math.inf

    @property
    def staying(self) -> bool:
        return self.stage is Stage.STAYING

    def next_timer(self) -> float:
        """Return the current stage's deadline."""
        return self._due

    def begin(self, now: float) -> None:
        assert self.staying, f"leaving twice: {self.stage.value}"
        self.stage = Stage.INTENT
        self._due = now + BROADCAST_TIMEOUT_S

    def advance(self, now: float, *, intent_is_broadcast: bool, death_is_broadcast: bool) -> Stage | None:
        """Move to the next stage if the current one is complete or timed out. Return the new stage, or None."""
        is_broadcast = {Stage.INTENT: intent_is_broadcast, Stage.DEATH: death_is_broadcast}
        if self.stage not in _STEPS or not (is_broadcast.get(self.stage, False) or now >= self._due):
            return None
        self.stage, lasts_s = _STEPS[self.stage]
        self._due = math.inf if lasts_s is None else now + lasts_s
        return self.stage


REAP_INTERVAL_S: Final = 15.0
RECONNECT_INTERVAL_S: Final = 30.0
RECONNECT_TIMEOUT_S: Final = 24 * 3600.0
"""How long a failed member stays in the member list. During this time, the other members try to reconnect to it."""
TOMBSTONE_TIMEOUT_S: Final = 24 * 3600.0
"""How long a member that has left is remembered, so that old gossip messages cannot mark it as alive again.

This value and the three constants above it are Serf's defaults.
"""

DIRECT_LEAVES_MAX: Final = 64
"""The maximum number of peers for which a leaving member also sends its leave announcement to each peer directly.

HashiCorp's Serf only broadcasts the announcement. But a small cluster sends each broadcast only a few times (twice per
member in the ``local`` timing profile). So one member in eight would miss the announcement, and would treat the leave
as a failure.
"""

SwimMemberEvent = events.MemberJoined | events.MemberUpdated | events.MemberFailed | events.MemberLeft


class Presence:
    """The Serf membership state of the member ``name``.

    It holds the member list, the Lamport clock for join and leave announcements (*intents*), and the progress of this
    member's own leave.
    """

    def __init__(
        self, name: str, *, rng: random.Random, now: float, outflow: Outflow, emit: Callable[[SerfEvent], None]
    ) -> None:
        self.name = name
        self.clock = LamportClock()
        self.roster = Roster(name, prune_delay_s=BROADCAST_TIMEOUT_S + PROPAGATE_DELAY_S)
        self._rng = rng
        self._outflow = outflow
        self._emit = emit
        self._departure = Departure()
        self._reap_due = now + REAP_INTERVAL_S
        self._reconnect_due = now + RECONNECT_INTERVAL_S

    @property
    def stage(self) -> Stage:
        """The stage of this member's graceful leave."""
        return self._departure.stage

    def on_swim_event(self, seen: SwimMemberEvent, now: float) -> None:
        """Apply SWIM's report about a member, which may be this one."""
        match seen:
            case events.MemberJoined():
                self._emit_all(self.roster.joined(seen.member))
            case events.MemberUpdated():
                self._emit_all(self.roster.updated(seen.member))
            case _:
                self._emit_all(self.roster.gone(seen.member.name, now))

    # --- intents ------------------------------------------------------------------------------------------------------

    def hear(self, intent: Intent, payload: bytes | None, now: float) -> None:
        """Handle a join or leave announcement (an *intent*), and broadcast its encoded ``payload`` if it is new.

        ``payload`` is None if the intent was learned from an exchange of whole states (a push/pull). Such an intent is
        not broadcast.
        """
        self.clock.witness(intent.ltime)
        verdict, happened = self.roster.hear(intent, now, staying=self._departure.staying)
        self._emit_all(happened)
        if verdict is Verdict.REFUTE:
            self._emit(Note(Level.DEBUG, "refuting an older leave intent"))
            self.broadcast_join_intent(now)
        elif verdict is not Verdict.IGNORE and payload is not None:
            self._outflow.intent(payload)

    def merge_left(self, name: str, ltime: int, now: float) -> None:
        """Apply a peer's report that the member ``name`` has left the cluster.

        ``ltime`` is the Lamport time of the last join or leave announcement about ``name``. As in HashiCorp's Serf, the
        report is treated as a new leave announcement at ``ltime + 1``. An announcement at ``ltime`` itself would be
        ignored if we had already seen that time, and a member that we list as failed would never be marked as left.

        If we already list the member as left, its Lamport time is only raised to ``ltime``. HashiCorp's Serf adds 1 in
        that case too, so that the time grows with every exchange of states.
        """
        entry = self.roster.get(name)
        if entry is not None and entry.status is Status.LEFT:
            self.clock.witness(ltime)
            entry.status_ltime = max(entry.status_ltime, ltime)
        else:
            self.hear(LeaveIntent(ltime=ltime + 1, node=name), None, now)

    def broadcast_join_intent(self, now: float) -> None:
        """Broadcast that this member is joining, with a Lamport time newer than all earlier announcements about it.

        This does nothing if the member is leaving.
        """
        if self._departure.staying:
            intent = JoinIntent(ltime=self.clock.time, node=self.name)
            self.hear(intent, encode(intent), now)

    def force_leave(self, name: str, now: float, *, prune: bool) -> None:
        """Broadcast a leave announcement on behalf of the member ``name``, which an operator declared
        permanently gone.
        """
        intent = LeaveIntent(ltime=self.clock.time, node=name, prune=prune)
        self.hear(intent, encode(intent), now)

    # --- our own leave ------------------------------------------------------------------------------------------------

    def leave(self, now: float) -> None:
        """Begin a graceful leave. Calling it again has no effect."""
        if not self._departure.staying:
            return
        self._departure.begin(now)
        intent = LeaveIntent(ltime=self.clock.time, node=self.name)
        self.clock.witness(intent.ltime)
        self._emit_all(self.roster.hear(intent, now, staying=False)[1])
        others = self.roster.with_status(Status.ALIVE)  # This excludes us, as our status is now leaving.
        if others:
            self._outflow.own_leave(encode(intent))
        for member in others if len(others) <= DIRECT_LEAVES_MAX else ():
            self._emit(SendUserMessage(member.address, encode(intent)))

    def advance_departure(self, now: float, *, death_is_broadcast: bool) -> None:
        """Move our graceful leave to its next stage, if that is due."""
        is_sent = self._outflow.own_leave_is_sent
        match self._departure.advance(now, intent_is_broadcast=is_sent, death_is_broadcast=death_is_broadcast):
            case Stage.DEATH:
                self._emit(LeaveSwim())
            case Stage.GONE:
                self._emit(Departed())

    # --- time ---------------------------------------------------------------------------------------------------------

    def next_timer(self) -> float:
        prune_due = self.roster.next_prune()
        due = min(self._reap_due, self._reconnect_due, self._departure.next_timer())
        return min(due, math.inf if prune_due is None else prune_due)

    def fire_timer(self, now: float) -> None:
        self._emit_all(self.roster.prune(now))
        if now >= self._reap_due:
            self._reap_due = now + REAP_INTERVAL_S
            self._emit_all(self.roster.reap(now, failed_s=RECONNECT_TIMEOUT_S, left_s=TOMBSTONE_TIMEOUT_S))
        if now >= self._reconnect_due:
            self._reconnect_due = now + RECONNECT_INTERVAL_S
            self._maybe_reconnect()

    def _maybe_reconnect(self) -> None:
        """Possibly try to reconnect to one failed member, chosen at random.

        The probability of an attempt is the number of failed members divided by the number of running members. So the
        cluster as a whole tries each failed member about once per ``RECONNECT_INTERVAL_S``.
        """
        failed = self.roster.with_status(Status.FAILED)
        present = len(self.roster.with_status(Status.ALIVE, Status.LEAVING))
        if failed and self._departure.staying and self._rng.random() <= len(failed) / max(1, present):
            self._emit(Reconnect(self._rng.choice(failed).address))

    def _emit_all(self, happened: Iterable[MemberEvent]) -> None:
        for each in happened:
            self._emit(each)
