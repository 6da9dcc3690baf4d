"""The order in which the facts about followers decide who leads next."""

import pytest

from dkv.placement.successor import Candidate, best_successor

FAULTS = {
    "has_answered": False,
    "is_staying": False,
    "is_caught_up": False,
    "has_disk_space": False,
    "cut_links": 1,
    "is_steady": False,
}
"""The worst first."""


@pytest.mark.parametrize("fact", FAULTS)
def test_the_next_leader_is_chosen_by_comparing_the_most_serious_fault_of_each_candidate(fact):
    lesser = list(FAULTS)[list(FAULTS).index(fact) + 1 :]
    preferred = Candidate("a", **{fact: FAULTS[fact]})
    other = Candidate("b", **{each: FAULTS[each] for each in lesser})
    assert best_successor([preferred, other]) == "b"


def test_the_candidate_with_the_fewest_broken_links_is_chosen_as_the_next_leader():
    assert best_successor([Candidate("a", cut_links=2), Candidate("b", cut_links=1)]) == "b"


@pytest.mark.parametrize("faults", [{}, FAULTS], ids=["healthy", "poor"])
@pytest.mark.parametrize("nodes", ["ab", "ba"])
def test_the_first_listed_candidate_is_chosen_as_the_next_leader_in_a_tie(nodes, faults):
    assert best_successor(Candidate(node, **faults) for node in nodes) == nodes[0]


def test_without_candidates_there_is_no_successor():
    assert best_successor([]) is None
