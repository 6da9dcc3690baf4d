"""Who belongs to the cluster: the directory and the voters, changed together and one at a time, by the leader.

People (and joiners) ask for a change, or the autopilot decides on it (``pilot``); here it is carried out.
Invariant: a member comes in by its directory row first and its vote last, and goes by its vote first and its row last;
so a voter's address is always known. A removal never leaves fewer live voters than a majority of those that stay. A
change that a crash interrupts is finished by whoever asks again: each step may be repeated.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, Final, Protocol

from dkv.cluster.autopilot import Autopilot, Decision, Kind, Picture, Tenure, refusal_to_remove
from dkv.cluster.discovery import Gossip, Sighting, sightings
from dkv.cluster.identity import replaces
from dkv.cluster.upgrade import check_version, lagging
from dkv.directory import Directory, JoinAnswer, JoinRequest, MemberInfo, checked, encode, key_of, members_in, name_in
from dkv.errors import DkvError, MembershipRefused, NotReady, RouteNotFound, Timeout, UnknownOutcome, UpgradePending
from dkv.gossip.wire.internal_queries import Status
from dkv.kv import features, settings
from dkv.kv.commands import Command, Op, Row
from dkv.kv.state_machine import KeyValue
from dkv.raft.contracts import NodeId
from dkv.raft.host import Host
from dkv.raft.space import REFUSALS, Room
from dkv.runtime.clock import Clock
from dkv.runtime.logs import Reminders
from dkv.store.group import GroupStore

if TYPE_CHECKING:
    from dkv.raft.replica import Replica

CALL_PAUSE_S = 0.5
"""Between two calls in gossip to members that seem to have lost their data."""

LIVE_S = 2.0
"""A voter that answered the leader within this time counts as alive: longer than the leader's own patience (1.2 s)."""

FAREWELL_S = 10.0
"""For so long a former member's address is kept: it must still hear that it was removed."""

RETRY_S = 0.05
"""Between two attempts at something that another change, or an election, is in the way of."""

Call = Callable[[str, str, str, Any, float], Awaitable[Any]]
"""``call(rest, method, path, body, deadline)``: a request to another node's REST API; its errors are ``DkvError``s."""

log = logging.getLogger(__name__)


class Links(Protocol):
    """What the membership asks of the links to the other nodes."""

    def set_addresses(self, addresses: Mapping[NodeId, str]) -> None: ...
    def is_up(self, node: NodeId) -> bool: ...


