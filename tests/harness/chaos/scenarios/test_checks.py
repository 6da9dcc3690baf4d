"""What the scenarios count as wrong."""

from typing import Any

import pytest
from dkv_harness.chaos.scenarios.disasters import strays
from dkv_harness.chaos.scenarios.upgrade import errors
from dkv_harness.history.events import Event, EventType
from dkv_harness.survey.status import NodeStatus


def test_a_cas_mismatch_does_not_count_as_an_error_during_an_upgrade() -> None:
    ends = [("invoke", None), ("ok", None), ("fail", "CAS_MISMATCH"), ("fail", "NO_LEADER"), ("info", "TIMEOUT")]
    events = [Event(process=0, type=EventType(end), f="cas", key="k", error=error) for end, error in ends]
    assert errors(events) == [f"a cas of k ended with {error} at 0.000 s" for error in ("NO_LEADER", "TIMEOUT")]


@pytest.mark.parametrize(
    ("learners", "lost", "found"),
    [
        ([], {}, []),
        ([], {"cluster": "old"}, []),
        (["n2"], {"cluster": "old"}, ["n1 counts the lost n2 as a member"]),
        ([], {"cluster": "new"}, ["the lost n2 is in the same cluster as n1"]),
    ],
)
def test_a_lost_node_that_reappears_in_the_recovered_cluster_is_reported(
    learners: list[str], lost: dict[str, Any], found: list[str]
) -> None:
    assert (
        strays(
            {"n1": NodeStatus(cluster="new", voters=("n1",), learners=(*learners,)), "n2": NodeStatus(**lost)}, ["n2"]
        )
        == found
    )
