"""Groups in a node's metrics and troubles."""

import pytest

from dkv.node.health import Condition, troubles
from dkv.runtime.metrics import GroupFigures
from dkv.sharding.status import Totals


def test_a_metric_total_does_not_decrease_when_a_replica_is_removed_and_added_again() -> None:
    totals = Totals()
    scrapes = [[GroupFigures(2, 1, 3, 3, proposals_failed=count)] for count in (5, 7, None, 9, 1)]
    assert [totals.of("proposals_failed", groups) for groups in scrapes] == [5, 7, 7, 16, 17]


@pytest.mark.parametrize(
    ("slots", "reachable", "has_leader", "is_troubled"),
    [(9, 4, False, True), (0, 4, False, False), (9, 2, True, False), (9, 2, None, True), (9, 3, None, False)],
)
def test_a_group_without_a_leader_or_majority_is_reported_as_a_problem_only_if_it_owns_slots(
    slots: int, reachable: int, has_leader: bool | None, is_troubled: bool
) -> None:
    found = troubles(Condition(name="n1", groups=[GroupFigures(2, slots, 4, reachable, has_leader)]))
    assert [(each.code, each.check) for each in found] == [("group_no_leader", None)] * is_troubled
