"""A ``Survey`` is a snapshot of a whole cluster: the state of each node's process, and the status that it reports.

``status``, ``top``, the live page and ``up`` all describe a cluster by ``health`` and ``headline``. The leader is the
node that claims to lead in the highest term, among those that answer, and the voters are those that it names. A node
reports its own *troubles* (problems such as a full disk). Lag and clock skew need a comparison of all nodes, and are
found here. This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from dataclasses import asdict, dataclass, field, replace
from enum import StrEnum
from functools import cached_property
from typing import Any

from dkv.slots import HOME, SLOTS
from dkv_harness.cluster.shards import Group, Table
from dkv_harness.cluster.status import NO_LEADER, NO_VOTE, NodeStatus, Trouble
from dkv_harness.errors import Refused

# ---- how the nodes see one another by gossip


Seen = Mapping[str, tuple[str, ...]]
"""How the nodes see one member: for each gossip status (alive, leaving, left, failed), the nodes that report it."""
LEFT = "left"


@dataclass(frozen=True, slots=True)
class Stranger:
    """A member of the Serf cluster that the testbed did not start: an agent, or a node that was started by hand."""

    name: str
    address: str
    tags: Mapping[str, str]
    seen: Seen


@dataclass(frozen=True, slots=True)
class Sightings:
    """How gossip sees each of the testbed's ``nodes``, by name, and the ``strangers`` that have not left."""

    nodes: Mapping[str, Seen] = field(default_factory=dict)
    strangers: tuple[Stranger, ...] = ()


def sightings(ours: Collection[str], views: Mapping[str, Any]) -> Sightings:
    """Combine the nodes' gossip views, which are the bodies of their ``GET /nodes``. A malformed view is ignored.

    ``ours`` has the names of the testbed's nodes. A body lists a node that is just joining or leaving under "others"
    and not under "members", so both lists are read. A node's view of itself counts only if no other node reports on it,
    because a node that is cut off still sees itself as alive.
    """
    seen: dict[str, dict[str, list[str]]] = {}
    facts: dict[str, Mapping[str, Any]] = {}
    for seer, view in sorted(views.items()):
        for name, fact in (*_members(view), *_others(view)):
            seen.setdefault(name, {}).setdefault(str(fact.get("status")), []).append(seer)
            facts[name] = {**facts.get(name, {}), **fact}
    opinions = {name: _by_others(name, statuses) for name, statuses in seen.items()}
    return Sightings(
        {name: opinions[name] for name in ours if name in opinions},
        tuple(
            Stranger(name, str(facts[name].get("address", "")), dict(facts[name].get("tags") or {}), statuses)
            for name, statuses in sorted(opinions.items())
            if name not in ours and statuses.keys() != {LEFT}
        ),
    )


def statuses(view: Any) -> dict[str, str]:
    """Return the gossip status of each member by its name, from the body of one node's ``GET /nodes``."""
    return {name: str(fact.get("status")) for name, fact in (*_members(view), *_others(view))}


def decisions(view: Any) -> tuple[Mapping[str, Any], ...]:
    """Return the automatic changes of members that the leader decided, newest last, from its ``GET /nodes``."""
    return tuple(_rows(view, "autopilot"))


def described(seen: Seen) -> str:
    """Format a gossip state: ``alive``, or ``alive 3, failed 1`` if the nodes disagree, or "" if none knows."""
    ordered = sorted(seen, key=lambda status: (-len(seen[status]), status))
    return ordered[0] if len(ordered) == 1 else ", ".join(f"{status} {len(seen[status])}" for status in ordered)


def _members(view: Any) -> list[tuple[str, Mapping[str, Any]]]:
    return [(str(row.get("id")), row["gossip"]) for row in _rows(view, "members") if _is_a_row(row.get("gossip"))]


def _others(view: Any) -> list[tuple[str, Mapping[str, Any]]]:
    return [(str(row.get("name")), row) for row in _rows(view, "others")]


def _rows(view: Any, name: str) -> list[Mapping[str, Any]]:
    rows = view.get(name) if _is_a_row(view) else None
    return [row for row in rows if _is_a_row(row)] if isinstance(rows, list) else []


def _is_a_row(value: Any) -> bool:
    return isinstance(value, Mapping)


