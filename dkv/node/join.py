"""Joins a new node to a cluster, and checks that a restarted node is still a member.

A new node finds the cluster's members through gossip, and repeats its join request until it is admitted. After that it
sends a join request only to report a new address. Sending it routinely would add the node again after it had been
removed.

A node with ``--join`` never creates a new cluster, unless it is the first of ``--initial-members``. For a node without
``--join``, the module ``founding`` makes that decision.

Invariant: a node concludes that it was removed only from a member list that a linearizable read has confirmed.
"""

import asyncio
import logging
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import NamedTuple

import msgspec

import dkv
from dkv.cluster.discovery import Gossip, Sighting, sightings
from dkv.cluster.identity import Identity
from dkv.cluster.member_queries import Call, current_nodes
from dkv.cluster.upgrade import check_peers
from dkv.directory import JoinAnswer, JoinRequest, MemberInfo
from dkv.errors import DkvError, MembershipRefused, Outcome, StartupError
from dkv.gossip.agent.views import MemberView
from dkv.gossip.wire.internal_queries import Status
from dkv.kv import features
from dkv.node.status import Components
from dkv.protocol.addresses import Address
from dkv.protocol.levels import Level
from dkv.runtime.clock import Clock


class Found(NamedTuple):
    """The result of ``search``: the REST addresses to which a join request can be sent.

    If there are none, ``problem`` explains why, for the operator.
    """

    rest: tuple[str, ...] = ()
    problem: str = ""


def search(views: Iterable[MemberView], me: str, targets: Collection[Address]) -> Found:
    """Find the cluster members to which a new node can send its join request, in gossip's member list ``views``.

    ``me`` is this node's name. ``targets`` are the addresses given with ``--join``. If gossip shows several clusters,
    these addresses determine which one to join.
    """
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
            "without --join, and bootstraps it; or else all of --initial-members have to run."
        )
    settled = [node for node in settled if not node.yields] or settled
    named = {view.name for view in others if tuple(view.address) in {tuple(target) for target in targets}}
    cluster = _one_cluster([node for node in settled if node.member.name in named]) or _one_cluster(settled)
    if cluster is None:
        return Found(
            problem=f"there are several clusters in this gossip pool ({_clusters(settled)}): name one in --join."
        )
    return Found(rest=tuple(node.member.rest for node in settled if node.cluster == cluster))


def awaited(views: Iterable[MemberView], initial_members: Sequence[str]) -> list[str] | None:
    """Return the names of the nodes that must still appear in gossip before a new cluster may be created.

    Returns None if a cluster is already running. The first of the ``initial_members`` creates the cluster. It waits for
    all initial members, and also for any failed node that gossip shows as a member of an existing cluster. A majority
    is not enough, because any missing node may hold the only remaining copy of the data.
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
"""The timeout for one request. A join is answered only once the joiner's entry in the member list is committed."""

RETRY_S = 0.25
"""The pause between two rounds of join requests. An election takes about a second."""

POLLS_PER_RETRY = 10
"""How many times a joining node checks for progress during one pause of ``RETRY_S``, so that it can continue early.

Progress means that gossip has found a cluster, or that the node has become a voter.
"""

COMPLAIN_S = 5.0
"""The first interval between the warnings that a node logs while it waits to join or found a cluster."""
COMPLAIN_S_MAX = 60.0
"""The maximum interval between a waiting node's warnings. The interval starts at ``COMPLAIN_S`` and doubles."""

REFUSED_MAX = 20
"""The number of refused join requests after which the node gives up starting. That many take 5 s.

The node retries because a refusal may be temporary. Another membership change may be in progress, or the cluster may
not know yet that the previous node with this name is dead.
"""

LOST_S = 10.0
"""How long a node goes without a leader before it asks the other members whether it is still a member."""

NEWER_MEMBERS_MAX = 3
"""The maximum number of extra nodes that a node without a leader asks whether it is still a cluster member.

It first asks the members that it has on record. The extra nodes are those that it knows only from gossip. A few are
enough, because any serving node can answer.
"""

