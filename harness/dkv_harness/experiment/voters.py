"""The check "equal voters": nodes that have applied the same whole log must list the same voters. No I/O.

The digests of the state do not cover the voters. A node with a wrong list serves correctly until it counts a majority,
so no other check would notice.

Correct nodes may differ in two cases, which are left out:

- A configuration takes effect as soon as it is in a log (Raft §6), so a node with uncommitted entries may be ahead.
- A new replica has an empty log. So each node is compared with its group's leader, whose log is never empty.
"""

from collections.abc import Iterator, Sequence
from itertools import permutations

from dkv.slots import HOME
from dkv_harness.experiment.checks import not_applicable
from dkv_harness.experiment.onsets import Onsets, dated
from dkv_harness.experiment.shard_checks import by_group
from dkv_harness.history.records import Check, NodeSample, ReplicaSample, Validity, declare_check
from dkv_harness.runtime.node_names import by_number

NAME = declare_check(
    "equal voters", "each node that has applied the same log as its leader names the same voters, in every Raft group"
)

Replicas = dict[str, NodeSample | ReplicaSample]
"""The replicas of one group, by the name of their node."""


def equal_voters(samples: Sequence[NodeSample], onsets: Onsets) -> list[Check]:
    """Check that the nodes of the healed cluster agree on the list of voters, given the samples of one poll.

    The result is empty for a system that reports no voters. ``onsets`` has the last time at which each node's list was
    correct. That becomes the time of a violation, so that the report shows the events around its cause.
    """
    if not any(sample.voters for sample in samples):
        return []
    compared = 0
    for group, replicas in by_group(samples).items():
        for leader, follower in _pairs_with_same_log(replicas):
            compared += 1
            if _voters(replicas[follower]) != _voters(replicas[leader]):
                violation = _violation(group, replicas, leader, follower)
                last_right_s = onsets.voters_last_right_s.get((group, follower), 0.0)
                return [dated(violation, onset_s=last_right_s)]
    if not compared:
        return [not_applicable(NAME, "no follower had applied the same log as its leader")]
    return [Check(name=NAME, validity=Validity.VALID, detail={"followers": compared})]


def _pairs_with_same_log(replicas: Replicas) -> Iterator[tuple[str, str]]:
    """Yield (leader, follower) for each pair of nodes whose logs end at the same index and are fully applied."""
    caught_up = {node: replica for node, replica in replicas.items() if _has_applied_whole_log(replica)}
    for leader, follower in permutations(caught_up, 2):
        if caught_up[leader].role == "leader" and caught_up[leader].last == caught_up[follower].last:
            yield leader, follower


def _has_applied_whole_log(replica: NodeSample | ReplicaSample) -> bool:
    """Whether the replica's log is not empty, and all its entries are committed and applied.

    Comparing ``applied`` with ``last`` is not enough, because a sample combines two requests made at different times.
    ``applied`` comes from the digest request. The voters, ``last`` and ``commit`` come from the status request.
    """
    return 0 < replica.last == replica.commit <= replica.applied


def _violation(group: int, replicas: Replicas, leader: str, follower: str) -> Check:
    sentence = (
        f"at index {replicas[follower].last} {follower} names the voters {_voters(replicas[follower])}, "
        f"but the leader {leader} names {_voters(replicas[leader])}"
    )
    if group != HOME:
        sentence = f"in group {group}, {sentence}"
    return Check(name=NAME, validity=Validity.INVALID, sentence=sentence)


def _voters(replica: NodeSample | ReplicaSample) -> str:
    return ", ".join(sorted(replica.voters, key=by_number)) or "(none)"
