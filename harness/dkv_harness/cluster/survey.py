"""A ``Survey`` is the state of a whole cluster: the supervisor's facts of each process, and each node's status.

``status``, ``top``, the live page and ``up`` all describe a cluster by ``health`` and ``headline``. Pure. The leader is
the node that claims the highest term among those that answer, and the voters are those that it names. A node reports
its own troubles; lag and clock skew need a comparison of all nodes, and are found here.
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

# How the nodes see one another by gossip, put together from their ``GET /nodes``.
#
# Pure. What a node thinks of itself counts only where nobody else has a word: a node that is cut off is alive to
# itself.


Seen = Mapping[str, tuple[str, ...]]
"""Status (alive, leaving, left, failed) → names of the nodes that see it so."""
LEFT = "left"


@dataclass(frozen=True, slots=True)
class Stranger:
    """A member of the Serf cluster whose process is none of ours: an agent, or a node that was started by hand."""

    name: str
    address: str
    tags: Mapping[str, str]
    seen: Seen


@dataclass(frozen=True, slots=True)
class Sightings:
    """``nodes``: by name; absent if gossip says nothing of it. ``strangers``: but for those that have left."""

    nodes: Mapping[str, Seen] = field(default_factory=dict)
    strangers: tuple[Stranger, ...] = ()


def sightings(ours: Collection[str], views: Mapping[str, Any]) -> Sightings:
    """``ours``: names; ``views``: of some of them the body of ``GET /nodes``; one that is none counts for nothing.

    A node that is being let in, or was just let go, stands among the others and not among the members.
    """
    seen: dict[str, dict[str, list[str]]] = {}
    facts: dict[str, Mapping[str, Any]] = {}
    for seer, view in sorted(views.items()):
        for name, fact in (*_members(view), *_others(view)):
            seen.setdefault(name, {}).setdefault(str(fact.get("status")), []).append(seer)
            facts[name] = {**facts.get(name, {}), **fact}
    told = {name: _by_others(name, statuses) for name, statuses in seen.items()}
    return Sightings(
        {name: told[name] for name in ours if name in told},
        tuple(
            Stranger(name, str(facts[name].get("address", "")), dict(facts[name].get("tags") or {}), statuses)
            for name, statuses in sorted(told.items())
            if name not in ours and statuses.keys() != {LEFT}
        ),
    )


def statuses(view: Any) -> dict[str, str]:
    """Name → status: one node's own view, by its ``GET /nodes``."""
    return {name: str(fact.get("status")) for name, fact in (*_members(view), *_others(view))}


def decisions(view: Any) -> tuple[Mapping[str, Any], ...]:
    """What the autopilot decided, newest last, by the ``GET /nodes`` of the node that leads."""
    return tuple(_rows(view, "autopilot"))


def described(seen: Seen) -> str:
    """``alive``; where they do not agree ``alive 3, failed 1``; "" if nobody has a word."""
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
    told = {status: tuple(seer for seer in seers if seer != name) for status, seers in seen.items()}
    return {status: seers for status, seers in told.items() if seers} or {
        status: tuple(seers) for status, seers in seen.items()
    }


class State(StrEnum):
    """Of a node's process. KILLED by a verb, STOPPED by a verb or by leaving, DEAD by itself."""

    RUNNING = "running"
    PAUSED = "paused"
    STOPPED = "stopped"
    KILLED = "killed"
    DEAD = "dead"


LED_SHOWN_MAX = 4
LAG_MAX = 10_000
"""Entries. A node that keeps up under the heaviest load is some hundred behind at the moment that it is asked."""
DAMAGED = "damaged"
"""The code of that trouble, and what is shown as such a node's role."""
CLOCK_S_MAX = 5.0
"""Between a node's clock and that of most; the looks at a busy cluster may be a second or two apart."""


