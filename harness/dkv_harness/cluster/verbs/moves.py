"""The subcommands that move slots, replicas and leaderships in a sharded cluster.

A *slot* is one of the 256 hash classes of keys, and belongs to one Raft group. Every move is requested by HTTP from the
leader of group 1. A cluster has *settled* when nothing is left to move.
"""

import time
from collections.abc import Mapping, Sequence
from typing import Any

from dkv_harness.cluster.access.exchange import Credentials, Unanswered, exchange
from dkv_harness.cluster.cluster import Cluster
from dkv_harness.cluster.selectors import ROLES
from dkv_harness.errors import Refused, Undecided
from dkv_harness.survey import shards
from dkv_harness.survey.catch_up_deadline import CatchUpDeadline
from dkv_harness.survey.shards import Table
from dkv_harness.survey.survey import Survey

MOVES = f"{shards.PATH}/moves"
MOVE_S = 30.0
"""The timeout for moving a slot, replica or leadership in a sharded cluster.

It includes the time that a new replica needs to catch up, which may require a snapshot.
"""
ANSWER_S = 2.0
"""The margin by which the client's timeout for a move request exceeds the node's timeout for that request.

The node therefore times out first, and its reply reports that the move is unfinished.
"""
SETTLE_S = 120.0
"""The timeout for all moves of slots, replicas and leaders to finish.

It restarts whenever a new replica makes progress in catching up.
"""


def move_slots(cluster: Cluster, slots: Sequence[int], group: int) -> list[str]:
    survey, table = _require_sharded(cluster, group)
    away = [slot for slot in slots if table.slots[slot] != group]
    if not away:
        return [f"group {group} has {shards.named(slots)} already"]
    return _move(cluster, survey, {"slots": away, "group": group}, f"{shards.named(away)} to group {group}")


def move_replica(cluster: Cluster, group: int, source: str, target: str) -> list[str]:
    survey, _ = _require_sharded(cluster, group)
    request = {"group": group, "from": survey.member(source).name, "to": survey.member(target).name}
    return _move(cluster, survey, request, f"the replica of group {group} from {source} to {target}")


def move_leader(cluster: Cluster, group: int, name: str | None) -> list[str]:
    """Move a Raft group's leadership to the node ``name``, or by default to the follower with most applied entries."""
    survey, _ = _require_sharded(cluster, group)
    its = survey.groups[group]
    able = [
        (m.status.applied_index, m.name)
        for m in its.members
        if m.status and m.name in its.voters and m is not its.leader
    ]
    if name is None and not able:
        raise Refused(f"group {group} has no other voter that could lead")
    among = its if name in ROLES else survey  # A role is one within the group.
    target = cluster.choose_one(name or max(able)[1], among, avoids_leader=True).name
    return _move(cluster, survey, {"group": group, "leader": target}, f"the leadership of group {group} to {target}")


def _require_sharded(cluster: Cluster, group: int) -> tuple[Survey, Table]:
    survey = cluster.survey_for("leader")
    if survey.leader is None:
        raise Refused("there is no leader of group 1, which decides on moves; `dkv-harness status` shows why")
    if survey.table is None or not survey.groups:
        raise Refused(
            "this cluster has one group, so nothing can move: to shard it, run `down` and then, for example, `up "
            "--groups 6`"
        )
    if group not in survey.groups:
        raise Refused(f"there is no group {group}: the groups are 1 to {len(survey.groups)}")
    return survey, survey.table


def _move(cluster: Cluster, survey: Survey, request: Mapping[str, Any], what: str) -> list[str]:
    assert survey.leader is not None, "a move was requested while group 1 has no leader"
    cluster.say(f"moving {what}")
    began = time.monotonic()
    table = command(survey.leader.rest, "POST", MOVES, request, MOVE_S, cluster.credentials)
    sentences = [f"moved {what} in {time.monotonic() - began:.2f} s"]
    if table.balance and not table.settled:
        sentences.append("balancing is on, so the cluster may now move something else to rebalance")
    return sentences


def command(address: str, method: str, path: str, body: Any, timeout_s: float, credentials: Credentials) -> Table:
    """Send an admin request about sharding, and return the new shard table.

    Raises Refused if the request definitely had no effect, and Undecided if its outcome is unknown.
    """
    headers = {"X-DKV-Timeout": f"{timeout_s:g}"}
    try:
        reply = exchange(address, method, path, body, timeout_s + ANSWER_S, headers, credentials)
    except Unanswered as error:
        if error.sent:
            raise Undecided(f"no answer ({error}); the move may still run, as `dkv-harness status` shows") from error
        raise Refused(f"the leader of group 1 cannot be reached ({error}): nothing was moved") from error
    if reply.status == 200 and (table := shards.table_of(reply.body)) is not None:
        return table
    if reply.status == 504 or (isinstance(reply.body, dict) and reply.body.get("outcome") == "unknown"):
        raise Undecided(reply.error)
    raise Refused(reply.error)


def is_settled(survey: Survey, groups_min: int = 1) -> bool:
    """Return whether a sharded cluster has finished rebalancing.

    All of the following must hold. No slot, replica or leader is left to move. Every Raft group has a leader. The
    replicas of group 1 in the shard table are exactly the current voters. There are at least ``groups_min`` groups.
    """
    table = survey.table
    if table is None:
        return groups_min == 1
    if not survey.groups:
        return groups_min == 1 and table.settled
    is_led = all(group.leader is not None for group in survey.groups.values())
    is_current = set(table.groups[0].replicas) == set(survey.voters)
    return table.settled and is_led and is_current and len(table.groups) >= groups_min


def settle(cluster: Cluster, groups_min: int = 1, watched: Sequence[str] = ()) -> Survey:
    """Wait until ``is_settled`` holds, and report the moves in progress meanwhile. Raises as ``Cluster.wait`` does."""

    deadline = CatchUpDeadline(SETTLE_S)

    def is_done(survey: Survey) -> bool:
        if survey.table is not None and not deadline.progress and (moving := survey.table.moving()):
            cluster.say(f"waiting until the groups have settled: {moving[0]}")
        return is_settled(survey, groups_min)

    return cluster.wait_until(is_done, deadline, "the groups to settle", watched)


def after_change(cluster: Cluster) -> list[str]:
    """After a membership change, wait until the Raft groups are rebalanced, and return messages for the user.

    If a node does not answer, return at once, because the rebalancing may then never finish.
    """
    began = time.monotonic()
    survey = cluster.survey()
    if not survey.groups or any(member.status is None for member in survey.members):
        return []
    try:
        settle(cluster)
    except Undecided:
        return [f"WARNING: the groups have not settled within {SETTLE_S:g} s"]
    return [f"the groups settled {time.monotonic() - began:.1f} s later"]
