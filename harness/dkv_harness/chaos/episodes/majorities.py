"""Determines which sets of nodes form a majority that must be able to serve, and chooses one of them. No I/O.

During a membership change, nodes have different lists of voters. A set must then be a majority of every list that may
still win an election. A node's list is ruled out if that node's log lacks an entry that another node in the set knows
to be committed. For example, a node that has missed a join can form a majority with the new member, although its own
list does not include that member.
"""

import itertools
from collections.abc import Collection, Mapping, Sequence

from dkv.slots import HOME
from dkv_harness.survey.shards import Replica
from dkv_harness.survey.status import NodeStatus

Statuses = Mapping[str, NodeStatus]


def is_majority(nodes: Collection[str], statuses: Statuses) -> bool:
    """Whether these nodes can elect a leader and commit, in every Raft group, without any other node."""
    if not all(node in statuses for node in nodes):
        return False
    groups = {HOME} | {replica.id for status in statuses.values() for replica in status.groups}
    return all(_is_majority_of_group(_replicas(nodes, statuses, group)) for group in groups)


def has_majority_of(voters: Collection[str], nodes: Collection[str]) -> bool:
    return 2 * len(set(voters).intersection(nodes)) > len(voters)


def sure_voters(nodes: Collection[str], statuses: Statuses) -> list[str]:
    """Return those of ``nodes`` that are certainly voters of Raft group 1, however a pending membership change ends."""
    lists = _current_lists(_replicas(nodes, statuses, HOME))
    return [node for node in nodes if all(node in voters for voters in lists)]


def bare_majorities(nodes: Sequence[str], statuses: Statuses) -> list[tuple[str, ...]]:
    """Return the smallest majorities among these nodes, in the order of the nodes."""
    for size in range(1, len(nodes) + 1):
        if found := [some for some in itertools.combinations(nodes, size) if is_majority(some, statuses)]:
            return found
    return []


def choose(
    majorities: Sequence[tuple[str, ...]], statuses: Statuses, wanted: Collection[str], choice: float
) -> tuple[str, ...]:
    """Select one of the ``majorities``, using ``choice``, a random number from 0 to 1.

    Only those with the greatest number of ``wanted`` nodes are considered. A majority is more likely to be selected if
    its nodes' states differ, since Raft then has more to repair.
    """
    most = max(len(set(wanted).intersection(majority)) for majority in majorities)
    best = [majority for majority in majorities if len(set(wanted).intersection(majority)) == most]
    slots = [majority for majority in best for _ in range(_disagreement([statuses[node] for node in majority]))]
    return slots[min(int(choice * len(slots)), len(slots) - 1)]


def _disagreement(statuses: Collection[NodeStatus]) -> int:
    terms_differ = len({status.term for status in statuses}) > 1
    logs_differ = len({(status.last_index, status.commit_index) for status in statuses}) > 1
    voters_differ = len({status.voters for status in statuses}) > 1
    return 1 << (terms_differ + logs_differ + 2 * voters_differ)


def _replicas(nodes: Collection[str], statuses: Statuses, group: int) -> Mapping[str, NodeStatus | Replica]:
    if group == HOME:
        return {node: statuses[node] for node in nodes}
    return {node: replica for node in nodes for replica in statuses[node].groups if replica.id == group}


def _current_lists(replicas: Mapping[str, NodeStatus | Replica]) -> list[tuple[str, ...]]:
    commit_index = max((replica.commit_index for replica in replicas.values()), default=0)
    return [replica.voters for replica in replicas.values() if replica.last_index >= commit_index]


def _is_majority_of_group(replicas: Mapping[str, NodeStatus | Replica]) -> bool:
    lists = _current_lists(replicas)
    return bool(lists) and all(has_majority_of(voters, replicas) for voters in lists)