class Membership:
    """One node's part in it. ``follow`` runs after each turn; the rest answers people and their tools."""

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
        grow: Callable[[], None] | None = None,
        value_bytes_max: int = 0,
    ) -> None:
        """``remember`` keeps the members for the next start. ``grow``: this node is alone in the cluster that it
        founded, and has to write down that it is no more, before it lets anybody in; None: it is not."""
        self._host, self._replica, self._store = host, replica, store
        self._directory, self._links, self._gossip = directory, links, gossip
        self._cluster, self._founder = cluster, founder
        self._clock, self._call, self._remember = clock, call, remember
        self._group = replica.group
        self._change = asyncio.Lock()
        self._sightings: list[Sighting] = []
        self._call_at = float("-inf")
        self._rows: Mapping[str, Row] = {}
        self._addresses: dict[NodeId, str] = {}
        self._former: dict[NodeId, tuple[str, float]] = {}
        self._closed = False
        self._grow = grow
        self._value_bytes_max = value_bytes_max
        self._gives_way = False
        self._reminders = Reminders()
        self.evacuate: Callable[[NodeId, float], Awaitable[None]] | None = None
        """Moves a member's replicas of the other groups away, before it loses its vote in this one."""

    # ---- following what was decided

    def follow(self) -> None:
        """Take over what the directory's rows say by now; cheap where nothing changed."""
        if self._replica.machine.system is not self._rows:
            self._rows = self._replica.machine.system
            self._directory.follow(members_in(self._rows), complete=False)
            self.refresh()

    def hear(self) -> None:
        """Gossip has news."""
        self._sightings = sightings(self._gossip.members())
        ours = [each.member for each in self._sightings if each.is_alive and each.cluster == self._cluster]
        if self._directory.hear(ours):
            self.refresh()
        self._notice([each for each in self._sightings if each.cluster not in ("", self._cluster)])

    def _notice(self, strangers: list[Sighting]) -> None:
        """A node that was wiped and started without --join is a cluster of its own now: somebody should know."""
        for each in strangers:
            if replaces(each.cluster, self._cluster) or replaces(self._cluster, each.cluster):
                continue  # The replaced node stops, and says why: see ``dkv.node.replacement``.
            if not self._reminders.is_due(each.member.identity, self._clock.now()):
                continue
            advice = "If they are to have nothing in common, give each its own --gossip-label."
            if self._directory.named(each.member.name):
                advice = (
                    "It has the name of a member of ours. If it lost its data it comes back by itself, unless others "
                    "have joined it: then stop it, move its --data-dir away, and start it with --join."
                )
            log.warning(
                "%s, at %s, belongs to another cluster (%s, ours is %s): it shares our gossip and nothing else. %s",
                *(each.member.name, each.member.rest, each.cluster, self._cluster, advice),
            )

    def meet(self, identity: NodeId) -> None:
        """What answers at the address of ``identity`` is of another cluster, or of none yet: a member that lost its
        data does not know of us, so gossip has to call it."""
        alive = [each.member for each in self._sightings if each.is_alive]
        called = any(each.name == name_in(identity) and each.identity != identity for each in alive)
        if not called and self._clock.now() >= self._call_at:
            self._call_at = self._clock.now() + CALL_PAUSE_S
            self._gossip.call(name_in(identity))

    def reached(self, identity: NodeId) -> None:
        """Our link to ``identity`` is up. Gossip by itself would try one who has failed only every 30 s."""
        if any(each.member.identity == identity and each.status is Status.FAILED for each in self._sightings):
            self._gossip.call(name_in(identity))

    def caught_up(self) -> None:
        """This node's rows are as new as anybody's: hints have done their duty."""
        self._directory.follow(members_in(self._replica.machine.system), complete=True)
        self.refresh()

    def refresh(self) -> None:
        """Dial whom the directory names, and for a little longer whom it named before."""
        if self._closed:
            return
        now = self._clock.now()
        members = self._directory.members()
        named = {member.identity: member.raft for member in members}
        for identity in self._addresses.keys() - named.keys() - self._former.keys():
            self._former[identity] = (self._addresses[identity], now + FAREWELL_S)
            asyncio.get_running_loop().call_later(FAREWELL_S + RETRY_S, self.refresh)
        staying = {identity: (raft, until) for identity, (raft, until) in self._former.items() if until > now}
        self._former = staying
        self._addresses = {identity: raft for identity, (raft, _) in staying.items()} | named
        self._links.set_addresses(self._addresses)
        self._remember(members)

    def close(self) -> None:
        """The node ends: what timers and gossip still say finds neither links nor a thread that writes."""
        self._closed = True

    # ---- coming in

    async def join(self, request: JoinRequest, deadline: float) -> JoinAnswer:
        """The leader takes a joiner into the directory; the autopilot has the rest. Asking again changes nothing."""
        self._require_leader()
        joiner = checked(MemberInfo(request.identity, request.name, request.rest, request.raft))
        async with self._one_change(deadline):
            check_version(joiner.name, request.version, self._replica.machine.feature_level)
            self._refuse_copy(joiner)
            self._end_solitude()
            await self.write_me(deadline)  # the founder, before anybody can take the leadership from it
            for former in self._directory.named(joiner.name):
                if former.identity != joiner.identity:
                    await self._replace(former, deadline)
            if self._directory.row(joiner.identity) != joiner:
                await self._write_row(joiner, deadline)
                log.info("%s joins as %s", joiner.name, joiner.identity)
        return JoinAnswer(self._cluster, self._founder, self._replica.leader, self._replica.machine.feature_level)

    def _refuse_copy(self, joiner: MemberInfo) -> None:
        """A member may move, but not while it still answers where it was: two copies would vote twice."""
        known = self._directory.find(joiner.identity)
        if known is not None and known.raft != joiner.raft and joiner.identity in self._live():
            raise MembershipRefused(
                f"{joiner.identity} still answers at {known.raft}. Nothing was changed; if its data directory was "
                "copied, stop one of the two nodes."
            )

    @property
    def is_alone(self) -> bool:
        """Nobody but this node, which founded the cluster, has ever been a member."""
        # An older version lets others in and writes nothing down: the rows tell as well, as long as they are there.
        rows = {member.identity for member in members_in(self._rows)}
        return self._grow is not None and not rows - {self._directory.me.identity}

    def _end_solitude(self) -> None:
        if self._gives_way:
            raise NotReady("This node is about to join another cluster. Nothing was changed; ask again in a moment.")
        if self._grow is not None:
            self._grow()
            self._grow = None

    def give_way(self) -> bool:
        """From now on nobody is let in. False: somebody was, or is just being."""
        self._gives_way = self._gives_way or (self.is_alone and not self.is_changing)
        return self._gives_way

    async def write_me(self, deadline: float) -> None:
        """The founder, and a leader whose own addresses changed, write their own row."""
        if self._directory.row(self._directory.me.identity) != self._directory.me:
            await self._write_row(self._directory.me, deadline)

    async def _replace(self, former: MemberInfo, deadline: float) -> None:
        if former.identity == self._directory.me.identity or self._links.is_up(former.identity):
            raise MembershipRefused(
                f"A node named {former.name} is alive in this cluster, at {former.rest}. Nothing was changed; "
                "choose another name, or stop that node first."
            )
        log.warning("%s comes back without its data: its former identity %s goes", former.name, former.identity)
        await self._drop(former.identity, deadline)

    async def promote(self, identity: NodeId, deadline: float) -> None:
        """Give a member a vote, once it has caught up."""
        await self._host.add_voter(self._group, identity, deadline)
        if self._directory.row(identity) is None:  # it was removed while it was catching up
            await self._host.remove_voter(self._group, identity, deadline)

    # ---- upgrades

    def lagging(self, level: int = features.LATEST) -> Mapping[str, str]:
        """Who keeps the cluster from that feature level: name → why. Empty once it is there."""
        if self._replica.machine.feature_level >= level:
            return {}
        members = {member.identity for member in members_in(self._rows)}
        return lagging(self._replica.me, {*members, *self._replica.status().voters}, self._sightings, level)

    async def advance(self, deadline: float) -> None:
        """The leader goes on to the highest feature level that all members speak; and writes down what its own
        settings say of the whole cluster."""
        if self._value_bytes_max > self._replica.machine.value_bytes_max:
            setting = Command(Op.SET, settings.VALUE_BYTES_MAX_KEY, str(self._value_bytes_max))
            await self._store.write([setting], deadline=deadline)
        if self._next_level() is None:
            return
        async with self._one_change(deadline):  # or else an older node might just be let in
            if (level := self._next_level()) is not None:
                await self._store.write([Command(Op.SET, features.KEY, str(level))], deadline=deadline)
                log.info("the cluster goes on to feature level %s", level)

    def _next_level(self) -> int | None:
        higher = [level for level in features.AUTOMATIC if level > self._replica.machine.feature_level]
        return next((level for level in higher if not self.lagging(level)), None)

    async def begin_sharding(self, commands: Sequence[Command], deadline: float) -> None:
        """Write the first table, behind the feature level that it needs. Raises ``UpgradePending``."""
        async with self._one_change(deadline):
            if behind := self.lagging(features.SHARDED):
                told = "; ".join(f"{name}: {why}" for name, why in behind.items())
                raise UpgradePending(f"Sharding needs version 0.5 at every member ({told}). Nothing was changed.")
            if self._replica.machine.feature_level <= features.SHARDED:
                await self._store.write([Command(Op.SET, features.KEY, str(features.SHARDED))], deadline=deadline)
            await self._store.write(commands, deadline=deadline)
            log.info("the cluster is sharded from now on")

    # ---- going

    async def remove(self, name: str, deadline: float) -> None:
        """The leader takes ``name``'s vote away and forgets it."""
        self._require_leader()
        async with self._one_change(deadline):
            identities = {member.identity for member in self._directory.named(name)}
            identities |= {voter for voter in self._replica.status().voters if name_in(voter) == name}
            if not identities:
                raise RouteNotFound(f"No member is named {name}; GET /nodes lists them. Nothing was changed.")
            for identity in sorted(identities):
                await self._drop(identity, deadline)
            self._bury(identities)

    async def expel(self, identity: NodeId, deadline: float) -> None:
        """The same for one incarnation."""
        async with self._one_change(deadline):
            await self._drop(identity, deadline)
            self._bury({identity})

    async def leave(self, deadline: float) -> None:
        """This node gives its vote up, and first its leadership; when this returns it is no member any more."""
        me = self._directory.me
        refusal = refusal_to_remove(me.identity, self._replica.status().voters, self._live())
        if refusal is not None and self._replica.is_leader:
            raise MembershipRefused(refusal)
        while True:
            try:
                if self._replica.is_leader:
                    await self._host.transfer(self._group, None, deadline)
                leader = self._directory.hint(self._replica.leader)
                if leader is not None and leader.id != me.name:
                    await self._call(leader.rest, "DELETE", f"/nodes/{me.name}", None, deadline)
                    return
            except RouteNotFound:
                return  # an earlier attempt succeeded, though its answer did not arrive
            except DkvError as error:
                if not error.retryable and not isinstance(error, UnknownOutcome):
                    raise
                log.info("leaving takes another attempt: %s", error)
            if self._clock.now() + RETRY_S > deadline:
                raise Timeout("This node found no leader to let it go within its deadline; ask again.")
            await asyncio.sleep(RETRY_S)

    async def _drop(self, identity: NodeId, deadline: float) -> None:
        voters = self._replica.status().voters
        if identity in voters:
            if identity == self._replica.me and len(voters) > 1:
                text = "The leader cannot remove itself: POST /leave to it, or transfer its leadership first."
                raise MembershipRefused(f"{text} Nothing was changed.")
            refusal = refusal_to_remove(identity, voters, self._live())
            if refusal is not None:
                raise MembershipRefused(refusal)
            if self.evacuate is not None:
                await self.evacuate(identity, deadline)
            await self._host.remove_voter(self._group, identity, deadline)
        if self._directory.row(identity) is not None:
            await self._store.write([Command(Op.DELETE, key_of(identity))], deadline=deadline)
        log.info("%s is no member any more", identity)

    def _bury(self, identities: set[NodeId]) -> None:
        """Gossip need not try any longer to reach whom we have removed."""
        for each in self._sightings:
            if each.member.identity in identities and each.status is Status.FAILED:
                self._gossip.force_leave(each.member.name)

    # ---- shared

    @property
    def is_changing(self) -> bool:
        """Somebody's change is half done: a member whose vote is gone and whose row is not must not get a vote now."""
        return self._change.locked()

    def picture(self) -> Picture:
        """For the autopilot."""
        members = [member.identity for member in self._directory.members()]
        return Picture(
            me=self._replica.me,
            cluster=self._cluster,
            members=[identity for identity in members if self._directory.row(identity) is not None],
            voters=self._replica.status().voters,
            linked=[identity for identity in members if self._links.is_up(identity)],
            live=self._live(),
            sightings=self._sightings,
        )

    def _live(self) -> set[NodeId]:
        status = self._replica.status()
        answering = {node for node, peer in status.peers.items() if peer.last_contact_s < LIVE_S}
        return {status.me} | {node for node in answering if self._links.is_up(node)}

    async def _write_row(self, member: MemberInfo, deadline: float) -> None:
        row = Command(Op.SET, key_of(member.identity), encode(member))
        await self._store.write([row], deadline=deadline)

    def _require_leader(self) -> None:
        if not self._replica.is_leader:
            raise self._store.not_leader()

    @asynccontextmanager
    async def _one_change(self, deadline: float) -> AsyncIterator[None]:
        try:
            async with asyncio.timeout(max(0.0, deadline - self._clock.now())):
                await self._change.acquire()
        except TimeoutError:
            text = "Another change of the cluster's members is under way. Nothing was changed; try again."
            raise MembershipRefused(text) from None
        try:
            yield
        finally:
            self._change.release()


