"""A ``Survey`` is a snapshot of a whole cluster: the state of each node's process, and what each node has answered.

All code that polls nodes passes the answers to ``survey_of``. So commands, live views, faults, scenarios, benchmarks
and load tests all assess a cluster by the same rules:

- The *claimant* is the node that answers as leader in the highest term. Faults target it, even if it is cut off.
- The *leader* is the claimant, if a majority can still follow it. The voters are those that it reports.
- A node reports its own *troubles*, such as a full disk. Lag and clock skew are found here, by comparing nodes.
"""

from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from functools import cached_property
from typing import Any, Protocol

from dkv.slots import HOME
from dkv_harness.errors import Refused
from dkv_harness.history.records import NodeSample
from dkv_harness.survey.gossip import Seen, Stranger, decisions, sightings
from dkv_harness.survey.samples import adapted_sample, dkv_sample
from dkv_harness.survey.shards import Group, Replica, Table, newest
from dkv_harness.survey.status import Digest, NodeStatus, Trouble


class State(StrEnum):
    """The state of a node's process.

    KILLED: a command sent it a signal. STOPPED: a command stopped it, or it left the cluster. DEAD: it failed by
    itself.
    """

    RUNNING = "running"
    PAUSED = "paused"
    STOPPED = "stopped"
    KILLED = "killed"
    DEAD = "dead"


LED_SHOWN_MAX = 4
LAG_MAX = 10_000
"""A node that lags by more than this many log entries is reported as having a problem.

Under the heaviest load, a node lags by a few hundred entries.
"""
SILENT_S = 2.0
"""A follower that has not replied to the leader for this long no longer counts towards the fault tolerance.

Even an idle follower replies twice per second.
"""
DAMAGED = "damaged"
"""The trouble code of a node with damaged files, which is also shown as its role."""
CLOCK_S_MAX = 5.0
"""A node whose clock differs from the median of all clocks by more than this is reported as having a problem.

The limit is generous, because the polls of a busy cluster's nodes may be a second or two apart.
"""


@dataclass(frozen=True, slots=True)
class Member:
    """One node in a snapshot of the cluster's status.

    ``status`` is None if the node did not answer or has no role yet. Memory and CPU are None if they were not measured.
    ``gossip`` is the node's state as the other nodes see it, and is empty if that is not known.
    """

    name: str
    rest: str
    state: State
    pid: int | None = None
    exit_code: int | None = None
    status: NodeStatus | None = None
    memory_bytes: int | None = None
    cpu_percent: float | None = None
    log_start: int = 0
    gossip_rpc: str = ""
    gossip: Seen = field(default_factory=dict)
    scheme: str = "http"
    zone: str = ""
    damage: str = ""
    """The damage to its files that the node reports.

    A damaged node has no ``status``, and counts towards no majority.
    """
    digest: Digest | None = None

    @property
    def url(self) -> str:
        return f"{self.scheme}://{self.rest}"


@dataclass(frozen=True, slots=True)
class Answers:
    """The replies that one poll got from a running node. A field is None if it was not requested or not answered.

    ``gossip`` is the body of ``GET /nodes``. ``usage`` is (resident bytes, per cent of one core).

    ``error_code`` is set only if the node replied with a JSON object that is not a status. It is then that object's
    ``code``, or "" if the object has none.
    """

    status: NodeStatus | None = None
    digest: Digest | None = None
    gossip: Any = None
    table: Table | None = None
    usage: tuple[int, float] | None = None
    error_code: str | None = None


class Report(Protocol):
    """The role and term that a node, or its replica of one Raft group, reports. It may be live or from a
    run's files.
    """

    @property
    def role(self) -> str: ...

    @property
    def term(self) -> int: ...


def claimant_among(reports: Mapping[str, Report]) -> str:
    """Return the name of the node that claims to lead in the highest term, or "".

    If two claim the same term, as in a system that reports no terms, the name that sorts last is chosen. Saved fault
    plans rely on that choice.
    """
    return max(((its.term, name) for name, its in reports.items() if its.role == "leader"), default=(0, ""))[1]