def _by_others(name: str, seen: Mapping[str, list[str]]) -> Seen:
    others = {status: tuple(seer for seer in seers if seer != name) for status, seers in seen.items()}
    return {status: seers for status, seers in others.items() if seers} or {
        status: tuple(seers) for status, seers in seen.items()
    }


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
"""The most entries by which a node may lag without a trouble. Under the heaviest load it lags by a few hundred."""
DAMAGED = "damaged"
"""The trouble code of a node with damaged files, which is also shown as its role."""
CLOCK_S_MAX = 5.0
"""The most by which a node's clock may differ from the median of all clocks without a trouble.

It is generous, because the polls of a busy cluster's nodes may be a second or two apart.
"""


@dataclass(frozen=True, slots=True)
class Member:
    """One node of a survey.

    ``status`` is None if the node did not answer or has no role yet. Memory and CPU are None if they were not measured.
    ``gossip`` is its state as the other nodes see it, and is empty if that is not known.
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

    @property
    def url(self) -> str:
        return f"{self.scheme}://{self.rest}"


@dataclass(frozen=True)
class Survey:
    """The state of all nodes at nearly one moment.

    ``cuts`` has (sender, receiver) of every cut link. ``strangers`` are the other members that gossip knows.
    ``autopilot`` has the leader's decisions (at, member, decision, reason). In a sharded cluster the leader, the term
    and the voters are those of group 1.
    """

    members: tuple[Member, ...]
    cuts: frozenset[tuple[str, str]] = frozenset()
    strangers: tuple[Stranger, ...] = ()
    autopilot: tuple[Mapping[str, Any], ...] = ()
    table: Table | None = None

    @cached_property
    def groups(self) -> dict[int, Survey]:
        """A survey of each Raft group, by the group's number. It is empty unless the cluster is sharded."""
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
        """The groups that own slots, and so keys. A group that is just being founded owns none."""
        slots = self.table.slots if self.table else ()
        return {number: its for number, its in self.groups.items() if number in slots}

    @property
    def stopped_groups(self) -> list[int]:
        """The groups whose keys cannot be written at the moment."""
        return [number for number, its in self.owners.items() if its.leader is None or its.can_lose < 0]

    @cached_property
    def leader(self) -> Member | None:
        """Of the nodes that answer as leader, the one with the highest term, unless that one is cut off."""
        leaders = [(m.status.term, m) for m in self.members if m.status is not None and m.status.role == "leader"]
        newest = max(leaders, key=lambda pair: pair[0])[1] if leaders else None
        return None if newest is None or self._is_cut_off_leader(newest) else newest

    def _is_cut_off_leader(self, member: Member) -> bool:
        """Whether the node answers as leader although cuts keep it from a majority. It takes a second to notice."""
        if not self.cuts or member.status is None or member.status.role != "leader":
            return False
        voters = member.status.voters or self.names
        return self._reach(member.name, voters) < quorum(len(voters))

    @property
    def is_leaderless(self) -> bool:
        """Whether the system (never dkv) has no leader, or reports none. Then ``can_lose`` has no meaning."""
        return {m.status.role for m in self.members if m.status is not None} == {"member"}

    @property
    def term(self) -> int:
        """The highest term that any node reports, or 0 if none answers."""
        return max((m.status.term for m in self.members if m.status is not None), default=0)

    @property
    def voters(self) -> tuple[str, ...]:
        """The voters according to the leader, or else to the node that has applied most, or else all nodes."""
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

        It assumes the worst: the best connected voter fails first. With several groups, the weakest one counts.
        """
        return min(its._spare_voters for its in (self, *self.owners.values()))

    @cached_property
    def _spare_voters(self) -> int:
        voters, reaches = self.voters, list[int]()
        there = [m.name for m in self.members if m.name in voters and m.status is not None and not m.status.is_silent]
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
        commit = max((m.status.commit_index for m in self.members if m.status is not None), default=0)
        others = (its for number, its in self.groups.items() if number != HOME and member.name in its.names)
        elsewhere = sum(its.lag(its.member(member.name)) or 0 for its in others)
        return None if member.status is None else max(0, commit - member.status.applied_index) + elsewhere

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


class Health(StrEnum):
    """The health of a cluster, which is the first word of the headline."""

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
    if survey.can_lose < 0:
        return Health.NO_QUORUM
    if survey.leader is None or survey.stopped_groups:
        return Health.NO_LEADER
    whole = (
        not survey.cuts
        and not survey.troubles
        and all(member.status is not None and member.name in survey.voters for member in survey.members)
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


def causes(survey: Survey) -> list[str]:
    """Describe the nodes' troubles, with one clause for all nodes that have the same trouble."""
    found: dict[str, list[tuple[str, Trouble]]] = {}  # Keyed by the message without the node's name.
    silent = [member.name for member in survey.members if member.status is not None and member.status.is_silent]
    for name, trouble in survey.troubles:
        # Leave out "no leader" if the headline says so, or if the node's full disk explains it.
        if trouble.code != NO_LEADER or (survey.leader is not None and name not in silent):
            found.setdefault(trouble.message.removeprefix(name), []).append((name, trouble))
    return [
        reports[0][1].message + (f"; likewise {', '.join(name for name, _ in reports[1:])}" if reports[1:] else "")
        for reports in found.values()
    ]


