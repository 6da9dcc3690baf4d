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
"""How often a node checks whether it still needs its links to nodes that it does not list as members."""

RETRY_S = 0.05
"""The pause before retrying an operation that another change or an election has blocked."""

log = logging.getLogger(__name__)


class Links(Protocol):
    """What ``Membership`` needs of the links to the other nodes."""

    def set_addresses(self, addresses: Mapping[NodeId, str]) -> None: ...
    def is_up(self, node: NodeId) -> bool: ...
    def is_caller(self, node: NodeId) -> bool: ...


class Membership:
    """Adds, promotes, demotes and removes members, and keeps this node's links in step with the directory and gossip.

    It also raises the feature level (the set of features that all members support) and begins sharding, because neither
    may overlap with a change of members. ``follow`` must be called after each turn (one round of the Raft host).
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
        """``remember`` stores the members for the next start.

        ``record_not_alone`` is given if this node is alone in the cluster that it founded. It is called before the
        first joiner is admitted, and records on disk that the node is no longer alone.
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
        """The members that were removed, and that gossip does not yet list as having left.

        Every node tracks them, not only the leader, since the leader may restart meanwhile.
        """
        self._closed = False
        self._record_not_alone = record_not_alone
        self._value_bytes_max = value_bytes_max
        self._gives_way = False
        self._reminders = Reminders()
        self.has_news = asyncio.Event()
        """Set when the directory or gossip's members change. The autopilot clears it."""
        self.evacuate: Callable[[NodeId, float], Awaitable[None]] | None = None
        """The callback that moves a member's replicas of the other Raft groups to other nodes.

        It is called before the member loses its vote in this group.
        """
        self.groups: Callable[[], Mapping[GroupId, Placement]] = dict
        """Returns the nodes of each Raft group, as the placement table has them."""
        self.transfer_leadership: Callable[[float], Awaitable[None]]
        """The callback that transfers the leadership before this node, as the leader, leaves. It takes a deadline.

        It does not transfer the leadership as long as all other voters are leaving too.
        """

    # ---- following the directory and gossip

    def follow(self) -> None:
        """Update the directory and the links from the applied system rows. Cheap if the rows have not changed."""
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
        """Pass the members that are alive in gossip to the directory, and return whether they have changed.

        A process that runs on an outdated copy of a member's data directory is left out (``dkv.cluster.moves``).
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
        """Contact a member by gossip, because the node at its Raft address belongs to another cluster, or to none yet.

        The member has probably lost its data. It then does not know this cluster, and would never contact it by itself.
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
        """Record that this node's replicated member list is up to date. The members saved by earlier runs are then
        ignored.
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
        """Ignore later timers and gossip events, because the node's links and its writing thread are being stopped."""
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
        """Refuse a member's new address while the member still answers at its old one, since two copies could vote
        twice.

        Also refuse a node that runs on a copy of the data directory from before the member's last change of address.
        That copy lacks the member's later votes and writes.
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
        """Stop admitting joiners, so that this node can abandon its cluster and join another.

        Returns False, and changes nothing, if a joiner has been admitted or a change is in progress.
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

    def lagging(self, level: int = features.LATEST) -> Mapping[str, str]:
        """Return, by name, why each member that does not support the feature level ``level`` holds the cluster back.

        The result is empty once the cluster has reached that level.
        """
        if self._replica.machine.feature_level >= level:
            return {}
        members = {member.identity for member in members_in(self._rows)}
        return lagging(self._replica.me, {*members, *self._replica.status().voters}, self._sightings, level)

    async def advance(self, deadline: float) -> None:
        """As the leader, raise the feature level by one step, if all members support that step.

        Also raises the cluster's size limit for values to this node's ``value_bytes_max``, if that is higher.
        """
        if self._value_bytes_max > self._replica.machine.value_bytes_max:
            setting = Command(Op.SET, settings.VALUE_BYTES_MAX_KEY, str(self._value_bytes_max))
            await self._store.write([setting], deadline=deadline)
        if self._next_level() is None:
            return
        async with self._one_change(deadline):  # Otherwise a node of an older version might be admitted meanwhile.
            if (level := self._next_level()) is not None:
                await self._store.write([Command(Op.SET, features.KEY, str(level))], deadline=deadline)
                log.info("raising the cluster to feature level %s", level)

    def _next_level(self) -> int | None:
        higher = [level for level in features.AUTOMATIC if level > self._replica.machine.feature_level]
        return next((level for level in higher if not self.lagging(level)), None)

    async def begin_sharding(self, commands: Sequence[Command], deadline: float) -> None:
        """Raise the feature level for sharding, then write ``commands``, which create the table of slots and groups.

        Raises ``UpgradePending`` if a member's version cannot shard.
        """
        async with self._one_change(deadline):
            if behind := self.lagging(features.SHARDED):
                reasons = "; ".join(f"{name}: {why}" for name, why in behind.items())
                raise UpgradePending(f"Sharding needs version 0.5 at every member ({reasons}). Nothing was changed.")
            if self._replica.machine.feature_level <= features.SHARDED:
                await self._store.write([Command(Op.SET, features.KEY, str(features.SHARDED))], deadline=deadline)
            await self._store.write(commands, deadline=deadline)
            log.info("the cluster is sharded from now on")

    # ---- leaving

    @property
    def is_removed(self) -> bool:
        """Whether this node has applied both the removal of its vote and its removal from the member list.

        The loss of the vote alone is not enough. A node that was only demoted is promoted again. So is a node whose
        removal was interrupted by a failure of the leader.
        """
        return self._replica.role() is Role.REMOVED and self._directory.row(self._replica.me) is None

    @property
    def is_leaving(self) -> bool:
        return self.is_being_removed(self._directory.me.identity)

    def is_being_removed(self, identity: NodeId) -> bool:
        """Whether a request to remove the node ``identity``, or its own request to leave, is open at this node."""
        return name_in(identity) in self._leaving

    async def remove(self, name: str, deadline: float) -> None:
        """As the leader, remove every incarnation of ``name`` from the voters and from the directory."""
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
        """Remove one incarnation from the voters and from the directory."""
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
        """Wait for the removals that were requested earlier, check that this node may leave, and transfer the
        leadership.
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
        """Mark removed members that have failed as "left" in gossip, so that gossip stops trying to reach them.

        A member that died just before its removal is still alive in gossip. It is marked later, once gossip reports it
        as failed.
        """
        removed = [each for each in self._sightings if each.member.identity in self._removed]
        self._removed = {each.member.identity for each in removed if each.status not in (Status.FAILED, Status.LEFT)}
        for each in removed:
            if each.status is Status.FAILED:
                self._gossip.force_leave(each.member.name)

    # ---- shared

    @property
    def is_changing(self) -> bool:
        """Whether a membership change is in progress. The autopilot must then wait, or it could promote a half-removed
        member.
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
        """Return the peers that are neither known to be alive nor dead, because this leader was only just elected."""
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

        That includes changes that are still in the log after a timeout, or from a former leader.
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
