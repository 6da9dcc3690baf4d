"""When a temporary cluster is ready for its load."""

import pytest
from dkv_harness.load.cluster.temporary import all_vote
from dkv_harness.survey.status import NO_VOTE, NodeStatus, Trouble
from dkv_harness.survey.survey import Member, State, Survey


@pytest.mark.parametrize(
    ("voters", "code", "is_ready"), [("n1 n2", NO_VOTE, False), ("n1", "lag", False), ("n1 n2", "lag", True)]
)
def test_a_cluster_is_ready_only_when_each_node_and_the_leader_agree_that_it_is_a_voter(
    voters: str, code: str, is_ready: bool
) -> None:
    statuses = {
        "n1": NodeStatus("leader", 1, voters=tuple(voters.split())),
        "n2": NodeStatus("follower", 1, troubles=(Trouble(code, ""),)),
    }
    survey = Survey(tuple(Member(name, "", State.RUNNING, status=status) for name, status in statuses.items()))
    assert all_vote(survey) is is_ready