@dataclass(frozen=True, slots=True)
class Member:
    """One node. ``status`` is None if it did not answer or has no role yet; the two usage figures if not measured.

    ``gossip``: how the others see it, empty if nobody was asked or nobody knows it. ``gossip_rpc``: "" if it has none.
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
    """What it says is wrong with its files. It has no ``status`` meanwhile, and counts for no majority."""

    @property
    def url(self) -> str:
        return f"{self.scheme}://{self.rest}"


@dataclass(frozen=True)
class Survey:
    """All nodes at (nearly) one moment. ``cuts``: (sender, receiver) of every link that is silent.

    ``strangers``: whoever else gossip knows. ``autopilot``: the leader's own decisions (at, member, decision, reason).
    In a sharded cluster the leader, the term and the voters are those of group 1.
    """

    members: tuple[Member, ...]
    cuts: frozenset[tuple[str, str]] = frozenset()
    strangers: tuple[Stranger, ...] = ()
    autopilot: tuple[Mapping[str, Any], ...] = ()
    table: Table | None = None

    @cached_property
    def groups(self) -> dict[int, Survey]:
        """Each group as a cluster of its own, by its number. There are none unless the cluster is sharded."""
        if self.table is None or len(self.table.groups) < 2:
            return {}
        return {group.id: self._of_group(group) for group in self.table.groups}

    def _of_group(self, group: Group) -> Survey:
        named = {*group.replicas, *group.adding, *group.removing}
        holders = (member for member in self.members if member.name in named)
        return Survey(tuple(replace(m, status=m.status and m.status.in_group(group.id)) for m in holders), self.cuts)

    @property
    def group_leaders(self) -> dict[int, str | None]:
        """A cluster that is not sharded is its group 1."""
        groups = self.groups or {HOME: self}
        return {number: its.leader.name if its.leader else None for number, its in groups.items()}

    @property
    def owners(self) -> dict[int, Survey]:
        """The groups that have slots. One that is just being founded has none, and no key depends on it."""
        slots = self.table.slots if self.table else ()
        return {number: its for number, its in self.groups.items() if number in slots}

    @property
    def stopped_groups(self) -> list[int]:
        """Those whose keys cannot be written just now."""
        return [number for number, its in self.owners.items() if its.leader is None or its.can_lose < 0]

    @property
    def leader(self) -> Member | None:
        """Who leads the highest term heard of, if that node answers."""
        leaders = [(m.status.term, m) for m in self.members if m.status is not None and m.status.role == "leader"]
        return max(leaders, key=lambda pair: pair[0])[1] if leaders else None

    @property
    def is_leaderless(self) -> bool:
        """Whether this is another system that has no leader, or does not tell. Nobody knows then what it can lose."""
        return {m.status.role for m in self.members if m.status is not None} == {"member"}

    @property
    def term(self) -> int:
        """The highest term that any node told of, 0 if none answers."""
        return max((m.status.term for m in self.members if m.status is not None), default=0)

    @property
    def voters(self) -> tuple[str, ...]:
        """As the leader has them; without one as the node that has applied most; else all nodes."""
        leader = self.leader
        known = [m.status for m in self.members if m.status is not None and m.status.voters]
        if leader is not None and leader.status is not None and leader.status.voters:
            return leader.status.voters
        if known:
            return max(known, key=lambda status: status.applied_index).voters
        return self.names

    @property
    def names(self) -> tuple[str, ...]:
        """Of all nodes, in order."""
        return tuple(member.name for member in self.members)

    @property
    def can_lose(self) -> int:
        """How many more voters may fall silent before nothing can be written; negative: so many must come back.

        The best connected one falls first: who holds two sides together is missed most. Of several groups the
        weakest counts.
        """
        return min(its._spare_voters for its in (self, *self.owners.values()))

    @property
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
        """How many of ``among`` it can talk with, itself included: a leader needs a quorum of them."""
        return sum(1 for other in among if not {(name, other), (other, name)} & self.cuts)

    def member(self, name: str) -> Member:
        """The node of that name. Refused if there is none, which somebody else may just have seen to."""
        for member in self.members:
            if member.name == name:
                return member
        raise Refused(f"no node is called {name} (any more): there are {', '.join(self.names)}")

    def role(self, member: Member) -> str:
        """In words: a node of a sharded cluster that leads says which groups."""
        led = [str(group) for group, name in self.group_leaders.items() if name == member.name]
        if self.groups and led:
            return f"leads {','.join(led)}" if len(led) <= LED_SHOWN_MAX else f"leads {len(led)} groups"
        return member.status.role if member.status else DAMAGED if member.damage else ""

    def lag(self, member: Member) -> int | None:
        """Entries that are committed somewhere and not yet applied at this node, in all its groups."""
        commit = max((m.status.commit_index for m in self.members if m.status is not None), default=0)
        others = (its for number, its in self.groups.items() if number != HOME and member.name in its.names)
        elsewhere = sum(its.lag(its.member(member.name)) or 0 for its in others)
        return None if member.status is None else max(0, commit - member.status.applied_index) + elsewhere

    @property
    def troubles(self) -> list[tuple[str, Trouble]]:
        """(node, what is wrong with it): the leader's first, then in order."""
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
    """The one word at the top."""

    HEALTHY = "healthy"
    DEGRADED = "degraded"
    NO_LEADER = "no leader"
    NO_QUORUM = "no quorum"
    DOWN = "down"


