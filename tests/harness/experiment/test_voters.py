"""Which nodes must name the same voters."""

import pytest
from dkv_harness.experiment.onsets import Onsets
from dkv_harness.experiment.voters import equal_voters
from dkv_harness.history.records import NodeSample, ReplicaSample, Validity

AT_REST = {"role": "follower", "commit": 9, "applied": 9, "last": 9, "voters": ("n1", "n2")}
OTHERS = ("n1", "n2", "n3")


def node(name, time_s=1.0, **fields):
    return NodeSample(time_s=time_s, node=name, process="running", **AT_REST | fields)


def test_a_follower_whose_voters_differ_from_the_leaders_is_a_violation():
    (check,) = equal_voters([node("n1", role="leader"), node("n2", voters=OTHERS)], Onsets())
    assert check.validity is Validity.INVALID
    assert check.sentence == "at index 9 n2 names the voters n1, n2, n3, but the leader n1 names n1, n2"


def test_order_of_voters_is_ignored():
    (check,) = equal_voters([node("n1", role="leader"), node("n2", voters=("n2", "n1"))], Onsets())
    assert (check.validity, check.detail) == (Validity.VALID, {"followers": 1})


@pytest.mark.parametrize("roles", [("leader", "follower"), ("follower", "leader")])
@pytest.mark.parametrize(
    "fields",
    [{"last": 10}, {"commit": 8, "applied": 8, "last": 8}, {"commit": 8}],
    ids=["uncommitted change", "behind", "entry replaced between status and digest"],
)
def test_voters_are_not_compared_between_nodes_with_different_logs(roles, fields):
    (check,) = equal_voters([node("n1", role=roles[0]), node("n2", role=roles[1], voters=OTHERS, **fields)], Onsets())
    assert check.why_not_run


def test_voters_of_new_replicas_are_not_compared_with_each_other():
    empty = {"commit": 2, "applied": 2, "last": 2}
    (check,) = equal_voters([node("n1", role="leader"), node("n2", **empty), node("n3", voters=(), **empty)], Onsets())
    assert check.why_not_run


@pytest.mark.parametrize(("group", "validity"), [(2, Validity.INVALID), (3, Validity.VALID)])
def test_voters_are_compared_separately_for_each_group(group, validity):
    leader = ReplicaSample(group=2, **AT_REST | {"role": "leader"})
    follower = ReplicaSample(group=group, **AT_REST | {"voters": OTHERS})
    (check,) = equal_voters([node("n1", role="leader", replicas=(follower,)), node("n2", replicas=(leader,))], Onsets())
    assert check.validity is validity


def test_a_system_that_reports_no_voters_gets_no_voter_check():
    assert equal_voters([node("n1", role="leader", voters=()), node("n2", voters=())], Onsets()) == []


def test_a_voter_mismatch_is_dated_to_the_last_poll_at_which_the_nodes_agreed():
    onsets = Onsets()
    for time_s, voters in enumerate([OTHERS, OTHERS, ("n1", "n2"), ("n1", "n2")]):
        poll = [node("n1", time_s, role="leader", voters=voters), node("n2", time_s, voters=OTHERS)]
        onsets.feed(poll)
    assert equal_voters(poll, onsets)[0].time_s == 1


def test_a_voter_mismatch_on_a_lagging_node_is_dated_to_the_last_poll_before_it_caught_up():
    onsets = Onsets()
    for time_s, last in enumerate([5, 5, 5, 9, 9]):
        poll = [node("n1", time_s, role="leader"), node("n2", time_s, voters=OTHERS, last=last)]
        onsets.feed(poll)
    assert equal_voters(poll, onsets)[0].time_s == 2
