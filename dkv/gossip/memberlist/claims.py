"""Applies *claims*, which are SWIM's alive, suspect and dead messages, to the member table.

``members.py`` has the rules for accepting a claim. Each accepted claim is broadcast again, so that it reaches all
members.

A suspected member is declared dead when a timer expires, unless it *refutes* the suspicion first. It does so by
announcing that it is alive, with a higher *incarnation* number. Only the member itself may raise that number.
"""

import math
from collections.abc import Callable
from typing import NamedTuple

import msgspec

from dkv.gossip.memberlist.awareness import Awareness
from dkv.gossip.memberlist.events import (
    Event,
    MemberFailed,
    MemberJoined,
    MemberLeft,
    MemberUpdated,
    NameConflict,
    Refuted,
)
from dkv.gossip.memberlist.members import GONE, Members, Verdict, described, judge_alive, judge_dead, judge_suspect
from dkv.gossip.memberlist.outbox import Broadcasts
from dkv.gossip.memberlist.profiles import Profile
from dkv.gossip.memberlist.timers import Timer, Timers
from dkv.gossip.wire.messages import Alive, Dead, Suspect, encode
from dkv.gossip.wire.particulars import U32_MAX, Address
from dkv.gossip.wire.push_pull import NodeState, State


def suspicion_min_s(profile: Profile, members: int) -> float:
    """Return the shortest suspicion timeout: suspicion_mult * log10(members) * probe interval.

    As in memberlist, the logarithm is at least 1 and is cut to three decimals.
    """
    scale = math.floor(1000 * max(1.0, math.log10(max(1, members)))) / 1000
    return profile.suspicion_mult * scale * profile.probe_interval_s


def confirmations_wanted(profile: Profile, members: int) -> int:
    """Return how many other members must confirm a suspicion to reduce its timeout to the minimum.

    Returns 0 if the cluster has too few members to supply that many confirmations.
    """
    wanted = profile.suspicion_mult - 2
    return wanted if members - 2 >= wanted else 0


class Suspicion:
    """The timeout of one suspicion (Lifeguard's "LHA-Suspicion"). At ``due`` the suspected member is declared dead.

    The timeout starts long, because the member that raised the suspicion may itself be the slow one. Each other member
    that independently suspects the same member shortens the timeout. The minimum still leaves the suspected member time
    to receive the suspicion and refute it.
    """

    __slots__ = ("_accusers", "_confirmations", "_max_s", "_min_s", "_started", "_wanted", "due")

    def __init__(self, profile: Profile, members: int, accuser: str, now: float) -> None:
        self._min_s = suspicion_min_s(profile, members)
        self._max_s = self._min_s * profile.suspicion_max_timeout_mult
        self._wanted = confirmations_wanted(profile, members)
        self._accusers = {accuser}  # The first accuser cannot confirm its own suspicion.
        self._confirmations = 0
        self._started = now
        self.due = now + self._total_s()

    def confirm(self, accuser: str) -> bool:
        """Record that the member ``accuser`` shares this suspicion, and return whether that shortened the timeout.

        Only a confirmation that shortens the timeout is worth broadcasting.
        """
        if self._confirmations >= self._wanted or accuser in self._accusers:
            return False
        self._accusers.add(accuser)
        self._confirmations += 1
        self.due = self._started + self._total_s()
        return True

    def _total_s(self) -> float:
        if self._wanted < 1:
            return self._min_s
        share = math.log(self._confirmations + 1) / math.log(self._wanted + 1)
        total = self._max_s - share * (self._max_s - self._min_s)
        return max(self._min_s, math.floor(total * 1000) / 1000)


class Moves(NamedTuple):
    """The callbacks for handling a known member name that appears at a different address.

    They help to tell three cases apart: the member has moved, a different member uses the same name, or a second copy
    of the member is running.

    ``identity_in(meta)`` returns the identity stored in a member's metadata, or "". ``ping(address, now, then)`` checks
    whether a member with our own name runs at ``address``, and later calls ``then(answered, now)``.
    """

    identity_in: Callable[[bytes], str]
    ping: Callable[[Address, float, Callable[[bool, float], None]], None]


