"""Changes the cluster's members: the leader updates the directory and the voters together, one change at a time.

The *directory* is the replicated member list, with one row (an internal key of the store) for each member's addresses.
Changes are requested by operators, by joining nodes and by ``autopilot_runner``.

Invariants: a joining member gets its directory row first and its vote last. A leaving member loses its vote first and
its row last. So a voter's address is always known. After a removal, a majority of the remaining voters is always alive.
Each step is idempotent, so a change that a crash interrupts is finished by requesting it again.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager
from typing import TYPE_CHECKING, Protocol

from dkv.cluster.autopilot import Picture, refusal_to_remove
from dkv.cluster.discovery import Gossip, Sighting, sightings
from dkv.cluster.identity import is_origin_of, origin_of, replaces
from dkv.cluster.member_queries import Call
from dkv.cluster.moves import Moves
from dkv.cluster.peer_addresses import PeerAddresses
from dkv.cluster.upgrade import check_version, lagging
from dkv.directory import Directory, JoinAnswer, JoinRequest, MemberInfo, checked, encode, key_of, members_in, name_in
from dkv.errors import (
    DkvError,
    MembershipRefused,
    NotReady,
    Outcome,
    RouteNotFound,
    Timeout,
    UnknownOutcome,
    UpgradePending,
)
from dkv.gossip.wire.internal_queries import Status
from dkv.kv import features, settings
from dkv.kv.commands import Command, Op, Row
from dkv.kv.state_machine import KeyValue
from dkv.placement.table import Placement
from dkv.protocol.progress import Progress, steps
from dkv.raft.contracts import GroupId, NodeId
from dkv.raft.host import Host
from dkv.raft.status import Role
from dkv.raft.storage.space import Room
from dkv.runtime.clock import Clock
from dkv.runtime.logs import Reminders
from dkv.store.group import GroupStore

if TYPE_CHECKING:
    from dkv.raft.replica import Replica

CALL_PAUSE_S = 0.5
"""The minimum time between two attempts to contact, by gossip, members that seem to have lost their data."""

LIVE_S = 2.0
"""A voter counts as alive if it has answered the leader within ``LIVE_S``, which exceeds ``check_quorum_s`` (1.2 s)."""

LINKS_CHECK_S = 1.0
"""How often a node checks whether it can close its connections to nodes that are not in its member list."""

RETRY_S = 0.05
"""The pause before retrying an operation that another change or an election has blocked."""

log = logging.getLogger(__name__)


class Links(Protocol):
    """What ``Membership`` needs of the links to the other nodes."""

    def set_addresses(self, addresses: Mapping[NodeId, str]) -> None: ...
    def is_up(self, node: NodeId) -> bool: ...
    def is_caller(self, node: NodeId) -> bool: ...


class Membership:
    """Adds, promotes, demotes and removes members, and keeps this node connected to the current members.

    It also does two other things that must not overlap with a change of members. It raises the *feature level*, the set
    of features that all members support, and it turns on sharding. ``follow`` must be called after each iteration of
    the Raft loop.
    """

    def __init__(
        self,
        host: Host,
        replica: Replica[KeyValue],
        store: GroupStore,
        directory: Directory,
        links: Links,
        gossip: Gossip,
        *,
        cluster: str,
        founder: NodeId,
        clock: Clock,
        call: Call,
        remember: Callable[[list[MemberInfo]], None],
        moves: Moves,
        record_not_alone: Callable[[], None] | None = None,
        value_bytes_max: int = 0,
    ) -> None:
        """The callback ``remember`` saves the list of members to disk, for the node's next start.

        The callback ``record_not_alone`` is given only if this node has created its cluster and is still its only
        member. It is called before the first other node is admitted, and records on disk that this is no longer so.
        """
        self._host = host
        self._replica = replica
        self._store = store
        self._directory = directory
        self._links = links
        self._gossip = gossip
        self._cluster = cluster
        self._founder = founder
        self._clock = clock
        self._call = call
        self._remember = remember
        self.moves = moves
        self._group = replica.group
        self._change = asyncio.Lock()
        self._leaving: list[str] = []
        """The names of the nodes to be removed: one item for each request to leave or remove that is open at
        this node.
        """
        self._sightings: list[Sighting] = []
        self._call_at = float("-inf")
        self._rows: Mapping[str, Row] = {}
        self._addresses = PeerAddresses()
        self._links_check: asyncio.TimerHandle | None = None
        self._removed: set[NodeId] = set()
        """The members that were removed from the cluster, but that gossip does not yet list as having left.

        They still have to be marked as "left" in gossip. Every node tracks them, not only the leader, since the leader
        may restart before it has done so.
        """
        self._closed = False
        self._record_not_alone = record_not_alone
        self._value_bytes_max = value_bytes_max
        self._gives_way = False
        self._reminders = Reminders()
        self.has_news = asyncio.Event()
        """Set when the directory or gossip's members change. The autopilot clears it."""
        self.evacuate: Callable[[NodeId, float], Awaitable[None]] | None = None
        """The callback that moves a member's replicas to other nodes, before that member is removed from a sharded
        cluster.

        It concerns all Raft groups except the one that holds the member list. It is called before the member loses its
        vote in that group.
        """
        self.groups: Callable[[], Mapping[GroupId, Placement]] = dict
        """Returns the nodes of each Raft group, as the placement table has them."""
        self.transfer_leadership: Callable[[float], Awaitable[None]]
        """The callback that hands the leadership to another node, when this node is the leader and wants to leave.

        It takes a deadline. No transfer is made while all other voters are leaving too.
        """

    # ---- following the directory and gossip

    def follow(self) -> None:
        """Update the member list and the connections to peers, after Raft has applied log entries.

        This is cheap if the store's internal keys, which hold the member list, have not changed.
        """
        if self._replica.machine.system is not self._rows:
            self._removed.update(member.identity for member in members_in(self._rows))
            self._rows = self._replica.machine.system
            self._removed.difference_update(member.identity for member in members_in(self._rows))
            self._directory.follow(members_in(self._rows), complete=False)
            self._hear()
            self._force_leave()
            self.refresh()

    def on_gossip_change(self) -> None:
        """Update the directory from gossip's members, and warn of nodes that belong to other clusters."""
        self._sightings = sightings(self._gossip.members())
        self.has_news.set()
        if self._hear():
            self.refresh()
        else:
            self.update_links()
        self._force_leave()
        self._warn_of_foreign_nodes([each for each in self._sightings if each.cluster not in ("", self._cluster)])

    def _hear(self) -> bool:
        """Tell the member list (``Directory``) which members are alive in gossip. Return whether that has changed.

        A process that runs on an outdated copy of a member's data directory does not count as that member
        (``dkv.cluster.moves``).
        """
        ours = [each for each in self._sightings if each.cluster == self._cluster]
        if self._directory.is_complete:
            self.moves.follow(members_in(self._replica.machine.system), ours)
        alive = []
        for each in ours:
            if not each.is_alive:
                continue
            if not self.moves.is_left_behind(each):
                alive.append(each.member)
            elif self._reminders.is_due(each.member, self._clock.now()):
                log.warning("%s", _why_kept_out(each.member))
        return self._directory.hear(alive)

    def _warn_of_foreign_nodes(self, strangers: list[Sighting]) -> None:
        """Log a warning for each node of another cluster, such as one that was wiped and started without --join."""
        for each in strangers:
            if replaces(each.cluster, self._cluster) or replaces(self._cluster, each.cluster):
                # A recovery replaced one of the two clusters: ``dkv.node.replacement`` stops its nodes and logs why.
                continue
            if not self._reminders.is_due(each.member.identity, self._clock.now()):
                continue
            advice = "If they are to have nothing in common, give each its own --gossip-label."
            has_same_origin = origin_of(each.cluster) == origin_of(self._cluster) != ""
            if (
                has_same_origin
                or is_origin_of(each.cluster, self._cluster)
                or is_origin_of(self._cluster, each.cluster)
            ):
                advice = "A restore makes a cluster of its own. Run dkv status on all nodes to see which of them serve."
            elif self._directory.named(each.member.name):
                advice = (
                    "It has the same name as one of our members. If it lost its data, it rejoins automatically, "
                    "unless other nodes have joined its cluster. In that case stop it, move its --data-dir away, and "
                    "start it with --join."
                )
            log.warning(
                "%s, at %s, belongs to another cluster (%s, ours is %s): it takes part in our gossip, but shares no "
                "data with us. %s",
                *(each.member.name, each.member.rest, each.cluster, self._cluster, advice),
            )

    def on_foreign_peer(self, identity: NodeId) -> None:
        """Handle a connection to the member ``identity`` that reached a node which is not in this cluster.

        The member has probably lost its data and restarted. It then no longer knows this cluster, and would never
        contact it. So this node contacts it by gossip.
        """
        alive = [each.member for each in self._sightings if each.is_alive]
        called = any(each.name == name_in(identity) and each.identity != identity for each in alive)
        if not called and self._clock.now() >= self._call_at:
            self._call_at = self._clock.now() + CALL_PAUSE_S
            self._gossip.call(name_in(identity))

    def on_link_up(self, identity: NodeId) -> None:
        """Contact a member by gossip if its link is up but gossip considers it failed.

        Gossip by itself retries failed members only every 30 s.
        """
        if any(each.member.identity == identity and each.status is Status.FAILED for each in self._sightings):
            self._gossip.call(name_in(identity))

    def caught_up(self) -> None:
        """Record that this node has caught up with the Raft log, so that its replicated member list is current.

        From then on, the list of members that an earlier run saved to disk is ignored.
        """
        self._directory.follow(members_in(self._replica.machine.system), complete=True)
        self._hear()
        self.refresh()

    def refresh(self) -> None:
        """Update the links, and save the members to disk."""
        if self._closed:
            return
        self.update_links()
        self._remember(self._directory.members())
        self.has_news.set()

    def update_links(self) -> None:
        """Update the set of nodes to which this node connects. Also call this when another node has connected to this
        one.
        """
        if self._closed:
            return
        members = {member.identity: member.raft for member in self._directory.members()}
        gossiped = [each.member for each in self._sightings]
        callers = {node.identity: node.raft for node in gossiped if self._links.is_caller(node.identity)}
        addresses = self._addresses.update(members, callers, self._clock.now())
        self._links.set_addresses(addresses)
        if self._links_check is not None:
            self._links_check.cancel()
        if addresses != members:
            self._links_check = asyncio.get_running_loop().call_later(LINKS_CHECK_S, self.update_links)

    def close(self) -> None:
        """Make this object ignore later timers and gossip events.

        Called at shutdown, because handling them would need the node's peer connections and its disk thread, which are
        being stopped.
        """
        self._closed = True

    # ---- joining

    async def join(self, request: JoinRequest, deadline: float) -> JoinAnswer:
        """As the leader, add a joining node to the replicated member list. The autopilot gives it a vote later.
        Idempotent.
        """
        self._require_leader()
        joiner = checked(MemberInfo(request.identity, request.name, request.rest, request.raft))
        async with self._one_change(deadline) as progress:
            check_version(joiner.name, request.version, self._replica.machine.feature_level)
            await self._refuse_copy(joiner, deadline)
            self._record_multi_node()
            # Write the founder's own row before another node can take the leadership from it.
            await self.write_me(deadline)
            for former in self._directory.named(joiner.name):
                if former.identity != joiner.identity:
                    await self._replace(former, deadline, progress)
            if self._directory.row(joiner.identity) != joiner:
                await self._write_row(joiner, deadline)
                log.info("%s joins as %s", joiner.name, joiner.identity)
        return JoinAnswer(self._cluster, self._founder, self._replica.leader, self._replica.machine.feature_level)

    async def _refuse_copy(self, joiner: MemberInfo, deadline: float) -> None:
        """Refuse a joining node that runs on a copy of a member's data directory.

        One case is a member that joins from a new address while it still answers at its old one. The two processes
        could vote twice. The other case is a copy that was made before the member's last change of address. Such a copy
        lacks the member's later votes and writes.
        """
        if any(each.member == joiner and self.moves.is_left_behind(each) for each in self._sightings):
            raise MembershipRefused(_why_kept_out(joiner))
        known = self._directory.find(joiner.identity)
        if known is None or known.raft == joiner.raft:
            return
        await self._wait_as_leader(lambda: joiner.identity not in self._awaited(), deadline)
        if joiner.identity in self._live():
            raise MembershipRefused(
                f"{joiner.identity} still answers at {known.raft}. Nothing was changed; if its data directory was "
                "copied, stop one of the two nodes."
            )

    @property
    def is_alone(self) -> bool:
        """Whether this node founded the cluster, and no other node has ever been a member."""
        # An older version admits members without recording that, so the rows are checked as well.
        rows = {member.identity for member in members_in(self._rows)}
        return self._record_not_alone is not None and not rows - {self._directory.me.identity}

    def _record_multi_node(self) -> None:
        if self._gives_way:
            raise NotReady("This node is about to join another cluster. Nothing was changed; retry in a moment.")
        if self._record_not_alone is not None:
            self._record_not_alone()
            self._record_not_alone = None

    def give_way(self) -> bool:
        """Stop admitting new members, so that this single node can abandon its cluster and join another.

        Returns False, and changes nothing, if the cluster has ever had another member, or a change of members is in
        progress.
        """
        self._gives_way = self._gives_way or (self.is_alone and not self.is_changing)
        return self._gives_way

    async def write_me(self, deadline: float) -> None:
        """Write this node's own entry in the member list if it is missing or outdated.

        It is missing at a node that has just founded the cluster, and outdated at a leader whose address has changed.
        """
        if self._directory.row(self._directory.me.identity) != self._directory.me:
            await self._write_row(self._directory.me, deadline)

    async def _replace(self, former: MemberInfo, deadline: float, progress: Progress) -> None:
        if former.identity == self._directory.me.identity or self._links.is_up(former.identity):
            raise MembershipRefused(
                f"A node named {former.name} is alive in this cluster, at {former.rest}. Nothing was changed; "
                "choose another name, or stop that node first."
            )
        log.warning("%s is rejoining without its data: removing its former identity %s", former.name, former.identity)
        await self._drop(former.identity, deadline, progress)

    async def promote(self, identity: NodeId, deadline: float) -> None:
        """Give a member a vote once it has caught up. Other changes may run meanwhile, and removing the member cancels
        this.
        """
        async with self._one_change(deadline):
            if self._directory.row(identity) is None:
                raise MembershipRefused(f"{identity} was removed before it became a voter.")
        await self._host.add_voter(self._group, identity, deadline)

    async def demote(self, identity: NodeId, deadline: float) -> None:
        """Remove a failed voter's vote. It stays in the member list, so it is promoted again if it returns."""
        voters = self._replica.voters
        async with self._one_change(deadline):
            await self._check_removal(identity, deadline)
            if self._replica.voters != voters or identity in self._live():
                raise MembershipRefused(f"The voters have changed, or {identity} has returned. Nothing was changed.")
            await self._host.remove_voter(self._group, identity, deadline)

    # ---- upgrades

    def lagging(self, level: int = features.USUAL) -> Mapping[str, str]:
        """Return the members that keep the cluster from enabling the features of ``level``, each with the reason.

        The keys are member names, and a reason is for example that the member runs an older version. The result is
        empty once the cluster has reached that level.
        """
        if self._replica.machine.feature_level >= level:
            return {}
        members = {member.identity for member in members_in(self._rows)}
        return lagging(self._replica.me, {*members, *self._replica.status().voters}, self._sightings, level)

    async def advance(self, deadline: float) -> None:
        """As the leader, enable the cluster's next level of features, if the versions of all members support it.

        Also raises the cluster's size limit for values to this node's ``value_bytes_max``, if that is higher.
        """
        if self._value_bytes_max > self._replica.machine.value_bytes_max:
            setting = Command(Op.SET, settings.VALUE_BYTES_MAX_KEY, str(self._value_bytes_max))
            await self._store.write([setting], deadline=deadline)
        if self._next_level() is None:
            return
        async with self._one_change(deadline):  # Otherwise a node of an older version might be admitted meanwhile.
            if (level := self._next_level()) is not None:
                await self._write_level(level, deadline)

    def _next_level(self) -> int | None:
        higher = [level for level in features.AUTOMATIC if level > self._replica.machine.feature_level]
        return next((level for level in higher if not self.lagging(level)), None)

    async def begin_sharding(self, commands: Sequence[Command], deadline: float) -> None:
        """Raise the feature level for sharding, then write ``commands``, which create the table of slots and groups.

        Raises ``UpgradePending`` if a member's version cannot shard.
        """
        async with self._one_change(deadline):
            self._require_support(features.SHARDED, "Sharding")
            if self._replica.machine.feature_level <= features.SHARDED:
                await self._store.write([Command(Op.SET, features.KEY, str(features.SHARDED))], deadline=deadline)
            await self._store.write(commands, deadline=deadline)
            log.info("the cluster is sharded from now on")

    async def raise_level(self, level: int, feature: str, deadline: float) -> bool:
        """Raise the cluster's feature level to the one that ``feature`` needs. Return False if it was that high before.

        Raises ``UpgradePending`` if a member may lack the feature.
        """
        if self._replica.machine.feature_level >= level:
            return False
        async with self._one_change(deadline):
            if self._replica.machine.feature_level >= level:
                return False
            self._require_support(level, feature)
            await self._write_level(level, deadline)
        return True

    def _require_support(self, level: int, feature: str) -> None:
        if behind := self.lagging(level):
            reasons = "; ".join(f"{name}: {why}" for name, why in behind.items())
            version = features.first_version(level)
            raise UpgradePending(f"{feature} needs version {version} at every member ({reasons}). Nothing was changed.")

    async def _write_level(self, level: int, deadline: float) -> None:
        await self._store.write([Command(Op.SET, features.KEY, str(level))], deadline=deadline)
        log.info("raising the cluster to feature level %s", level)

    # ---- leaving

    @property
    def is_removed(self) -> bool:
        """Whether this node has been removed from the cluster: it has lost its vote, and is gone from the member list.

        Losing the vote alone is not enough, because the node can still get it back. That happens if it was only
        demoted, or if a failure of the leader interrupted its removal.
        """
        return self._replica.role() is Role.REMOVED and self._directory.row(self._replica.me) is None

    @property
    def is_leaving(self) -> bool:
        return self.is_being_removed(self._directory.me.identity)

    def is_being_removed(self, identity: NodeId) -> bool:
        """Whether a request to remove the node ``identity``, or its own request to leave, is open at this node."""
        return name_in(identity) in self._leaving

    async def remove(self, name: str, deadline: float) -> None:
        """As the leader, remove the node ``name`` from the voters and from the member list.

        A node that has lost its data and rejoined can be listed under several identities. All of them are removed.
        """
        self._require_leader()
        with self._marked_as_leaving(name):
            async with self._one_change(deadline) as progress:
                identities = {member.identity for member in self._directory.named(name)}
                identities |= {voter for voter in self._replica.voters if name_in(voter) == name}
                if not identities:
                    raise RouteNotFound(f"No member is named {name}; GET /nodes lists them. Nothing was changed.")
                for identity in sorted(identities):
                    await self._drop(identity, deadline, progress)

    async def expel(self, identity: NodeId, deadline: float) -> None:
        """Remove the member with exactly this ``identity`` from the voters and from the member list.

        Unlike ``remove``, this keeps other members with the same name, such as the same node after it has rejoined with
        an empty disk.
        """
        async with self._one_change(deadline) as progress:
            await self._drop(identity, deadline, progress)

    async def leave(self, deadline: float) -> None:
        """Remove this node from the cluster: transfer the leadership if it leads, then ask the leader to remove it."""
        with self._marked_as_leaving(self._directory.me.name):
            await self._ask_until_removed(deadline)

    @contextmanager
    def _marked_as_leaving(self, name: str) -> Iterator[None]:
        self._leaving.append(name)
        try:
            yield
        finally:
            self._leaving.remove(name)

    async def _ask_until_removed(self, deadline: float) -> None:
        me = self._directory.me
        progress = Progress()
        while True:
            try:
                if self._replica.is_leader:
                    await self._step_down_to_leave(deadline)
                leader = self._directory.hint(self._replica.leader)
                if leader is not None and leader.id != me.name:
                    await self._call(leader.rest, "DELETE", f"/nodes/{me.name}", None, deadline)
                    return
            except RouteNotFound:
                return  # An earlier attempt succeeded, though its answer did not arrive.
            except DkvError as error:
                if not error.retryable and not isinstance(error, UnknownOutcome):
                    raise progress.judge(error) from None
                if error.outcome is Outcome.UNKNOWN:
                    progress.took_effect("An earlier attempt may yet remove this node; GET /nodes lists the members.")
                log.info("retrying the request to leave: %s", error)
            if self._clock.now() + RETRY_S > deadline:
                raise Timeout(self._why_still_member())
            await asyncio.sleep(RETRY_S)

    def _why_still_member(self) -> str:
        others = [placement for group, placement in self.groups().items() if group != self._group]
        if self._replica.leader is not None and any(self._replica.me in placement.hosts for placement in others):
            return (
                "This node's replicas have not moved to other nodes yet; dkv shards shows them. Retry within a minute "
                "to finish, or the node stays a member and gets them back."
            )
        return "This node timed out waiting for a leader to remove it; retry."

    async def _step_down_to_leave(self, deadline: float) -> None:
        """Prepare this leader for leaving the cluster, by transferring its leadership to another node.

        It first waits for any removals that were requested earlier, and checks that the cluster can do without this
        node.
        """
        async with self._one_change(deadline):
            await self._check_removal(self._replica.me, deadline)
            await self.transfer_leadership(deadline)

    async def _drop(self, identity: NodeId, deadline: float, progress: Progress) -> None:
        effect = f"The removal of {identity} has begun; retry to finish."
        if identity == self._replica.me and len(self._replica.voters) > 1:
            text = "The leader cannot remove itself: POST /leave to it, or transfer its leadership first."
            raise MembershipRefused(f"{text} Nothing was changed.")
        await self._check_removal(identity, deadline)
        is_voter = identity in self._replica.voters
        if is_voter and self.evacuate is not None:
            await self.evacuate(identity, deadline)
            await self._check_removal(identity, deadline)  # Moving replicas takes time, in which a voter may fail.
        await self._host.remove_voter(self._group, identity, deadline)
        if is_voter:
            progress.took_effect(effect)
        if self._directory.row(identity) is not None:
            await self._store.write([Command(Op.DELETE, key_of(identity))], deadline=deadline)
            progress.took_effect(effect)
        log.info("%s is no longer a member", identity)
        self.follow()

    async def _check_removal(self, identity: NodeId, deadline: float) -> None:
        """Raise ``MembershipRefused`` unless a majority of the other voters has answered this leader lately."""

        def why_not() -> str | None:
            voters = self._replica.voters
            return refusal_to_remove(identity, voters, self._live()) if identity in voters else None

        def can_decide() -> bool:
            return not self._replica.voter_changes.is_pending and (why_not() is None or not self._awaited())

        await self._wait_as_leader(can_decide, deadline)
        refusal = why_not()
        if refusal is not None:
            raise MembershipRefused(refusal)

    def _force_leave(self) -> None:
        """Mark removed members as "left" in gossip, so that gossip stops trying to reach them.

        This works only for members that gossip reports as failed. A member that died just before its removal still
        counts as alive there, so it is marked by a later call.
        """
        removed = [each for each in self._sightings if each.member.identity in self._removed]
        self._removed = {each.member.identity for each in removed if each.status not in (Status.FAILED, Status.LEFT)}
        for each in removed:
            if each.status is Status.FAILED:
                self._gossip.force_leave(each.member.name)

    # ---- shared

    @property
    def is_changing(self) -> bool:
        """Whether a membership change is in progress.

        The autopilot must wait meanwhile. Otherwise it could give the vote back to a member that is being removed.
        """
        return self._change.locked()

    def picture(self) -> Picture:
        """Return a snapshot of the members, voters, links and gossip, from which the autopilot decides."""
        members = [member.identity for member in self._directory.members()]
        return Picture(
            me=self._replica.me,
            cluster=self._cluster,
            members=[identity for identity in members if self._directory.row(identity) is not None],
            voters=self._replica.status().voters,
            linked=[identity for identity in members if self._links.is_up(identity)],
            live=self._live() | self._awaited(),
            awaited=self._awaited(),
            sightings=self._sightings,
            groups={group: placement for group, placement in self.groups().items() if group != self._group},
        )

    def _live(self) -> set[NodeId]:
        status = self._replica.status()
        answering = {node for node, peer in status.peers.items() if peer.answered_within(LIVE_S)}
        return {status.me} | {node for node in answering if self._links.is_up(node)}

    def _awaited(self) -> set[NodeId]:
        """Return the peers that have not had time to answer this newly elected leader, so that they may be alive or
        dead.
        """
        peers = self._replica.status().peers
        return {node for node, peer in peers.items() if not peer.has_answered and peer.last_contact_s < LIVE_S}

    async def _write_row(self, member: MemberInfo, deadline: float) -> None:
        row = Command(Op.SET, key_of(member.identity), encode(member))
        await self._store.write([row], deadline=deadline)

    def _require_leader(self) -> None:
        if not self._replica.is_leader:
            raise self._store.not_leader()

    async def _wait_as_leader(self, condition: Callable[[], bool], deadline: float) -> None:
        self._require_leader()
        while not condition():
            self._host.space.check(needs=Room.UPKEEP)  # A leader with a full disk reads no answers.
            if self._clock.now() + RETRY_S > deadline:
                text = "The leader is still waiting for answers from the voters. Nothing was changed; try again."
                raise Timeout(text, outcome=Outcome.NOT_APPLIED)
            await asyncio.sleep(RETRY_S)
            self._require_leader()

    @asynccontextmanager
    async def _one_change(self, deadline: float) -> AsyncIterator[Progress]:
        """Run the ``with`` block as the only membership change, after all earlier changes have finished.

        It also waits for changes that no caller is waiting for any more, but that are still pending in the Raft log.
        Those come from requests that timed out, or from a former leader.
        """
        try:
            async with asyncio.timeout(max(0.0, deadline - self._clock.now())):
                await self._change.acquire()
        except TimeoutError:
            text = "Another change of the cluster's members is under way. Nothing was changed; try again."
            raise MembershipRefused(text) from None
        try:
            last_index = self._replica.status().last_index
            await self._wait_as_leader(lambda: self._replica.applied_index >= last_index, deadline)
            with steps() as progress:
                yield progress
        finally:
            self._change.release()


def _why_kept_out(copy: MemberInfo) -> str:
    return (
        f"The process at {copy.rest} is kept out, because it runs on a data directory from before {copy.name} moved. "
        f"Stop it, and start {copy.name} on the directory that it used last."
    )