@dataclass(frozen=True)
class Survey:
    """The state of all nodes at nearly one moment.

    ``cuts`` has (sender, receiver) of every cut link. ``foreign_nodes`` are the other members that gossip knows.
    ``autopilot`` has the leader's decisions (at, member, decision, reason). In a sharded cluster the leader, the term
    and the voters are those of group 1. ``is_adapted`` says that the system is not dkv, so that its nodes report only
    roles, terms and indexes. ``declares_majority`` is its adapter's ``elects_by_majority``.
    """

    members: tuple[Member, ...]
    cuts: frozenset[tuple[str, str]] = frozenset()
    strangers: tuple[Stranger, ...] = ()
    autopilot: tuple[Mapping[str, Any], ...] = ()
    table: Table | None = None
    conditions: str = field(default="", kw_only=True)
    """The cluster's simulated conditions as text, such as "production, flush 2 ms"."""
    removed: tuple[str, ...] = field(default=(), kw_only=True)
    """The stopped nodes that are known to have been removed from the cluster. They do not make its health degraded."""
    services: tuple[Member, ...] = field(default=(), kw_only=True)
    """The processes of the user's services. They have no ``status``, and do not affect the cluster's health."""
    is_adapted: bool = False
    declares_majority: bool | None = False
    answers: Mapping[str, Answers] = field(default_factory=dict, compare=False, repr=False)
    """The raw answers from which this status was built, by node name.

    Unlike ``statuses``, it includes the nodes that have no role.
    """

    @property
    def needs_majority(self) -> bool:
        """Whether this system is known to need a majority of its nodes to have a leader. If not, ``can_lose`` is
        meaningless.
        """
        if not self.is_adapted:
            return True
        if self.declares_majority is None:
            return self._looks_like_raft_election()
        return self.declares_majority

    def _looks_like_raft_election(self) -> bool:
        """Whether the nodes look like a Raft cluster in an election, which suggests that the system needs a majority.

        There must be at least three nodes, because two could be a primary with a standby. Every node that answers must
        be a candidate with a term and a commit index. A node that leads or follows without a majority would also
        suggest a primary with standbys.
        """
        statuses = self.statuses.values()
        if len(self.members) < 3 or not statuses:
            return False
        return all(status.role == "candidate" and status.term and status.commit_index for status in statuses)

    @cached_property
    def statuses(self) -> dict[str, NodeStatus]:
        """The status of each node that has answered with a role, by its name."""
        return {member.name: member.status for member in self.members if member.status is not None}

    @cached_property
    def samples(self) -> dict[str, NodeSample]:
        """Maps each node's name to its ``NodeSample``, the record that a run writes to nodes.jsonl. The timestamps are
        0.
        """
        processes = {
            m.name: m.state.value if m.state in (State.RUNNING, State.PAUSED) else "dead" for m in self.members
        }
        if self.is_adapted:
            return {name: adapted_sample(name, process, self.statuses) for name, process in processes.items()}
        return {m.name: dkv_sample(m.name, processes[m.name], m.status, m.digest, m.damage) for m in self.members}

    @cached_property
    def groups(self) -> dict[int, Survey]:
        """The status of each Raft group as its own ``Survey``, by group number. It is empty unless the cluster is
        sharded.
        """
        if self.table is None or len(self.table.groups) < 2:
            return {}
        return {group.id: self._of_group(group) for group in self.table.groups}

    def _of_group(self, group: Group) -> Survey:
        named = {*group.replicas, *group.adding, *group.removing}
        holders = (member for member in self.members if member.name in named)
        return Survey(tuple(replace(m, status=m.status and m.status.in_group(group.id)) for m in holders), self.cuts)

    @property
    def group_leaders(self) -> dict[int, str | None]:
        """The leader of each group. A cluster that is not sharded counts as group 1."""
        groups = self.groups or {HOME: self}
        return {number: its.leader.name if its.leader else None for number, its in groups.items()}

    @property
    def owners(self) -> dict[int, Survey]:
        """The status of each Raft group that owns slots, and therefore keys, by group number. A group that is being
        created owns none.
        """
        slots = self.table.slots if self.table else ()
        return {number: its for number, its in self.groups.items() if number in slots}

    @property
    def stopped_groups(self) -> list[int]:
        """The groups whose keys cannot be written at the moment."""
        return [number for number, its in self.owners.items() if its.leader is None or its.can_lose < 0]

    @cached_property
    def claimant(self) -> str:
        """The name of the node that answers as leader in the highest term, or "". It may be cut off, or deposed."""
        return claimant_among(self.statuses)

    @property
    def group_claimants(self) -> dict[int, str]:
        """Maps each Raft group to the node that claims to lead it in the highest term, if any does.

        Unlike ``group_leaders``, this does not need the shard table.
        """
        replicas: dict[int, dict[str, Replica]] = {}
        for name, status in self.statuses.items():
            for replica in status.groups:
                replicas.setdefault(replica.id, {})[name] = replica
        return {group: name for group, its in replicas.items() if (name := claimant_among(its))}

    @cached_property
    def leader(self) -> Member | None:
        """The node that claims to lead in the highest term, or None if there is none or it has lost its majority.

        It has lost its majority if cut links separate it from too many voters, or if too many voters are already in a
        later term.
        """
        if not self.claimant or self._is_cut_off_leader(member := self.member(self.claimant)):
            return None
        status = self.statuses[member.name]
        voters = status.voters or self.names
        ahead = [name for name, its in self.statuses.items() if name in voters and its.term > status.term]
        # Other systems' terms need not be of the same moment as their roles.
        return member if self.is_adapted or len(voters) - len(ahead) >= quorum(len(voters)) else None

    @property
    def is_unanimous(self) -> bool:
        """Whether the cluster has a leader, and no other node is still looking for one.

        Every other node must be a follower, or have a role outside elections, such as a witness. A dkv follower must
        also know who leads, because a new node calls itself a follower before it has heard from a leader.
        """
        return self.leader is not None and all(
            member.status is not None
            and member.status.role in ("follower", "member")
            and (self.is_adapted or member.status.leader)
            for member in self.members
            if member.name != self.claimant
        )

    def _is_cut_off_leader(self, member: Member) -> bool:
        """Whether the node still reports itself as leader although cut links separate it from a majority.

        A leader takes about a second to notice that.
        """
        if not self.cuts or not self.needs_majority or member.status is None or member.status.role != "leader":
            return False
        voters = member.status.voters or self.names
        return self._reach(member.name, voters) < quorum(len(voters))

    @property
    def is_leaderless(self) -> bool:
        """Whether the system under test works without a leader, or does not report roles. This is never true for dkv.

        For such a system, ``can_lose`` is meaningless.
        """
        return {status.role for status in self.statuses.values()} == {"member"}

    @property
    def term(self) -> int:
        """The highest term that any node reports, or 0 if none answers."""
        return max((status.term for status in self.statuses.values()), default=0)

    @property
    def commit(self) -> int:
        """The highest commit index that any node reports, or 0 if none answers."""
        return max((status.commit_index for status in self.statuses.values()), default=0)

    @property
    def running(self) -> tuple[str, ...]:
        """The names of the nodes whose processes run and are not paused."""
        return tuple(member.name for member in self.members if member.state is State.RUNNING)

    @property
    def paused(self) -> tuple[str, ...]:
        return tuple(member.name for member in self.members if member.state is State.PAUSED)

    @property
    def voters(self) -> tuple[str, ...]:
        """The voters according to the leader.

        Without a leader, they are taken from the node with the highest applied index. If no node reports any, all nodes
        are voters.
        """
        leader = self.leader
        known = [m.status for m in self.members if m.status is not None and m.status.voters]
        if leader is not None and leader.status is not None and leader.status.voters:
            return leader.status.voters
        if known:
            return max(known, key=lambda status: status.applied_index).voters
        return self.names

    @property
    def names(self) -> tuple[str, ...]:
        """The names of all nodes, in order."""
        return tuple(member.name for member in self.members)

    @property
    def can_lose(self) -> int:
        """How many more voters may fail while writes still succeed. A result of -n means that n voters must come back.

        It assumes the worst case, in which the voter with the most working links fails first. With several Raft groups,
        it is the minimum over the groups.
        """
        return min(its._spare_voters for its in (self, *self.owners.values()))

    @property
    def can_lose_safely(self) -> int:
        """How many more voters may fail, by the rule of ``dkv status``, which is stricter than ``can_lose``. Never
        negative.

        Voters that are falling behind or do not answer the leader count as already lost. For each link that is down,
        one of its two nodes counts as lost too. The reason is that a node whose log is behind cannot be elected, even
        if it reaches a majority.
        """
        down = self._links_down()
        groups = {HOME: self, **self.owners}
        return max(0, min(its._spare_connected(its._falling_behind(group), down) for group, its in groups.items()))

    def _links_down(self) -> set[frozenset[str]]:
        """Return the pairs of nodes whose link was cut, or is down according to the nodes themselves."""
        links = set(self.cuts)
        for name, status in self.statuses.items():
            links.update((name, peer) for peer in status.links_down)
        if self.claimant:
            status = self.statuses[self.claimant]
            silent = {peer.name for peer in status.peers.values() if (peer.last_contact_s or 0) > SILENT_S}
            links.update((self.claimant, peer) for peer in silent)
        return {frozenset(link) for link in links}

    def _spare_connected(self, lost: Collection[str], down: Collection[frozenset[str]]) -> int:
        connected = set(self._answering_voters()).difference(lost)
        while ends := Counter(end for link in down if link <= connected for end in link):
            connected.remove(max(sorted(ends), key=ends.__getitem__))
        return len(connected) - quorum(len(self.voters))

    def _answering_voters(self) -> list[str]:
        voters = self.voters
        return [name for name, status in self.statuses.items() if name in voters and not status.is_silent]

    def _falling_behind(self, group: int) -> tuple[str, ...]:
        replicas = self.statuses[self.claimant].groups if self.claimant else ()
        return next((replica.falling_behind for replica in replicas if replica.id == group), ())

    @cached_property
    def _spare_voters(self) -> int:
        voters = self.voters
        reaches = list[int]()
        there = self._answering_voters()
        while there:
            reach, best = max((self._reach(name, there), name) for name in there)
            reaches.append(reach)
            there.remove(best)
        needed = quorum(len(voters))
        able = sum(reach >= needed for reach in reaches)
        return able - 1 if able else max(reaches, default=0) - needed

    def _reach(self, name: str, among: Collection[str]) -> int:
        """Count the nodes in ``among`` whose links with ``name`` work both ways, including ``name`` itself.

        A node can lead only if this count is a quorum.
        """
        return sum(1 for other in among if not {(name, other), (other, name)} & self.cuts)

    def member(self, name: str) -> Member:
        """Return the node of this name. Raises Refused if there is none, as after another command has removed it."""
        for member in self.members:
            if member.name == name:
                return member
        raise Refused(f"no node is called {name} (any more): there are {', '.join(self.names)}")

    def role(self, member: Member) -> str:
        """Describe a node's role. In a sharded cluster, a leader's role names its groups."""
        led = [str(group) for group, name in self.group_leaders.items() if name == member.name]
        if self.groups and led:
            return f"leads {','.join(led)}" if len(led) <= LED_SHOWN_MAX else f"leads {len(led)} groups"
        if self._is_cut_off_leader(member):
            return "cut off"
        return member.status.role if member.status else DAMAGED if member.damage else ""

    def lag(self, member: Member) -> int | None:
        """Count the entries that are committed but not yet applied at this node, over all its groups."""
        others = (its for number, its in self.groups.items() if number != HOME and member.name in its.names)
        elsewhere = sum(its.lag(its.member(member.name)) or 0 for its in others)
        return None if member.status is None else max(0, self.commit - member.status.applied_index) + elsewhere

    @cached_property
    def troubles(self) -> list[tuple[str, Trouble]]:
        """All troubles as (node, trouble), with the leader's first."""
        clocks = sorted(m.status.clock_s for m in self.members if m.status is not None and m.status.clock_s is not None)
        usual_s = clocks[(len(clocks) - 1) // 2] if clocks else 0.0
        found = [(m.name, trouble) for m in self.members for trouble in self._troubles(m, usual_s)]
        leader = self.leader.name if self.leader is not None else None
        return sorted(found, key=lambda pair: pair[0] != leader)

    def _troubles(self, member: Member, usual_s: float) -> Iterator[Trouble]:
        if member.damage:
            yield Trouble(DAMAGED, f"{member.name} is damaged: {member.damage}", check="started")
        if member.status is None:
            return
        yield from member.status.troubles
        lag = self.lag(member) or 0
        if lag > LAG_MAX:
            yield Trouble("lag", f"{member.name} is {lag} entries behind")
        apart_s = 0.0 if member.status.clock_s is None else member.status.clock_s - usual_s
        if abs(apart_s) > CLOCK_S_MAX:
            side = "ahead of" if apart_s > 0 else "behind"
            yield Trouble("clock", f"{member.name}'s clock is {abs(apart_s):.0f} s {side} the others'")


def survey_of(
    processes: Sequence[Member],
    answers: Mapping[str, Answers],
    cuts: frozenset[tuple[str, str]] = frozenset(),
    *,
    is_adapted: bool = False,
    declares_majority: bool | None = False,
) -> Survey:
    """Build a ``Survey`` of the cluster from the state of the nodes' processes and from their replies.

    If a node has not returned a valid status, all its other replies are ignored. They may come from another process
    that has taken its port.
    """
    heard = {name: its for name, its in answers.items() if its.status is not None}
    seen = sightings([member.name for member in processes], {name: its.gossip for name, its in heard.items()})
    members = (
        _with_answers(each, answers.get(each.name, Answers()), seen.nodes.get(each.name, {})) for each in processes
    )
    survey = Survey(tuple(members), cuts, seen.strangers, is_adapted=is_adapted, declares_majority=declares_majority)
    leader = survey.leader.name if survey.leader else None
    table = newest((its.table for its in heard.values()), leader)
    return replace(survey, autopilot=decisions(heard[leader].gossip) if leader else (), table=table, answers=answers)


def _with_answers(process: Member, answers: Answers, gossip: Seen) -> Member:
    status = answers.status
    memory_bytes, cpu_percent = answers.usage or (None, None)
    return replace(
        process,
        status=status if status and status.role else None,
        damage=str(status.damage) if status and status.damage else "",
        digest=answers.digest if status else None,
        gossip=gossip,
        memory_bytes=memory_bytes,
        cpu_percent=cpu_percent,
    )


class Health(StrEnum):
    """The health of a cluster, which is the first word of its status line."""

    HEALTHY = "healthy"
    DEGRADED = "degraded"
    NO_LEADER = "no leader"
    NO_QUORUM = "no quorum"
    DOWN = "down"


def quorum(voters: int) -> int:
    """Return the size of the smallest majority of ``voters`` voters."""
    return voters // 2 + 1


def health(survey: Survey) -> Health:
    """Return the cluster's health. DEGRADED means that it has a leader and a quorum, but a node or link is faulty."""
    if all(member.status is None for member in survey.members):
        return Health.DOWN
    if survey.is_leaderless:
        return Health.HEALTHY if all(member.status for member in survey.members) else Health.DEGRADED
    if survey.needs_majority and survey.can_lose < 0:
        return Health.NO_QUORUM
    if survey.leader is None or survey.stopped_groups:
        return Health.NO_LEADER
    members = [member for member in survey.members if member.name not in survey.removed]
    whole = (
        not survey.cuts
        and not survey.troubles
        and all(member.status is not None and member.name in survey.voters for member in members)
    )
    return Health.HEALTHY if whole else Health.DEGRADED


def serves(survey: Survey) -> bool:
    """Whether the cluster accepts all kinds of reads and writes."""
    leader = survey.leader
    if survey.is_leaderless:
        return True
    if health(survey) not in (Health.HEALTHY, Health.DEGRADED) or leader is None:
        return False
    return all(trouble.serves for name, trouble in survey.troubles if name == leader.name)


def quorum_runs(survey: Survey) -> bool:
    """Whether enough healthy voters are running to elect a leader, even if they do not answer yet.

    In a system that needs no majority, such as a primary with a standby, one running voter is enough.
    """
    voters = [m for m in survey.members if m.name in survey.voters and m.state is State.RUNNING and not m.damage]
    running = [voter for voter in voters if voter.status is None or not voter.status.is_silent]
    return len(running) >= (quorum(len(survey.voters)) if survey.needs_majority else 1)


def electing(survey: Survey) -> bool:
    """Whether there is no leader, but one may be elected in a moment."""
    return survey.leader is None and not survey.is_leaderless and quorum_runs(survey)
