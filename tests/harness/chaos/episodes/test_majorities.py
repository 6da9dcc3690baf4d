"""Which nodes Raft must be able to serve with, while they disagree on the voters."""

import pytest
from dkv_harness.chaos.episodes import majorities
from dkv_harness.survey.shards import Replica
from dkv_harness.survey.status import NodeStatus


def status(voters, last, commit=None, term=1, groups=()):
    commit = last if commit is None else commit
    return NodeStatus("follower", term, commit, commit, tuple(voters), last_index=last, groups=groups)


@pytest.mark.parametrize(
    ("statuses", "is_majority"),
    [
        pytest.param({"a": status("abc", 5), "b": status("abc", 3)}, True, id="two of three"),
        pytest.param({"a": status("abcd", 5), "b": status("abcd", 5)}, False, id="two of four"),
        pytest.param({"c": status("abc", 3), "d": status("acd", 9)}, True, id="one has missed a replacement"),
        pytest.param({"a": status("abcd", 6, 5), "b": status("abc", 5)}, False, id="an uncommitted join may win"),
        pytest.param({"a": status("ab", 6, 5), "c": status("abc", 5)}, False, id="an uncommitted removal may win"),
        pytest.param({"a": status("abc", 5), "d": status("", 0)}, False, id="a learner has no vote"),
        pytest.param({"a": status("ad", 5), "d": status("", 0)}, True, id="a voter need not know of its vote"),
    ],
)
def test_the_majority_check_handles_nodes_that_disagree_on_the_voter_list(statuses, is_majority):
    assert majorities.is_majority([*statuses], statuses) == is_majority


def test_a_set_of_nodes_counts_as_a_majority_only_if_it_is_one_in_every_raft_group():
    replica = (Replica(2, "follower", voters=tuple("abd")),)
    statuses = {node: status("abcde", 5, groups=replica if node in "ab" else ()) for node in "abcde"}
    assert majorities.bare_majorities("abcde", statuses) == [tuple("abc"), tuple("abd"), tuple("abe")]


def test_a_node_that_never_answered_is_in_no_majority():
    assert not majorities.is_majority("ab", {"a": status("ab", 5)})


def test_a_node_with_an_uncommitted_removal_is_not_counted_as_a_definite_voter():
    statuses = {"a": status("ab", 6, 5), "b": status("abc", 5), "c": status("abc", 5)}
    assert majorities.sure_voters("abc", statuses) == ["a", "b"]


def test_the_chosen_majority_contains_the_requested_nodes_or_else_favours_outdated_nodes():
    statuses = {"a": status("abc", 5), "b": status("abc", 5), "c": status("abc", 3, term=0)}
    possible = majorities.bare_majorities("abc", statuses)

    def chosen(wanted):
        return ["".join(majorities.choose(possible, statuses, wanted, ninth / 9 + 0.05)) for ninth in range(9)]

    assert chosen("") == ["ab", *["ac"] * 4, *["bc"] * 4]
    assert set(chosen("bc")) == {"bc"}
    assert majorities.choose(possible, statuses, "", 1.0) == ("b", "c")
