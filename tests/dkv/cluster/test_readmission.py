"""When a damaged node may give its data up."""

import pytest

from dkv.cluster.identity import recovering
from dkv.cluster.precedence import Listed, Nodes
from dkv.cluster.readmission import Former, Group, Others, Step, concerns, judge

CLUSTER = "01a291341640ff78e9d7"
ME = Former("n1", "n1.00000001", CLUSTER)


def nodes(members="12345", away="1", leader="2", teller="2", cluster=CLUSTER, learners=""):
    listed = [
        Listed(f"n{n}", f"n{n}.0000000{n}", "h:1", "h:2", n == leader, n not in away, n not in learners)
        for n in members
    ]
    return Nodes(f"n{teller}", cluster, listed)


def group(replicas, adding="", removing="", keys=0):
    return Group(2, *([f"n{n}" for n in names] for names in (replicas, adding, removing)), keys)


@pytest.mark.parametrize(
    ("told", "groups", "step", "says"),
    [
        (nodes("123"), [], Step.JOIN, ""),
        (nodes(away="13"), [], Step.JOIN, ""),
        (nodes("12"), [], Step.WAIT, "the cluster has no healthy majority"),
        (nodes("123", away="13"), [], Step.WAIT, "dkv recover"),
        (nodes("123", learners="3"), [], Step.WAIT, "no healthy majority"),
        (nodes(leader=""), [], Step.WAIT, "no leader"),
        (nodes(teller="3"), [], Step.WAIT, "no leader"),
        (nodes(away=""), [], Step.WAIT, "still has a link"),
        (nodes(), [group("123")], Step.JOIN, ""),
        (nodes(), [group("123", keys=None)], Step.WAIT, "group 2 has no healthy majority"),
        (nodes(away="13"), [group("123")], Step.WAIT, "group 2 has no healthy majority"),
        (nodes(), [group("1")], Step.WAIT, "group 2"),
        (nodes(), [group("12")], Step.WAIT, "group 2"),
        (nodes(away="13"), [group("234", keys=None)], Step.JOIN, ""),
        (nodes(away="13"), [group("235", adding="5", removing="1", keys=None)], Step.WAIT, "group 2"),
        (nodes(), [group("123", adding="1")], Step.JOIN, ""),
        (nodes("234"), [], Step.STOP, "no longer a member"),
        (nodes("234", teller="3"), [], Step.WAIT, "no leader"),
        (nodes("2", cluster=recovering("n2", CLUSTER, 0).cluster), [], Step.WAIT, "--join and an empty --data-dir"),
    ],
)
def test_a_damaged_node_rejoins_only_with_a_leader_and_a_majority_in_each_of_its_groups(told, groups, step, says):
    assert concerns(ME, told)
    found = judge(ME, told, groups, Others())
    assert (found.step, found.identity) == (step, ME.identity if step is Step.JOIN else "")
    assert says in found.reason


@pytest.mark.parametrize(
    ("damaged_group", "told", "step"),
    [
        (2, group("234"), Step.GO_ON),
        (2, group("123"), Step.JOIN),
        (2, group("234", removing="1"), Step.JOIN),
        (3, group("234"), Step.JOIN),
        (None, group("234"), Step.JOIN),
    ],
)
def test_a_node_keeps_its_identity_if_only_a_replica_that_moved_away_is_damaged(damaged_group, told, step):
    assert judge(ME._replace(damaged_group=damaged_group), nodes(), [told], Others()).step is step


def test_a_damaged_node_stops_if_another_node_has_taken_over_the_name():
    assert judge(Former("n1", "n1.ffffffff", CLUSTER), nodes(), [], Others()).step is Step.STOP


def test_a_node_that_has_lost_its_identity_is_looked_up_by_its_name():
    assert judge(Former("n1"), nodes(), [], Others()).identity == ME.identity
    assert concerns(Former("n1"), nodes())
    assert not concerns(Former("n1"), nodes("234"))
    assert not concerns(ME, nodes(cluster="another"))