def quorum(voters: int) -> int:
    """The smallest majority."""
    return voters // 2 + 1


def health(survey: Survey) -> Health:
    """DEGRADED: it serves, and something that should run or be heard does not, or is not."""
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
    """Reads and writes of every kind are taken."""
    leader = survey.leader
    if survey.is_leaderless:
        return True
    if health(survey) not in (Health.HEALTHY, Health.DEGRADED) or leader is None:
        return False
    return all(trouble.serves for name, trouble in survey.troubles if name == leader.name)


def causes(survey: Survey) -> list[str]:
    """What is wrong with nodes, a clause for each kind of trouble."""
    found: dict[str, list[tuple[str, Trouble]]] = {}  # by what is said of the node
    silent = [member.name for member in survey.members if member.status is not None and member.status.is_silent]
    for name, trouble in survey.troubles:
        # Where nobody leads the headline says so, and a full disk is reason enough to hear of no leader.
        if trouble.code != NO_LEADER or (survey.leader is not None and name not in silent):
            found.setdefault(trouble.message.removeprefix(name), []).append((name, trouble))
    return [
        told[0][1].message + (f"; likewise {', '.join(name for name, _ in told[1:])}" if told[1:] else "")
        for told in found.values()
    ]


def quorum_runs(survey: Survey) -> bool:
    """Enough voters have a process that goes on, whether they answer yet or not: else nobody can lead."""
    voters = [m for m in survey.members if m.name in survey.voters and m.state is State.RUNNING and not m.damage]
    running = [voter for voter in voters if voter.status is None or not voter.status.is_silent]
    return len(running) >= quorum(len(survey.voters))


def electing(survey: Survey) -> bool:
    """Nobody leads, and somebody may in a moment."""
    return survey.leader is None and not survey.is_leaderless and quorum_runs(survey)


def headline(survey: Survey, *figures: str) -> str:
    """Such as ``HEALTHY · leader n3 · term 7 · can lose 2 more of 5``, ``figures``, what is wrong with nodes."""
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
    assert table is not None, "groups come from the table"
    if not stopped:
        return f"{len(survey.groups)} groups" + ("" if table.settled else ", not settled")
    which = f"groups {', '.join(map(str, stopped))}" if stopped[1:] else f"group {stopped[0]}"
    slots = sum(group in stopped for group in table.slots)
    return f"in all {len(stopped)} groups" if slots == SLOTS else f"in {which}, with {slots} of {SLOTS} slots"


def versions(survey: Survey) -> str:
    """Which versions run, and on which nodes if they differ; "" if no node tells."""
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
    """What happened between two surveys, a sentence each: for whoever watches."""
    told: list[str] = []
    old = {member.name: member for member in before.members}
    for member in after.members:
        told += member_changes(old.get(member.name), member)
    told += [f"{name} is no longer part of this cluster" for name in before.names if name not in after.names]
    told += leader_changes(before, after) + new_decisions(before, after)
    if health(before) != health(after):
        return [*told, headline(after)]
    return told + trouble_changes(before, after)


def leader_changes(before: Survey, after: Survey) -> list[str]:
    """Whether another one leads, or nobody."""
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
    """What the cluster decided to move in between, and why."""
    if before.table is None or after.table is None:
        return []
    return [decision.sentence for decision in after.table.decisions if decision not in before.table.decisions]


def trouble_changes(before: Survey, after: Survey) -> list[str]:
    """What is wrong now, or no longer. Who hears of no leader or has no vote yet is told of by other changes."""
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
    """What became of one node's process. ``was``: None if there was no such node."""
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
    """The survey for ``-o json``."""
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