class Claims:
    """Applies SWIM's alive, suspect and dead messages (*claims*) to the member table.

    ``ourselves`` is this member's initial table entry. The constructor queues a broadcast that announces it.
    """

    def __init__(
        self,
        ourselves: NodeState,
        profile: Profile,
        members: Members,
        broadcasts: Broadcasts,
        timers: Timers,
        awareness: Awareness,
        emit: Callable[[Event], None],
        moves: Moves,
        now: float,
    ) -> None:
        self._name = ourselves.node
        self._profile = profile
        self._members = members
        self._broadcasts = broadcasts
        self._timers = timers
        self._awareness = awareness
        self._emit = emit
        self._moves = moves
        self._inquiring = False
        self._suspicions: dict[str, Suspicion] = {}
        self.leaving = False
        self.suspicions = 0
        """How many reports that a member may have failed (suspicions) this member has accepted since it started."""
        self.refutations = 0
        """How often since the start this member has refuted a wrong message about itself, such as a suspicion."""
        self.turned_away = 0
        """The number of alive messages that were ignored because the member table was full."""
        self._believe_alive(ourselves, now)

    @property
    def ourselves(self) -> NodeState:
        """This member's entry in the table."""
        return self._members[self._name]

    @property
    def suspected(self) -> int:
        """The number of members that are suspected now."""
        return len(self._suspicions)

    def alive(self, claim: Alive, now: float) -> None:
        """Handle an alive message, which gives a member's address, metadata and incarnation."""
        address = self.completed(claim.address)
        if address is not claim.address:
            claim = msgspec.structs.replace(claim, address=address)
        known = self._members.get(claim.node)
        verdict = judge_alive(
            known,
            claim,
            about_us=claim.node == self._name,
            leaving=self.leaving,
            reclaimable=known is not None and self._is_reclaimable(known, now),
            same=known is not None and self._has_moved(known, claim),
        )
        if verdict is Verdict.IGNORE:
            return
        if verdict is Verdict.REFUTE:
            self._refute(claim.incarnation, now)
            return
        node = NodeState(
            incarnation=claim.incarnation,
            node=claim.node,
            address=claim.address,
            state=State.ALIVE,
            meta=claim.meta,
            versions=claim.versions,
        )
        if verdict is Verdict.CONFLICT:
            assert known is not None, f"a name conflict with {claim.node}, which is not a known member"
            self._emit(NameConflict(described(known), described(node)))
        elif verdict is Verdict.INQUIRE:
            self._ping_former_address(node, now)
        else:
            self._believe_alive(node, now)

    def suspect(self, claim: Suspect, now: float) -> None:
        """Handle a suspect message: a probe of the member has failed."""
        known = self._members.get(claim.node)
        verdict = judge_suspect(known, claim, about_us=claim.node == self._name)
        if verdict is Verdict.REFUTE:
            self._refute(claim.incarnation, now)
        elif verdict is Verdict.CONFIRM:
            suspicion = self._suspicions[claim.node]
            if suspicion.confirm(claim.from_node):
                self._timers.set(Timer.SUSPICION, max(now, suspicion.due), claim.node)
                self._broadcast(claim.node, claim)
        elif verdict is Verdict.ACCEPT:
            assert known is not None, f"a suspicion was accepted for the unknown member {claim.node}"
            self._broadcast(claim.node, claim)
            suspicion = Suspicion(self._profile, len(self._members), claim.from_node, now)
            self._suspicions[claim.node] = suspicion
            self.suspicions += 1
            self._timers.set(Timer.SUSPICION, suspicion.due, claim.node)
            self._replace(known, State.SUSPECT, claim.incarnation, now)

    def dead(self, claim: Dead, now: float) -> None:
        """Handle a dead message, which reports that the suspicion of a member has timed out.

        If a member sends a dead message about itself, it means that the member is leaving the cluster.
        """
        known = self._members.get(claim.node)
        verdict = judge_dead(known, claim, about_us=claim.node == self._name, leaving=self.leaving)
        if verdict is Verdict.REFUTE:
            self._refute(claim.incarnation, now)
        elif verdict is Verdict.ACCEPT:
            assert known is not None, f"a death was accepted for the unknown member {claim.node}"
            self._end_suspicion(claim.node)
            self._broadcast(claim.node, claim)
            left = claim.from_node == claim.node
            gone = self._replace(known, State.LEFT if left else State.DEAD, claim.incarnation, now)
            self._emit(MemberLeft(described(gone)) if left else MemberFailed(described(gone)))

    def suspicion_is_over(self, name: str, now: float) -> None:
        """Declare the suspected member ``name`` dead, because it did not announce in time that it is alive."""
        self.dead(Dead(incarnation=self._members[name].incarnation, node=name, from_node=self._name), now)

    def restate(self, meta: bytes, now: float) -> None:
        """Broadcast this member's new metadata.

        The member's incarnation number is raised, so that the announcement overrides its earlier ones.
        """
        self._announce_above(self.ourselves.incarnation, meta, now)

    def leave(self, now: float) -> None:
        """Announce that this member is leaving. From now on it does not refute reports that it is dead."""
        self.leaving = True
        self.dead(Dead(incarnation=self.ourselves.incarnation, node=self._name, from_node=self._name), now)

    def completed(self, address: Address) -> Address:
        """Return ``address``, with this member's own port filled in if the port is 0."""
        return address if address.port else Address(address.host, self.ourselves.address.port)

    def _has_moved(self, known: NodeState, claim: Alive) -> bool:
        identity_in = self._moves.identity_in
        return known.address != claim.address and identity_in(known.meta) == identity_in(claim.meta) != ""

    def _ping_former_address(self, former: NodeState, now: float) -> None:
        """Handle an alive message that has this member's name but a different address, by pinging that address.

        If nothing answers, the address is outdated, and this member announces its real address with a higher
        incarnation number. If the ping is answered, a copy of this member runs there, and a name conflict is reported.
        Without the ping, two running copies would raise their incarnation numbers forever to override each other.

        While one such ping is running, further messages are ignored. That is safe, because a wrong address that stays
        uncorrected will reach this member again by gossip.
        """

        def conclude(answered: bool, now: float) -> None:
            self._inquiring = False
            if answered:
                self._emit(NameConflict(described(self.ourselves), described(former)))
            elif not self.leaving:
                self._announce_above(max(self.ourselves.incarnation, former.incarnation), self.ourselves.meta, now)

        if not self._inquiring:
            self._inquiring = True
            self._moves.ping(former.address, now, conclude)

    def _refute(self, accused_incarnation: int, now: float) -> None:
        """Refute a wrong message about this member, by announcing that it is alive with a higher incarnation number.

        The announcement is queued as a broadcast instead of being sent directly, because this member may not know any
        peer yet.
        """
        self._awareness.change(+1)
        self.refutations += 1
        self._announce_above(max(self.ourselves.incarnation, accused_incarnation), self.ourselves.meta, now)
        self._emit(Refuted(self.ourselves.incarnation))

    def _announce_above(self, incarnation: int, meta: bytes, now: float) -> None:
        """Announce that this member is alive, with the incarnation number ``incarnation + 1``.

        The number is capped at ``U32_MAX``. Only a forged message about this member can have an incarnation that high.
        No higher number exists to override such a message, so it stays in effect until the other members forget it.
        """
        incarnation = min(incarnation + 1, U32_MAX)
        self._believe_alive(msgspec.structs.replace(self.ourselves, meta=meta, incarnation=incarnation), now)

    def _believe_alive(self, node: NodeState, now: float) -> None:
        known = self._members.get(node.node)
        if node.node != self._name and not self._members.has_room(node):
            self.turned_away += 1
            return
        self._end_suspicion(node.node)
        self._members.put(node, now)
        self._broadcast(node.node, announcement(node))
        if known is None or known.state in GONE:
            self._emit(MemberJoined(described(node)))
        elif (known.meta, known.address) != (node.meta, node.address):
            self._emit(MemberUpdated(described(node)))

    def _replace(self, known: NodeState, state: State, incarnation: int, now: float) -> NodeState:
        node = msgspec.structs.replace(known, state=state, incarnation=incarnation)
        self._members.put(node, now)
        return node

    def _end_suspicion(self, name: str) -> None:
        if self._suspicions.pop(name, None) is not None:
            self._timers.cancel(Timer.SUSPICION, name)

    def _broadcast(self, name: str, claim: Alive | Suspect | Dead) -> None:
        self._broadcasts.queue(encode(claim), name)

    def _is_reclaimable(self, known: NodeState, now: float) -> bool:
        after_s = self._profile.dead_node_reclaim_s
        return known.state is State.DEAD and 0 < after_s < self._members.gone_for_s(known.node, now)


def announcement(node: NodeState) -> Alive:
    """Return the alive message that announces a table entry."""
    return Alive(
        incarnation=node.incarnation,
        node=node.node,
        address=node.address,
        meta=node.meta,
        versions=node.versions,
    )
