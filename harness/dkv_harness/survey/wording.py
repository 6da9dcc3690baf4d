"""Formats a cluster's status (``Survey``) as text and JSON, and describes the changes between two snapshots."""

from collections.abc import Sequence
from dataclasses import asdict
from typing import Any

from dkv.slots import SLOTS
from dkv_harness.survey.status import NO_LEADER, NO_VOTE, Trouble
from dkv_harness.survey.survey import Health, Member, State, Survey, health, quorum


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


def headline(survey: Survey, *figures: str) -> str:
    """Return a line such as ``HEALTHY · leader n3 · term 7 · can lose 2 more of 5``, then figures and troubles."""
    state = health(survey)
    voters = len(survey.voters)
    leader = survey.leader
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
        parts.append("an election is running, or the nodes cannot reach each other")
    if not survey.needs_majority:
        parts.append(f"{len(survey.statuses)} of {voters} nodes answer")
    elif state in (Health.NO_QUORUM, Health.DOWN):
        back = "reconnect or come back" if survey.cuts else "come back"
        parts.append(f"{-survey.can_lose} of {voters} voters must {back} before it can serve")
    else:
        parts.append(f"can lose {survey.can_lose_safely} more of {voters}")
    if survey.conditions:
        parts.append(survey.conditions)
    return " · ".join([*parts, *figures, *causes(survey), *majority_advice(survey)])


def with_verb(names: Sequence[str]) -> str:
    """Return ``n1 is`` or ``n1, n2 are``."""
    return f"{', '.join(names)} {'is' if len(names) == 1 else 'are'}"


def majority_advice(survey: Survey) -> list[str]:
    """Return a hint that the adapter should set ``elects_by_majority``, or an empty list if no hint is needed.

    The hint is given if only a minority of the nodes is running, and the testbed cannot tell whether that minority is
    able to serve.
    """
    if survey.declares_majority is not None or survey.needs_majority or survey.is_leaderless:
        return []
    if 0 < len(survey.running) < quorum(len(survey.voters)):
        return ["set the adapter's `elects_by_majority`: True if a leader needs a majority, else False"]
    return []


def _groups_told(survey: Survey) -> str:
    stopped = survey.stopped_groups
    table = survey.table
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
    """Return a message for each change between two snapshots of the cluster's status."""
    sentences: list[str] = []
    old = {member.name: member for member in (*before.members, *before.services)}
    for member in (*after.members, *after.services):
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
    was = before.leader
    now = after.leader
    if (was and was.name) == (now and now.name):
        return []
    return [f"{now.name} leads now (term {after.term})" if now else f"no leader is known (it was {was and was.name})"]


def new_decisions(before: Survey, after: Survey) -> list[str]:
    """Return a message for each move that the shard balancer decided between two snapshots of the cluster's status."""
    if before.table is None or after.table is None:
        return []
    return [decision.sentence for decision in after.table.decisions if decision not in before.table.decisions]


def trouble_changes(before: Survey, after: Survey) -> list[str]:
    """Return a message for each problem of a node that began or ended between two snapshots of the cluster's status.

    NO_LEADER and NO_VOTE are left out, because other messages report those changes.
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
        return [f"{now.name} has rejoined as {now.status.identity}"]
    if was.state == now.state:
        return []
    if now.state is State.RUNNING:
        return [f"{now.name} {'was resumed' if was.state is State.PAUSED else 'was started'} (pid {now.pid})"]
    if now.state is State.DEAD:
        return [f"{now.name} died (exit code {now.exit_code}): `dkv-harness logs {now.name}` shows why"]
    return [f"{now.name} was {now.state}"]


def document(survey: Survey) -> dict[str, Any]:
    """Return the cluster's status as the JSON document that ``-o json`` prints."""
    leader = survey.leader
    return {
        "health": health(survey).value,
        "headline": headline(survey),
        "leader": leader.name if leader else None,
        "term": survey.term,
        "voters": list(survey.voters),
        "can_lose": survey.can_lose,
        "removed": list(survey.removed),
        "conditions": survey.conditions,
        "troubles": [
            {"node": name, "code": its.code, "message": its.message, "serves": its.serves}
            for name, its in survey.troubles
        ],
        "nodes": [_row(survey, member) for member in survey.members],
        "services": [_service_row(service) for service in survey.services],
        "strangers": [asdict(stranger) for stranger in survey.strangers],
        "autopilot": [dict(decision) for decision in survey.autopilot],
    }


def _service_row(service: Member) -> dict[str, Any]:
    return {
        "name": service.name,
        "url": service.url,
        "state": service.state.value,
        "pid": service.pid,
        "exit_code": service.exit_code,
        "memory_bytes": service.memory_bytes,
        "cpu_percent": service.cpu_percent,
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