def quorum_runs(survey: Survey) -> bool:
    """Whether a quorum of healthy voters is running, even if they do not answer yet. Without one no node can lead."""
    voters = [m for m in survey.members if m.name in survey.voters and m.state is State.RUNNING and not m.damage]
    running = [voter for voter in voters if voter.status is None or not voter.status.is_silent]
    return len(running) >= quorum(len(survey.voters))


def electing(survey: Survey) -> bool:
    """Whether there is no leader, but one may be elected in a moment."""
    return survey.leader is None and not survey.is_leaderless and quorum_runs(survey)


def headline(survey: Survey, *figures: str) -> str:
    """Return a line such as ``HEALTHY · leader n3 · term 7 · can lose 2 more of 5``, then figures and troubles."""
    state, voters, leader = health(survey), len(survey.voters), survey.leader
    parts = [state.upper()]
    if survey.is_leaderless:
        return f"{parts[0]} · {sum(m.status is not None for m in survey.members)} of {voters} nodes answer"
    if survey.groups:
        parts.append(_groups_told(survey))
    elif leader is not None and state is not Health.NO_QUORUM:
        parts.append(f"leader {leader.name}")
    if survey.term and not survey.groups:
        parts.append(f"term {survey.term}")
    if state is Health.NO_LEADER:
        parts.append("an election is running, or the nodes cannot hear one another")
    if state in (Health.NO_QUORUM, Health.DOWN):
        back = "be heard again or come back" if survey.cuts else "come back"
        parts.append(f"{-survey.can_lose} of {voters} voters must {back} before it can serve")
    else:
        parts.append(f"can lose {survey.can_lose} more of {voters}")
    return " · ".join([*parts, *figures, *causes(survey)])


def _groups_told(survey: Survey) -> str:
    stopped, table = survey.stopped_groups, survey.table
    assert table is not None, "the groups are described without a table of shards"
    if not stopped:
        return f"{len(survey.groups)} groups" + ("" if table.settled else ", not settled")
    which = f"groups {', '.join(map(str, stopped))}" if stopped[1:] else f"group {stopped[0]}"
    slots = sum(group in stopped for group in table.slots)
    return f"in all {len(stopped)} groups" if slots == SLOTS else f"in {which}, with {slots} of {SLOTS} slots"


def versions(survey: Survey) -> str:
    """Say which versions run, and on which nodes if they differ. Return "" if no node reports one."""
    known = {member.name: member.status for member in survey.members if member.status and member.status.version}
    nodes: dict[str, list[str]] = {}
    for name, status in known.items():
        nodes.setdefault(status.version, []).append(name)
    if not nodes:
        return ""
    level = f"feature level {max(status.feature_level for status in known.values())}"
    if len(nodes) == 1:
        return f"version {next(iter(nodes))} · {level}"
    each = "; ".join(f"{version} on {', '.join(names)}" for version, names in nodes.items())
    return f"mixed versions: {each} · {level}"


