"""The check "equal voters": nodes that have applied their whole log, to the same index, name the same voters. No I/O.

The digests do not cover the voters, and a node with wrong ones serves correctly until it counts a majority.

A configuration counts as soon as it is in a log (Raft §6), so nodes with uncommitted entries may rightly differ. So may
new replicas, whose logs are empty. Each node is therefore compared with its group's leader, whose log never is.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import permutations

from dkv.slots import HOME
from dkv_harness.experiment.checks import not_applicable
from dkv_harness.experiment.onsets import Onsets, dated
from dkv_harness.experiment.shard_checks import by_group
from dkv_harness.history.records import Check, NodeSample, ReplicaSample, Validity
from dkv_harness.runtime.node_names import by_number

NAME = "equal voters"


def equal_voters(samples: Sequence[NodeSample], onsets: Onsets) -> list[Check]:
    """Check one poll of the healed cluster. A system that reports no voters gets no check."""
    if not any(sample.voters for sample in samples):
        return []
    compared = 0
    for group, replicas in by_group(samples).items():
        for leader, node in _comparable(replicas):
            compared += 1
            if _voters(replicas[node]) == _voters(replicas[leader]):
                continue
            sentence = (
                f"at index {replicas[node].last} {node} names the voters {_voters(replicas[node])}, "
                f"but the leader {leader} names {_voters(replicas[leader])}"
            )
            if group != HOME:
                sentence = f"in group {group}, {sentence}"
            check = Check(name=NAME, validity=Validity.INVALID, sentence=sentence)
            return [dated(check, onsets.plausible_voters_s.get((group, node), 0.0))]
    if not compared:
        return [not_applicable(NAME, "no follower had applied the same log as its leader")]
    return [Check(name=NAME, validity=Validity.VALID, detail={"followers": compared})]


def _comparable(replicas: dict[str, NodeSample | ReplicaSample]) -> Iterator[tuple[str, str]]:
    """Yield each pair of a leader and another node that have applied the same whole log.

    ``applied`` alone does not show that: it comes with the digest, from another request than the voters and ``commit``.
    """
    complete = {node: its for node, its in replicas.items() if 0 < its.last == its.commit <= its.applied}
    for leader, node in permutations(complete, 2):
        if complete[leader].role == "leader" and complete[leader].last == complete[node].last:
            yield leader, node


def _voters(replica: NodeSample | ReplicaSample) -> str:
    return ", ".join(sorted(replica.voters, key=by_number)) or "(none)"