# The autopilot's hands: as long as this node leads, it looks, carries out what was decided, and writes it down.
#
# Invariant: no look while a change is under way, be it its own or somebody else's.


LOOK_S: Final = 0.1
"""Between two looks; a third of the shortest stabilization."""

PROMOTE_S: Final = 600.0
"""For a member to catch up; a large snapshot takes minutes. One that stands still is given up before (raft.changes)."""

TRANSFER_S: Final = 2.0
"""For the others to say whether they have room, and again for one of them to take over."""

REMOVE_S: Final = 10.0
"""For a removal, which takes two entries of the log, and for a new feature level, which takes one."""

DECISIONS_MAX: Final = 32
"""Kept for ``GET /nodes``; the log has all of them."""


class Succession:
    """Who could lead in this node's place, and the handing over."""

    def __init__(
        self, host: Host, replica: Replica[KeyValue], directory: Directory, call: Call, *, clock: Clock
    ) -> None:
        """``call``: see ``membership``."""
        self._host, self._replica, self._directory, self._call, self._clock = host, replica, directory, call, clock

    @property
    def trouble(self) -> str | None:
        """Why this node can hardly write, or None."""
        room = self._host.space.room()
        return None if room is Room.ALL else f"its {REFUSALS[room]}"

    async def hand_over(self) -> NodeId | None:
        """To the voter that is furthest among those that are ready; None if there is none. Raises ``DkvError``."""
        deadline = self._clock.now() + TRANSFER_S
        status = self._replica.status()
        others = [node for node in status.voters if node != status.me]
        ready = await asyncio.gather(*(self._is_ready(node, deadline) for node in others))
        able = [node for node, is_ready in zip(others, ready, strict=True) if is_ready]
        if not able:
            return None
        heir = max(able, key=lambda node: status.peers[node].match_index if node in status.peers else 0)
        await self._host.transfer(self._replica.group, heir, self._clock.now() + TRANSFER_S)
        return heir

    async def _is_ready(self, node: NodeId, deadline: float) -> bool:
        """By its own ``/readyz``, which has always looked at the disk: so nodes of any version can be asked."""
        member = self._directory.find(node)
        if member is None:
            return False
        try:
            await self._call(member.rest, "GET", "/readyz", None, deadline)
        except DkvError:
            return False
        return True


