"""The sentence on how many nodes a cluster can lose."""

import re
from itertools import combinations, product

import pytest

from dkv.cli.tolerance import tolerance


@pytest.mark.parametrize(
    ("lost", "replicas", "told"),
    [
        ("", [], "the cluster can lose 2 nodes"),
        ("", ["abc", "cde"], "the cluster can lose 1 node"),
        ("e", ["abc"], "a does not reach e: the cluster can lose 1 more node"),
        ("e", ["abc", "cde"], "a does not reach e: the cluster can lose no more nodes"),
        ("de", ["abc", "cde"], "a does not reach d, e: no majority is left in group 3"),
        ("cde", [], "a does not reach c, d, e: no majority is left"),
    ],
)
def test_the_least_redundant_raft_group_determines_how_many_nodes_the_cluster_can_lose(
    lost: str, replicas: list[str], told: str
) -> None:
    nodes = {"node": "a", "voters": "abcde", "members": [{"id": id, "reachable": id not in lost} for id in "abcde"]}
    assert tolerance(nodes, {"groups": [{"id": id, "replicas": each} for id, each in enumerate(replicas, 2)]}) == told


@pytest.mark.parametrize(
    ("voters", "down", "behind", "told"),
    [
        ("abc", "", "c", "c is falling behind: the cluster can lose no more nodes"),
        ("abcde", "", "c", "c is falling behind: the cluster can lose 1 more node"),
        ("abcde", "c", "c", "a does not reach c: the cluster can lose 1 more node"),
        ("abc", "b", "c", "a does not reach b, and c is falling behind: the cluster can lose no more nodes"),
        ("abc", "", "x", "the cluster can lose 1 node"),
    ],
)
def test_a_lagging_voter_lowers_the_reported_fault_tolerance(voters, down, behind, told):
    nodes = {"node": "a", "voters": voters, "members": [{"id": id, "reachable": id not in down} for id in voters + "x"]}
    assert tolerance(nodes, {"groups": [{"id": 1, "replicas": voters, "falling_behind": [behind]}]}) == told


def test_fault_tolerance_is_reported_as_an_upper_bound_if_the_replica_lag_is_unknown():
    nodes = {"node": "a", "voters": "abc", "members": [{"id": id, "reachable": True} for id in "abc"]}
    table = {"groups": [{"id": 1, "replicas": "abc", "falling_behind": None}]}
    assert tolerance(nodes, table) == "the cluster can lose at most 1 node"


def sentence(voters, down_links, *, silent="", dead="", behind="", replicas=None):
    """The sentence at node a. A link "bc" is down from b to c."""
    members = [{"id": node, "reachable": node not in dead and f"a{node}" not in down_links} for node in voters]
    reports = []
    for node in voters:
        peers = [target for source, target in down_links if source == node]
        if node not in silent + dead and f"a{node}" not in down_links and f"{node}a" not in down_links:
            reports.append({"id": node, "unreached": [*peers, *dead], "links_down": peers if node == "a" else []})
    groups = [{"id": 1, "replicas": voters, "falling_behind": list(behind)}, {"id": 2, "replicas": replicas or voters}]
    return tolerance({"node": "a", "voters": voters, "members": members}, {"groups": groups, "nodes": reports})


@pytest.mark.parametrize(
    ("voters", "links", "more", "losses", "count"),
    [
        ("abc", ["bc", "cb"], {}, "the link between b and c is down", "no more nodes"),
        ("abc", ["cb"], {}, "the link between b and c is down", "no more nodes"),
        ("abc", ["ab"], {}, "the link between a and b is down", "no more nodes"),
        ("abc", [], {"silent": "c"}, "c does not answer", "no more nodes"),
        ("abc", [], {"silent": "c", "behind": "c"}, "c is falling behind", "no more nodes"),
        ("abc", [], {"dead": "c"}, "a does not reach c", "no more nodes"),
        ("abcde", ["bc"], {}, "the link between b and c is down", "1 more node"),
        ("abcde", ["bc"], {"replicas": "abd"}, "the link between b and c is down", "1 more node"),
        ("abcde", ["bc"], {"replicas": "abc"}, "the link between b and c is down", "no more nodes"),
        ("abcde", ["bc", "cd"], {}, "the links between b and c, between c and d are down", "1 more node"),
        ("abcde", ["bc"], {"dead": "e"}, "a does not reach e, and the link between b and c is down", "no more nodes"),
        ("abc", ["bc"], {"behind": "b"}, "the link between b and c is down, and b is falling behind", "no more nodes"),
    ],
)
def test_a_link_reported_down_in_either_direction_lowers_the_fault_tolerance(voters, links, more, losses, count):
    assert sentence(voters, links, **more) == f"{losses}: the cluster can lose {count}"


def test_a_broken_link_between_the_last_two_replicas_is_reported_as_a_lost_majority():
    assert sentence("abcde", ["bc"], dead="d", replicas="bcd").endswith("no majority is left in group 2")


def test_fault_tolerance_is_reported_for_older_nodes_that_report_no_links():
    nodes = {"node": "a", "voters": "abc", "members": [{"id": id, "reachable": True} for id in "abc"]}
    assert tolerance(nodes, {"nodes": [{"id": id} for id in "abc"]}) == "the cluster can lose 1 node"


def test_the_reported_fault_tolerance_holds_for_every_combination_of_down_links():
    links = ["".join(pair) for pair in combinations("abcde", 2)]
    promises = 0
    for states in product((False, True), repeat=len(links)):
        down = [link for link, is_down in zip(links, states, strict=True) if is_down]
        connected = [set(three) for three in combinations("abcde", 3) if not any(map(set(three).issuperset, down))]
        if promise := re.search(r"can lose (\d)", sentence("abcde", down)):
            promises += 1
            for lost in combinations("abcde", int(promise[1])):
                assert any(three.isdisjoint(lost) for three in connected), (down, lost)
    assert promises > len(links)


@pytest.mark.parametrize(
    ("group", "told"),
    [
        ({"replicas": "ab", "removing": "c", "voters": "abc"}, "can lose no more nodes"),
        ({"replicas": "ab", "removing": "c"}, "can lose no more nodes"),
        ({"replicas": "ab", "removing": "c", "voters": "ab"}, "no majority is left in group 2"),
        ({"replicas": "abc", "adding": "c", "voters": None}, "no majority is left in group 2"),
    ],
)
def test_fault_tolerance_during_a_membership_change_is_computed_from_the_current_voters(group, told):
    nodes = {"node": "a", "voters": "abc", "members": [{"id": id, "reachable": id != "b"} for id in "abc"]}
    assert tolerance(nodes, {"groups": [{"id": 2, **group}]}).endswith(told)