ASK_AGAIN_S = 2.0
"""How long a restarted node goes without a leader before it reports its new address, if it has one."""

POLL_INTERVAL_S = 1.0
"""How often a node checks whether it still has a leader, once it is a voter that has caught up."""

REMOVED = "this node was removed from the cluster; to come back it needs an empty --data-dir and --join"

log = logging.getLogger(__name__)


class _Warnings:
    """Logs warnings, at growing intervals, that say what a starting node is waiting for."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._pause_s = COMPLAIN_S
        self._due = clock.now() + COMPLAIN_S

    def make(self, text: str) -> None:
        if self._clock.now() >= self._due:
            self._pause_s = min(2 * self._pause_s, COMPLAIN_S_MAX)
            self._due = self._clock.now() + self._pause_s
            log.warning("%s", text)


class Joiner:
    """Makes a node's requests about its own membership: first ``join``, and then ``maintain_membership``."""

    def __init__(self, me: MemberInfo, targets: Sequence[Address], gossip: Gossip, call: Call, clock: Clock) -> None:
        """Create the joiner. ``targets`` are the gossip addresses of cluster members, as given with ``--join``."""
        self._me = me
        self._targets = targets
        self._gossip = gossip
        self._call = call
        self._clock = clock
        self.feature_level = features.FIRST
        """The cluster's feature level, valid once ``join`` has returned."""

    async def should_found(self, initial_members: Sequence[str]) -> bool:
        """Return whether this node, whose data directory is empty, should create a new cluster.

        Only the first node in ``initial_members`` may do so, and all others get False at once. The first node waits
        here. It gets True when gossip shows all initial members, and False when gossip shows an existing cluster.
        """
        if not initial_members or initial_members[0] != self._me.name:
            return False
        warnings = _Warnings(self._clock)
        while missing := awaited(self._gossip.members(), initial_members):
            warnings.make(
                f"no cluster is created until all of --initial-members are there: waiting for {', '.join(missing)}"
            )
            await asyncio.sleep(RETRY_S)
        return missing is not None

    async def join(self, *, returns: bool = False) -> Identity:
        """Send join requests until the cluster admits this node, and return the identity that the node must store.

        The data directory must be empty. Raises ``StartupError`` if the node gives up.

        Set ``returns`` if this node is a former member that is coming back. It then keeps retrying however often it is
        refused, because its name is known to be its own, and another membership change may block it for a long time.
        """
        answer = await self._ask_until_let_in(returns)
        self.feature_level = answer.feature_level
        log.info("admitted to cluster %s by %s", answer.cluster, answer.leader)
        return Identity(cluster=answer.cluster, name=self._me.name, identity=self._me.identity, founder=answer.founder)

    async def _ask_until_let_in(self, returns: bool) -> JoinAnswer:
        refused = 0
        warnings = _Warnings(self._clock)
        # The last member that refused, which is asked again if gossip shows no members. That happens to a node whose
        # name is taken, because it pauses its gossip agent.
        refuser: tuple[str, ...] = ()
        while True:
            found = search(self._gossip.members(), self._me.name, self._targets)
            check_peers(seen for seen in sightings(self._gossip.members()) if seen.member.rest in found.rest)
            problem = found.problem
            for target in found.rest or refuser:
                try:
                    return await self._ask(target)
                except MembershipRefused as error:
                    refused = refused + 1
                    refuser = (target,)
                    if refused >= REFUSED_MAX and not returns:
                        raise StartupError(f"{target} refused this node's join request: {error.message}") from None
                    problem = error.message
                    break  # The leader refused, and the other members would only redirect to it.
                except DkvError as error:
                    if not error.retryable and error.outcome is Outcome.NOT_APPLIED:
                        raise StartupError(f"{target} refused this node's join request: {error.message}") from None
                    problem = error.message
            warnings.make(f"not admitted yet, retrying: {problem}")
            await _pause(
                None if found.rest else lambda: search(self._gossip.members(), self._me.name, self._targets).rest
            )

    async def _ask(self, target: str) -> JoinAnswer:
        """Send a join request to ``target``, following redirects to the leader."""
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
        raise MembershipRefused("The join request failed, because the leader keeps changing.")

    async def maintain_membership(
        self, components: Components, settled: asyncio.Event, stop: Callable[[str], None]
    ) -> None:
        """Watch this node's membership for as long as it runs, and call ``stop`` if it was removed.

        ``settled`` is set once the node has caught up, is listed with its current addresses, and is a voter.
        """

        def votes() -> bool:
            return components.replica.leader is not None and self._me.identity in components.replica.voters

        heard = asked = self._clock.now()
        while True:
            had_vote = votes()
            if components.replica.leader is not None:
                heard = asked = self._clock.now()
            elif not settled.is_set() and self._clock.now() - asked > ASK_AGAIN_S:
                await self._report_new_address(components)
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
            if settled.is_set():
                await asyncio.sleep(POLL_INTERVAL_S)
            else:
                await _pause(None if had_vote else votes)

    async def _settle(self, components: Components, settled: asyncio.Event, stop: Callable[[str], None]) -> None:
        deadline = self._clock.now() + CALL_S
        await components.store.read([], Level.LINEARIZABLE, deadline=deadline)
        components.membership.caught_up()
        row = components.directory.row(self._me.identity)
        if components.replica.is_leader:
            await components.membership.write_me(deadline)
            # Raise the feature level now, so that a new cluster has all features from its first request on.
            await components.membership.advance(deadline)
            settled.set()
        elif row is None:
            stop(REMOVED)
        elif row != self._me:
            if (leader := components.directory.hint(components.replica.leader)) is not None:
                await self._ask(leader.rest)
        elif self._me.identity in components.replica.voters:
            settled.set()

    async def _report_new_address(self, components: Components) -> None:
        """If this node is still a member but its Raft address has changed, report the new address with a join request.

        Nothing is sent if the address is unchanged, because the peers then connect by themselves. Normally gossip
        spreads a new address sooner than this request. The request is needed if gossip is blocked.
        """
        me = self._me
        has_moved = any(
            each.identity == me.identity and each.raft != me.raft for each in components.directory.members()
        )
        if not has_moved or not await self._is_listed(components):
            return
        for member in components.directory.members():
            if member.identity == self._me.identity:
                continue
            try:
                await self._ask(member.rest)
                return
            except DkvError as error:
                log.info("the join request to %s has not succeeded yet: %s", member.name, error)

    async def _is_listed(self, components: Components) -> bool | None:
        """Ask the other members whether this node is still a member of the cluster.

        False means that this node was removed while it was unreachable. None means that no other member could confirm
        that its member list is current.
        """
        for member in self._possible_members(components):
            try:
                known = await current_nodes(self._call, member.rest, self._clock.now() + CALL_S)
            except (DkvError, msgspec.ValidationError) as error:
                log.info("%s cannot say whether this node is still a member: %s", member.name, error)
                continue
            if known.cluster == components.cluster:
                return any(other.identity == self._me.identity for other in known.members)
        return None

    def _possible_members(self, components: Components) -> list[MemberInfo]:
        """Return the nodes to ask about this node's membership: the other known members, then a few found by gossip.

        The nodes from gossip are needed because all members that this node knows may have left the cluster.
        """
        known = components.directory.members()
        identities = {self._me.identity, *(member.identity for member in known)}
        alive = [each for each in sightings(self._gossip.members()) if each.is_alive]
        ours = [each.member for each in alive if each.cluster == components.cluster]
        newer = [member for member in ours if member.identity not in identities]
        return [member for member in known if member.identity != self._me.identity] + newer[:NEWER_MEMBERS_MAX]


async def _pause(can_go_on: Callable[[], object] | None) -> None:
    """Sleep for ``RETRY_S``, or until ``can_go_on`` returns something true."""
    for _ in range(POLLS_PER_RETRY):
        await asyncio.sleep(RETRY_S / POLLS_PER_RETRY)
        if can_go_on is not None and can_go_on():
            return