class AutopilotRunner:
    """``run`` it on every node, and ``follow`` after each turn; only the leader's does anything."""

    def __init__(
        self,
        membership: Membership,
        succession: Succession,
        replica: Replica[KeyValue],
        new_autopilot: Callable[[], Autopilot],
        *,
        clock: Clock,
        wall_ms: Callable[[], int],
    ) -> None:
        """``new_autopilot``: one for each term of office."""
        self._membership, self._succession = membership, succession
        self._replica, self._new_autopilot = replica, new_autopilot
        self._clock, self._wall_ms = clock, wall_ms
        self._autopilot: Autopilot | None = None
        self._written: deque[dict[str, str]] = deque(maxlen=DECISIONS_MAX)
        self._leads = asyncio.Event()

    def follow(self) -> None:
        if self._replica.is_leader:
            self._leads.set()

    async def _until_leader(self) -> None:
        """A follower sleeps, since each wake-up costs an idle node more than the look itself."""
        self._leads.clear()
        await self._leads.wait()

    def decisions(self) -> list[dict[str, str]]:
        """The last ones of this node: ``at``, ``member``, ``decision``, ``reason``."""
        return list(self._written)

    async def run(self) -> None:
        # Apart, because a member may take minutes to catch up.
        await asyncio.gather(self._mind_members(), self._mind_disk())

    async def _mind_disk(self) -> None:
        tenure: Tenure | None = None
        while True:
            if not self._replica.is_leader:
                tenure = None
                await self._until_leader()
            else:
                tenure, trouble = tenure or Tenure(self._clock.now()), self._succession.trouble
                if tenure.is_over(self._clock.now(), has_room=trouble is None):
                    await self._resign(tenure, f"{trouble}")
            await asyncio.sleep(LOOK_S)

    async def _resign(self, tenure: Tenure, why: str) -> None:
        me = self._replica.me
        try:
            heir = await self._succession.hand_over()
        except DkvError as error:
            log.info("the leadership could not be handed over: %s", error)
            return
        if heir is not None:
            self._write(Decision(Kind.TRANSFER, heir, f"{name_in(me)} can hardly write: {why}"))
        elif not tenure.was_told:
            tenure.was_told = True
            self._write(Decision(Kind.KEEP, me, f"{why}; but no other voter is ready to lead"))

    async def _mind_members(self) -> None:
        while True:
            if not self._replica.is_leader:
                self._autopilot = None
                await self._until_leader()
                continue
            if not self._membership.is_changing:
                self._autopilot = self._autopilot or self._new_autopilot()
                await self._look(self._autopilot)
                await self._advance()
            await asyncio.sleep(LOOK_S)

    async def _look(self, autopilot: Autopilot) -> None:
        look = autopilot.look(self._membership.picture(), self._clock.now())
        for decision in look.news:
            self._write(decision)
        if look.change is None:
            return
        try:
            await self._carry_out(look.change)
        except DkvError as error:
            autopilot.failed(look.change)
            log.info("%s of %s in vain: %s", look.change.kind, look.change.member, error)

    async def _advance(self) -> None:
        try:
            await self._membership.advance(self._clock.now() + REMOVE_S)
        except DkvError as error:
            log.info("the feature level stays: %s", error)

    async def _carry_out(self, change: Decision) -> None:
        if change.kind is Kind.PROMOTE:
            await self._membership.promote(change.member, self._clock.now() + PROMOTE_S)
            log.info("%s is a voter", change.member)
        else:
            await self._membership.expel(change.member, self._clock.now() + REMOVE_S)

    def _write(self, decision: Decision) -> None:
        at = datetime.fromtimestamp(self._wall_ms() / 1000, UTC).isoformat(timespec="milliseconds")
        name = name_in(decision.member)
        self._written.append({"at": at, "member": name, "decision": decision.kind, "reason": decision.reason})
        log.log(
            logging.WARNING if decision.kind is Kind.KEEP else logging.INFO,
            "autopilot: %s %s, because %s",
            decision.kind,
            decision.member,
            decision.reason,
        )
