"""A node finds its place: it asks to be let in, or comes back.

Gossip tells it whom to ask. Whoever is told to join never founds, except the first of ``--initial-members``; whether a
node without ``--join`` may found, ``founding`` knows. Asking again is always safe, so it goes on until the node votes.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import NamedTuple

import msgspec

import dkv
from dkv.cluster.discovery import Gossip, Sighting, sightings
from dkv.cluster.identity import Identity
from dkv.cluster.membership import Call
from dkv.directory import JoinAnswer, JoinRequest, MemberInfo
from dkv.errors import DkvError, MembershipRefused, Outcome, StartupError
from dkv.gossip.agent.views import MemberView
from dkv.gossip.wire.internal_queries import Status
from dkv.kv import features
from dkv.node.status import Components
from dkv.protocol.addresses import Address
from dkv.protocol.levels import Level
from dkv.runtime.clock import Clock

# Whom a newcomer may ask to be let in, by what gossip shows; and if nobody, what is missing, for people.


class Found(NamedTuple):
    """``rest``: where to ask, REST addresses. ``problem``: why there are none."""

    rest: tuple[str, ...] = ()
    problem: str = ""


def search(views: Iterable[MemberView], me: str, targets: Collection[Address]) -> Found:
    """``me``: our own name. ``targets``: ``--join``."""
    others = [view for view in views if view.name != me and view.status is Status.ALIVE]
    if not others:
        return Found(problem=_nobody(targets))
    nodes = sightings(others)
    if not nodes:
        names = ", ".join(view.name for view in others)
        return Found(problem=f"gossip knows {names}, none of which is a node of dkv.")
    settled = [node for node in nodes if node.cluster]
    if not settled:
        names = ", ".join(node.member.name for node in nodes)
        return Found(
            problem=f"gossip knows {names}, but they belong to no cluster yet either: one node has to be started "
            "without --join, and founds it; or else all of --initial-members have to run."
        )
    named = {view.name for view in others if tuple(view.address) in {tuple(target) for target in targets}}
    cluster = _one_cluster([node for node in settled if node.member.name in named]) or _one_cluster(settled)
    if cluster is None:
        return Found(problem=f"there are several clusters in this gossip ({_clusters(settled)}): name one in --join.")
    return Found(rest=tuple(node.member.rest for node in settled if node.cluster == cluster))


def awaited(views: Iterable[MemberView], initial_members: Sequence[str]) -> list[str] | None:
    """For whom the first of the initial members still waits before it founds; None: there is a cluster already.

    It waits for all of them and not for a majority, because any one that is missing may hold the only data left.
    """
    nodes = sightings(views)
    if any(node.cluster and node.is_alive for node in nodes):
        return None
    empty = {node.member.name for node in nodes if node.is_alive}
    holders = [node.member.name for node in nodes if node.cluster]
    return sorted({*initial_members, *holders} - empty)


def _one_cluster(nodes: Iterable[Sighting]) -> str | None:
    clusters = {node.cluster for node in nodes}
    return clusters.pop() if len(clusters) == 1 else None


def _clusters(nodes: Sequence[Sighting]) -> str:
    members = {node.cluster: [each.member.name for each in nodes if each.cluster == node.cluster] for node in nodes}
    return "; ".join(f"{cluster}: {', '.join(names)}" for cluster, names in sorted(members.items()))


def _nobody(targets: Iterable[Address]) -> str:
    return (
        f"no member answers at {', '.join(map(str, targets))}. --join wants the gossip address of any member (its "
        "--gossip), not its REST or Raft address; a member with another --gossip-key or --gossip-label does not answer."
    )


CALL_S = 5.0
"""For one answer to a join: it is given once the directory row is committed."""

RETRY_S = 0.25
"""Between two rounds of asking: an election takes about a second."""

COMPLAIN_S, COMPLAIN_S_MAX = 5.0, 60.0
"""After so long a node that finds nobody says so, and then ever more seldom."""

REFUSED_MAX = 20
"""Refusals (another change under way, the former self not yet known to be dead) until the operator is told: 5 s."""

LOST_S = 10.0
"""Without a leader for so long, a node asks the others whether it still belongs to them."""

ASK_AGAIN_S = 2.0
"""Without a word of any leader for so long, a joiner asks to be let in again: the one that had promised it may have
lost the leadership before it sent anything, and its successor knows of no promise."""

LOOK_S = 1.0
"""How often a settled node looks whether it has lost the others."""

REMOVED = "this node was removed from the cluster; to come back it needs an empty --data-dir and --join"

log = logging.getLogger(__name__)


class _Complaints:
    """Says in the log what a start waits for, ever more seldom."""

    def __init__(self, clock: Clock) -> None:
        self._clock, self._pause_s = clock, COMPLAIN_S
        self._due = clock.now() + COMPLAIN_S

    def make(self, text: str) -> None:
        if self._clock.now() >= self._due:
            self._pause_s = min(2 * self._pause_s, COMPLAIN_S_MAX)
            self._due = self._clock.now() + self._pause_s
            log.warning("%s", text)


class Joiner:
    """Before and after the components exist: the questions that a node asks the members."""

    def __init__(self, me: MemberInfo, targets: Sequence[Address], gossip: Gossip, call: Call, clock: Clock) -> None:
        """``targets``: gossip addresses of members, from ``--join``."""
        self._me, self._targets, self._gossip = me, targets, gossip
        self._call, self._clock = call, clock
        self.feature_level = features.FIRST
        """The cluster's, once ``join`` has returned."""

    async def is_to_found(self, initial_members: Sequence[str]) -> bool:
        """For an empty data directory. The first of the initial members waits here until gossip has shown it."""
        if not initial_members or initial_members[0] != self._me.name:
            return False
        complaints = _Complaints(self._clock)
        while missing := awaited(self._gossip.members(), initial_members):
            complaints.make(
                f"no cluster is founded until all of --initial-members are there: waiting for {', '.join(missing)}"
            )
            await asyncio.sleep(RETRY_S)
        return missing is not None

    async def join(self, *, returns: bool = False) -> Identity:
        """For an empty data directory: who we are. A member that ``returns`` outlasts any number of refusals, since its
        name is its own, and another change of members may take long."""
        answer = await self._ask_until_let_in(returns)
        self.feature_level = answer.feature_level
        log.info("let into cluster %s by %s", answer.cluster, answer.leader)
        return Identity(cluster=answer.cluster, name=self._me.name, identity=self._me.identity, founder=answer.founder)

    async def _ask_until_let_in(self, returns: bool) -> JoinAnswer:
        refused, complaints = 0, _Complaints(self._clock)
        refuser: tuple[str, ...] = ()  # A node whose name is taken falls silent in gossip, and sees nobody any more.
        while True:
            found = search(self._gossip.members(), self._me.name, self._targets)
            problem = found.problem
            for target in found.rest or refuser:
                try:
                    return await self._ask(target)
                except MembershipRefused as error:
                    refused, refuser = refused + 1, (target,)
                    if refused >= REFUSED_MAX and not returns:
                        raise StartupError(f"{target} does not let this node in: {error.message}") from None
                    problem = error.message
                    break  # the leader has spoken; the others would only send us to it again
                except DkvError as error:
                    if not error.retryable and error.outcome is Outcome.NOT_APPLIED:
                        raise StartupError(f"{target} does not let this node in: {error.message}") from None
                    problem = error.message
            complaints.make(f"not let in yet, trying on: {problem}")
            await asyncio.sleep(RETRY_S)

    async def _ask(self, target: str) -> JoinAnswer:
        """At ``target``, or at the leader that it names."""
        me = self._me
        request = JoinRequest(me.identity, me.name, me.rest, me.raft, dkv.__version__)
        for _ in range(3):
            try:
                reply = await self._call(target, "POST", "/join", request, self._clock.now() + CALL_S)
                return msgspec.convert(reply, JoinAnswer)
            except DkvError as error:
                if error.leader is None or error.leader.rest == target:
                    raise
                target = error.leader.rest
        raise MembershipRefused("The leader changes too often to be asked.")

    async def reside(self, components: Components, settled: asyncio.Event, stop: Callable[[str], None]) -> None:
        """As long as the node runs. ``settled`` is set once it has caught up, is found where it is, and votes."""
        heard = asked = self._clock.now()
        while True:
            if components.replica.leader is not None:
                heard = asked = self._clock.now()
            elif not settled.is_set() and self._clock.now() - asked > ASK_AGAIN_S:
                await self._ask_again(components)
                asked = self._clock.now()
            elif self._clock.now() - heard > LOST_S:
                heard = self._clock.now()
                if await self._is_listed(components) is False:
                    stop(REMOVED)
            if not settled.is_set() and components.replica.leader is not None:
                try:
                    await self._settle(components, settled, stop)
                except DkvError as error:
                    log.info("not settled yet: %s", error)
            await asyncio.sleep(LOOK_S if settled.is_set() else RETRY_S)

    async def _settle(self, components: Components, settled: asyncio.Event, stop: Callable[[str], None]) -> None:
        deadline = self._clock.now() + CALL_S
        await components.store.read([], Level.LINEARIZABLE, deadline=deadline)
        components.membership.caught_up()
        row = components.directory.row(self._me.identity)
        if components.replica.is_leader:
            await components.membership.write_me(deadline)
            await components.membership.advance(deadline)  # a new cluster has all features from its first request on
            settled.set()
        elif row is None:
            stop(REMOVED)
        elif row == self._me and self._me.identity in components.replica.status().voters:
            settled.set()
        elif (leader := components.directory.hint(components.replica.leader)) is not None:
            await self._ask(leader.rest)

    async def _ask_again(self, components: Components) -> None:
        """Of a node that has no vote as far as it knows, or has moved. Other voters are dialled by their peers.

        Gossip tells of a move sooner, but not where it is blocked, nor to a leader of version 0.1.
        """
        me = self._me
        if me.identity in components.replica.status().voters:
            moved = any(
                each.identity == me.identity and each.raft != me.raft for each in components.directory.members()
            )
            if not moved or not await self._is_listed(components):
                return
        elif await self._is_listed(components) is False:
            return
        for member in components.directory.members():
            if member.identity == self._me.identity:
                continue
            try:
                await self._ask(member.rest)
                return
            except DkvError as error:
                log.info("%s does not let this node in yet: %s", member.name, error)

    async def _is_listed(self, components: Components) -> bool | None:
        """Whether the members that know a leader know us; None if there are none. If one of them does not, we were
        removed while nobody could tell us."""
        listed = None
        for member in components.directory.members():
            if member.identity == self._me.identity:
                continue
            try:
                view = await self._call(member.rest, "GET", "/nodes", None, self._clock.now() + CALL_S)
                known = msgspec.convert(view, _Nodes)
            except (DkvError, msgspec.ValidationError) as error:
                log.info("%s cannot say whether this node still belongs: %s", member.name, error)
                continue
            has_leader = any(other.leader for other in known.members)
            same = known.cluster == components.cluster
            if same and has_leader:
                if all(other.identity != self._me.identity for other in known.members):
                    return False
                listed = True
        return listed


class _Member(msgspec.Struct):
    identity: str
    leader: bool


class _Nodes(msgspec.Struct):
    """What we need of ``GET /nodes``."""

    cluster: str
    members: list[_Member]