def changes(before: Survey, after: Survey) -> list[str]:
    """Return a sentence for each change between two surveys."""
    sentences: list[str] = []
    old = {member.name: member for member in before.members}
    for member in after.members:
        sentences += member_changes(old.get(member.name), member)
    sentences += [f"{name} is no longer part of this cluster" for name in before.names if name not in after.names]
    sentences += leader_changes(before, after) + new_decisions(before, after)
    if health(before) != health(after):
        return [*sentences, headline(after)]
    return sentences + trouble_changes(before, after)


def leader_changes(before: Survey, after: Survey) -> list[str]:
    """Return a sentence for each change of leader."""
    if after.groups:
        led = before.group_leaders
        return [
            f"{name} leads group {group} now (term {after.groups[group].term})"
            if name
            else f"no leader of group {group} is known (it was {led[group]})"
            for group, name in after.group_leaders.items()
            if name != led.get(group)
        ]
    was, now = before.leader, after.leader
    if (was and was.name) == (now and now.name):
        return []
    return [f"{now.name} leads now (term {after.term})" if now else f"no leader is known (it was {was and was.name})"]


def new_decisions(before: Survey, after: Survey) -> list[str]:
    """Return a sentence for each move that the balancer decided between two surveys."""
    if before.table is None or after.table is None:
        return []
    return [decision.sentence for decision in after.table.decisions if decision not in before.table.decisions]


def trouble_changes(before: Survey, after: Survey) -> list[str]:
    """Return a sentence for each trouble that began or ended.

    NO_LEADER and NO_VOTE are left out, because other sentences report those changes.
    """
    was, now = (
        {
            (name, trouble.code): trouble.message
            for name, trouble in survey.troubles
            if trouble.code not in (NO_LEADER, NO_VOTE)
        }
        for survey in (before, after)
    )
    begun = [message for key, message in now.items() if key not in was]
    return begun + [f"over: {message}" for key, message in was.items() if key not in now and key[0] in after.names]


def member_changes(was: Member | None, now: Member) -> list[str]:
    """Describe what became of one node's process. ``was`` is None if the node is new."""
    if was is None:
        return [f"{now.name} was added"]
    if was.pid is not None and now.pid is not None and was.pid != now.pid:
        return [f"{now.name} was restarted (pid {was.pid} → {now.pid})"]
    if was.status and now.status and was.status.identity != now.status.identity:
        return [f"{now.name} has joined anew, as {now.status.identity}"]
    if was.state == now.state:
        return []
    if now.state is State.RUNNING:
        return [f"{now.name} {'goes on' if was.state is State.PAUSED else 'was started'} (pid {now.pid})"]
    if now.state is State.DEAD:
        return [f"{now.name} died (exit code {now.exit_code}): `dkv-harness logs {now.name}` tells why"]
    return [f"{now.name} was {now.state}"]


def document(survey: Survey) -> dict[str, Any]:
    """Return the survey as the document of ``-o json``."""
    leader = survey.leader
    return {
        "health": health(survey).value,
        "headline": headline(survey),
        "leader": leader.name if leader else None,
        "term": survey.term,
        "voters": list(survey.voters),
        "can_lose": survey.can_lose,
        "troubles": [
            {"node": name, "code": its.code, "message": its.message, "serves": its.serves}
            for name, its in survey.troubles
        ],
        "nodes": [_row(survey, member) for member in survey.members],
        "strangers": [asdict(stranger) for stranger in survey.strangers],
        "autopilot": [dict(decision) for decision in survey.autopilot],
    }


def _row(survey: Survey, member: Member) -> dict[str, Any]:
    status = member.status
    return {
        "name": member.name,
        "url": member.url,
        "state": member.state.value,
        "pid": member.pid,
        "exit_code": member.exit_code,
        "version": (status.version or None) if status else None,
        "feature_level": status.feature_level if status else None,
        "role": status.role if status else None,
        "identity": (status.identity or None) if status else None,
        "damage": member.damage or None,
        "gossip": {status: list(names) for status, names in member.gossip.items()},
        "gossip_rpc": member.gossip_rpc or None,
        "term": status.term if status else None,
        "commit": status.commit_index if status else None,
        "applied": status.applied_index if status else None,
        "lag": survey.lag(member),
        "memory_bytes": member.memory_bytes,
        "cpu_percent": member.cpu_percent,
    }
