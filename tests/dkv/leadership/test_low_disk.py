"""When a leader whose disk is nearly full looks for a successor."""

import pytest

from dkv.leadership.low_disk import Tenure


@pytest.mark.parametrize(
    ("looks", "asked"),
    [
        pytest.param([(0.0, True), (60.0, True)], [], id="there is room"),
        pytest.param([(60.0, False), (60.5, False), (61.0, False)], [61.0], id="cramped for a while"),
        pytest.param([(60.0, False), (60.9, True), (61.0, False), (61.9, False)], [], id="only for moments"),
        pytest.param([(0.0, False), (1.0, False), (4.9, False), (5.0, False)], [5.0], id="not just after it took over"),
        pytest.param([(60.0, False), (61.0, False), (65.9, False), (66.0, False)], [61.0, 66.0], id="in vain"),
    ],
)
def test_a_leader_seeks_a_successor_only_if_the_disk_stays_nearly_full(
    looks: list[tuple[float, bool]], asked: list[float]
) -> None:
    tenure = Tenure(0.0)
    assert [now for now, has_room in looks if tenure.is_over(now, has_room=has_room)] == asked
