"""What a new node waits for, and what counts as progress meanwhile."""

import pytest

from dkv.placement.redundancy import RepairProgress, groups_at_risk
from dkv.placement.reports import GroupReport, NodeReport
from dkv.placement.table import Placement, Settings, Table


@pytest.mark.parametrize(
    ("members", "replicas", "fit", "at_risk"),
    [
        ("abcd", "abc", "abcd", []),
        ("abcd", "abc", "abc", [1]),
        ("abcde", "abc", "abde", [2]),
        ("abcde", "ab", "abde", []),
        ("abc", "abc", "ab", []),
    ],
)
def test_groups_at_risk_are_derived_from_the_voters_and_their_health(members, replicas, fit, at_risk):
    voters = {1: tuple(members), 2: tuple(replicas)}
    table = Table({group: Placement((), nodes) for group, nodes in voters.items()}, Settings(2, len(replicas)))
    led = {group: GroupReport("a", 1, nodes, True, nodes[1:], 0, 0, 0) for group, nodes in voters.items()}
    reports = {node: NodeReport("", node in fit, led if node == "a" else {}, {}) for node in members}
    assert groups_at_risk(table, reports, 3) == at_risk


def test_a_snapshot_transfer_counts_as_repair_progress_only_when_it_gets_further_than_before():
    progress = RepairProgress(0)
    for now, position, last_at in [(1, (1, 50), 1), (2, (1, 90), 2), (3, (1, 10), 2), (4, (1, 90), 2), (5, (7, 0), 5)]:
        progress.observe({"a": NodeReport("", True, {}, {}, new_replicas={2: position})}, now)
        assert progress.last_at == last_at
