"""Tables of what each selector means."""

import random

import pytest
from dkv_harness.cluster.selectors import ROLES, asks_who_leads, rolling_order, select, select_together
from dkv_harness.errors import Refused, UsageError
from hypothesis import given
from hypothesis import strategies as st

FIVE = ["n1", "n2", "n3", "n4", "n5"]


@pytest.mark.parametrize(
    ("selector", "expected"),
    [
        ("n2", ["n2"]),
        ("n3,n1", ["n1", "n3"]),
        (" n1 , n1 ,", ["n1"]),
        ("leader", ["n3"]),
        ("leader,n1", ["n1", "n3"]),
        ("all", FIVE),
    ],
)
def test_deterministic_selectors_choose_the_expected_nodes(selector: str, expected: list[str]) -> None:
    assert select(selector, FIVE, "n3", random.Random(0)) == expected


@pytest.mark.parametrize(
    ("role", "members", "size"),
    [
        ("any", 5, 1),
        ("follower", 5, 1),
        ("minority", 5, 2),
        ("minority", 4, 1),
        ("minority", 3, 1),
        ("majority", 5, 3),
        ("majority", 4, 3),
        ("majority", 1, 1),
        ("all", 2, 2),
    ],
)
def test_each_role_selects_the_expected_number_of_nodes(role: str, members: int, size: int) -> None:
    assert len(select(role, FIVE[:members], "n1", random.Random(0))) == size


@given(seed=st.integers(0, 2**32), leader=st.sampled_from(FIVE))
def test_the_follower_selector_never_picks_the_leader(seed: int, leader: str) -> None:
    assert select("follower", FIVE, leader, random.Random(seed)) != [leader]


@given(
    seed=st.integers(0, 2**32),
    role=st.sampled_from([role for role in ROLES if role != "leader"]),
    able=st.sets(st.sampled_from(FIVE), min_size=3),
)
def test_roles_select_only_from_the_eligible_nodes(seed: int, role: str, able: set[str]) -> None:
    chosen = select(role, FIVE, None, random.Random(seed), sorted(able))
    assert set(chosen) <= able
    assert chosen == sorted(chosen)


@pytest.mark.parametrize(
    ("selector", "expected"),
    [("majority", ["n1", "n2"]), ("follower", ["n2"]), ("any,any", ["n1", "n2"]), ("n5", ["n5"]), ("all", FIVE)],
)
def test_random_roles_neither_select_nor_count_removed_nodes(selector: str, expected: list[str]) -> None:
    for seed in range(10):
        assert select_together([selector], FIVE, "n1", random.Random(seed), removed=FIVE[2:]) == [expected]


def test_the_same_seed_draws_the_same_nodes() -> None:
    assert select("majority", FIVE, None, random.Random(7)) == select("majority", FIVE, None, random.Random(7))


def test_a_node_name_takes_precedence_over_a_role_of_the_same_name() -> None:
    assert select("any", ["n1", "any"], "n1", random.Random(0)) == ["any"]


@pytest.mark.parametrize(
    ("selector", "asks"),
    [
        ("leader", True),
        ("follower", True),
        ("n1, leader", True),
        ("n1,n2", False),
        ("any", False),
        ("majority", False),
        ("all", False),
        ("", False),
    ],
)
def test_selectors_that_need_to_know_the_leader_are_identified(selector: str, asks: bool) -> None:
    assert asks_who_leads(selector, FIVE) == asks


def test_a_node_named_leader_is_selected_without_looking_up_the_leader() -> None:
    assert not asks_who_leads("leader", ["n1", "leader"])


@pytest.mark.parametrize("selector", ["n9", "leaders", "n1,n9"])
def test_an_unknown_node_or_role_name_is_a_usage_error(selector: str) -> None:
    with pytest.raises(UsageError, match="no node and no role"):
        select(selector, FIVE, "n1", random.Random(0))


@pytest.mark.parametrize(
    ("selector", "members", "leader", "able"),
    [
        ("leader", FIVE, None, FIVE),
        ("leader", FIVE, "n1", ["n2"]),
        ("follower", ["n1"], "n1", ["n1"]),
        ("minority", ["n1", "n2"], "n1", ["n1", "n2"]),
        ("any", FIVE, "n1", []),
        ("follower,follower,follower", FIVE[:3], "n1", FIVE[:3]),
        ("majority,majority", FIVE, "n1", FIVE),
        ("majority", FIVE, "n1", ["n1", "n2"]),
        ("n2,any", FIVE, "n1", ["n2"]),
        (",", FIVE, "n1", FIVE),
    ],
)
def test_a_role_that_no_node_has_is_refused(
    selector: str, members: list[str], leader: str | None, able: list[str]
) -> None:
    with pytest.raises(Refused):
        select(selector, members, leader, random.Random(0), able)


@pytest.mark.parametrize(
    ("selectors", "members", "sizes"),
    [
        ("follower,follower", 3, [2]),
        ("any,follower,follower", 3, [3]),
        ("any,any,leader", 3, [3]),
        ("follower,n2", 3, [2]),
        ("minority/majority", 5, [2, 3]),
        ("majority/minority", 4, [3, 1]),
        ("majority/leader,follower", 5, [3, 2]),
        ("any/n1/follower", 3, [1, 1, 1]),
    ],
)
def test_roles_selected_together_get_disjoint_nodes(selectors: str, members: int, sizes: list[int]) -> None:
    for seed in range(50):
        sides = select_together(selectors.split("/"), FIVE[:members], "n1", random.Random(seed))
        assert [len(side) for side in sides] == sizes
        assert len({name for side in sides for name in side}) == sum(sizes)


def test_the_all_selector_picks_every_node_even_when_combined_with_other_selectors() -> None:
    assert select_together(["all", "leader"], FIVE, "n1", random.Random(0)) == [FIVE, ["n1"]]
    assert select("all,follower", FIVE, "n1", random.Random(0)) == FIVE


@pytest.mark.parametrize(
    ("selector", "leader", "order"),
    [("all", "n1", "n2 n3 n1"), ("all", "n2", "n1 n3 n2"), ("all", None, "n1 n2 n3"), ("n1,n2,n3", "n1", "n1 n2 n3")],
)
def test_a_rolling_restart_of_all_nodes_restarts_the_leader_last(selector, leader, order):
    assert rolling_order(selector, ["n1", "n2", "n3"], leader) == order.split()
