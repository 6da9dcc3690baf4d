"""The headline, and what is told of a change, as tables."""

from dataclasses import replace
from typing import Any

import pytest
from dkv_harness.cluster.access import links
from dkv_harness.interfaces import Link
from dkv_harness.survey.gossip import Stranger, described, sightings
from dkv_harness.survey.shards import Replica
from dkv_harness.survey.status import LINK_DOWN, NodeStatus, Peer, Trouble
from dkv_harness.survey.survey import Health, Member, State, Survey, electing, health, quorum, serves
from dkv_harness.survey.wording import changes, document, headline, versions
from msgspec import structs

from tests.harness.survey.members import ELECTING, WHOLE, member

ONE_DEAD = Survey((member(1, "leader"), member(2), member(3, None, state=State.KILLED, pid=None)))
LONELY = Survey((member(1, "leader"), member(2, None), member(3, None)))
DARK = Survey((member(1, None), member(2, None), member(3, None)))


@pytest.mark.parametrize(
    ("survey", "word", "line"),
    [
        (WHOLE, Health.HEALTHY, "HEALTHY · leader n1 · term 7 · can lose 1 more of 3"),
        (ONE_DEAD, Health.DEGRADED, "DEGRADED · leader n1 · term 7 · can lose 0 more of 3"),
        (LONELY, Health.NO_QUORUM, "NO QUORUM · term 7 · 1 of 3 voters must come back before it can serve"),
        (DARK, Health.DOWN, "DOWN · 2 of 3 voters must come back before it can serve"),
    ],
)
def test_each_cluster_status_has_the_expected_health_and_headline(survey: Survey, word: Health, line: str) -> None:
    assert health(survey) == word
    assert headline(survey) == line


def test_the_headline_reports_a_running_election() -> None:
    assert health(ELECTING) == Health.NO_LEADER
    assert headline(ELECTING).startswith("NO LEADER · term 7 · an election is running")


@pytest.mark.parametrize(
    ("survey", "expected"),
    [
        (WHOLE, False),
        (ONE_DEAD, False),
        (ELECTING, True),
        (DARK, True),
        (Survey((member(1, None, state=State.PAUSED), member(2), member(3))), True),
        (Survey((member(1, None, state=State.PAUSED), member(2, None, state=State.KILLED), member(3))), False),
        (Survey((member(2), member(3, None, state=State.STOPPED), member(4, "learner"), member(5, "learner"))), False),
    ],
    ids=[
        "led",
        "led by two",
        "two of three",
        "all start",
        "the leader is paused",
        "one of three",
        "learners elect nobody",
    ],
)
def test_a_cluster_without_a_leader_counts_as_electing_only_if_a_majority_of_voters_runs(
    survey: Survey, expected: bool
) -> None:
    assert electing(survey) == expected


def test_the_node_with_the_higher_term_is_the_leader_if_two_nodes_claim_to_lead() -> None:
    assert Survey((member(1, "leader", 6), member(2, "leader", 7))).leader == member(2, "leader", 7)


def test_the_lag_of_a_node_is_measured_from_the_highest_commit_index_in_the_cluster() -> None:
    assert [WHOLE.lag(node) for node in WHOLE.members] == [1, 2, 3]
    assert ONE_DEAD.lag(ONE_DEAD.members[2]) is None


FIVE = tuple(
    replace(node, status=structs.replace(node.status, voters=("n1", "n2", "n3", "n4", "n5")))
    for node in (member(1, "leader"), *map(member, range(2, 6)))
    if node.status is not None
)


@pytest.mark.parametrize(
    ("cuts", "can_lose"),
    [
        (frozenset(), 2),
        (links.around(["n5"], WHOLE.names), 1),
        (links.around(["n5"], ["n1", "n2", "n3", "n4"]), 1),
        (links.between([["n1", "n2", "n3"], ["n4", "n5"]]), 0),
        (links.between([["n1", "n2"], ["n4", "n5"]]), 0),
        (links.between([["n1"], ["n2"], ["n3"], ["n4", "n5"]]), -1),
        (frozenset({("n5", "n1")}), 2),
    ],
    ids=["whole", "still hears n4", "isolated", "majority", "bridge", "splinters", "one way"],
)
def test_nodes_that_are_cut_off_do_not_count_towards_the_quorum(cuts: frozenset[Link], can_lose: int) -> None:
    survey = Survey(FIVE, cuts)
    assert survey.can_lose == can_lose
    assert health(survey) == (Health.NO_QUORUM if can_lose < 0 else Health.DEGRADED if cuts else Health.HEALTHY)


def test_a_leader_that_is_cut_off_is_not_shown_as_leading() -> None:
    survey = replace(WHOLE, cuts=links.around(["n1"], WHOLE.names))
    assert headline(survey).startswith("NO LEADER · term 7 · an election is running")
    assert [survey.role(each) for each in survey.members] == ["cut off", "follower", "follower"]


def test_the_headline_of_a_fragmented_cluster_says_how_many_voters_must_reconnect() -> None:
    told = headline(Survey(FIVE, links.between([["n1"], ["n2"], ["n3"], ["n4", "n5"]])))
    assert told.endswith("1 of 5 voters must reconnect or come back before it can serve")


def troubled(number: int, *troubles: Trouble, role: str = "follower", **status: object) -> Member:
    """A node with something to tell."""
    found = member(number, role)
    assert found.status is not None
    return replace(found, status=structs.replace(found.status, troubles=troubles, **status))


def low(name: str) -> Trouble:
    return Trouble(
        "disk_nearly_full", f"{name}'s disk is nearly full: sets are refused, deletes still work", check="disk"
    )


def full(name: str) -> Trouble:
    return Trouble("disk_full", f"{name}'s disk is full: writes are refused", check="disk")


def deaf(name: str) -> Trouble:
    return Trouble("no_leader", f"{name} hears of no leader", check="leader")


LEADS = "leader n1 · term 7 · can lose"


@pytest.mark.parametrize(
    ("members", "serving", "line"),
    [
        pytest.param(
            [troubled(1, low("n1"), role="leader"), member(2), member(3)],
            False,
            f"DEGRADED · {LEADS} 1 more of 3 · n1's disk is nearly full: sets are refused, deletes still work",
            id="the leader's disk is nearly full",
        ),
        pytest.param(
            [troubled(1, low("n1"), role="leader"), troubled(2, low("n2")), troubled(3, low("n3"))],
            False,
            f"DEGRADED · {LEADS} 1 more of 3 · {low('n1').message}; likewise n2, n3",
            id="all disks are nearly full",
        ),
        pytest.param(
            [member(1, "leader"), troubled(2, low("n2")), member(3)],
            True,
            f"DEGRADED · {LEADS} 1 more of 3 · n2's disk is nearly full: sets are refused, deletes still work",
            id="a follower's is",
        ),
        pytest.param(
            [member(1, "leader"), member(2), troubled(3, full("n3"), deaf("n3"))],
            True,
            f"DEGRADED · {LEADS} 0 more of 3 · n3's disk is full: writes are refused",
            id="a follower with a full disk counts as silent",
        ),
        pytest.param(
            [troubled(number, full(f"n{number}"), deaf(f"n{number}")) for number in (1, 2, 3)],
            False,
            "NO QUORUM · term 7 · 2 of 3 voters must come back before it can serve"
            " · n1's disk is full: writes are refused; likewise n2, n3",
            id="all disks are full",
        ),
        pytest.param(
            [member(1, "leader"), troubled(2, applied_index=0, commit_index=0), member(3, "leader", 6)],
            True,
            f"HEALTHY · {LEADS} 1 more of 3",
            id="a few entries behind",
        ),
        pytest.param(
            [troubled(1, role="leader", commit_index=12_010), member(2), troubled(3, applied_index=12_010)],
            True,
            f"DEGRADED · {LEADS} 1 more of 3 · n1 is 12001 entries behind · n2 is 12002 entries behind",
            id="far behind",
        ),
        pytest.param(
            [troubled(1, role="leader", clock_s=0.4), troubled(2, clock_s=3600.4), troubled(3, clock_s=-0.5)],
            True,
            f"DEGRADED · {LEADS} 1 more of 3 · n2's clock is 3600 s ahead of the others'",
            id="clocks far apart",
        ),
        pytest.param(
            [troubled(1, role="leader", clock_s=900.0), troubled(2, clock_s=901.0), member(3)],
            True,
            f"HEALTHY · {LEADS} 1 more of 3",
            id="it is our own clock, and one does not tell",
        ),
    ],
)
def test_the_problems_of_nodes_appear_in_the_headline_and_the_status_document(
    members: list[Member], serving: bool, line: str
) -> None:
    survey = Survey(tuple(members))
    assert (headline(survey), serves(survey)) == (line, serving)
    assert [node["node"] for node in document(survey)["troubles"]] == [name for name, _ in survey.troubles]


def test_the_cluster_does_not_count_as_electing_when_all_disks_are_full() -> None:
    assert not electing(Survey(tuple(troubled(number, full(f"n{number}")) for number in (1, 2, 3))))


@pytest.mark.parametrize(("voters", "needed"), [(1, 1), (2, 2), (3, 2), (4, 3), (5, 3)])
def test_the_quorum_is_a_majority_of_the_voters(voters: int, needed: int) -> None:
    assert quorum(voters) == needed


def test_a_learner_does_not_count_towards_fault_tolerance() -> None:
    joining = Survey((*WHOLE.members, member(4, "learner")))
    assert joining.can_lose == 1
    assert health(joining) == Health.DEGRADED


@pytest.mark.parametrize(
    ("before", "after", "told"),
    [
        (WHOLE, WHOLE, []),
        (WHOLE, ONE_DEAD, ["n3 was killed", headline(ONE_DEAD)]),
        (ONE_DEAD, WHOLE, ["n3 was started (pid 103)", headline(WHOLE)]),
        (
            WHOLE,
            ELECTING,
            [
                "n1 died (exit code -9): `dkv-harness logs n1` shows why",
                "no leader is known (it was n1)",
                headline(ELECTING),
            ],
        ),
        (
            WHOLE,
            Survey((member(1), member(2, "leader", 8), member(3))),
            ["n2 leads now (term 8)"],
        ),
        (WHOLE, Survey((member(1, "leader", pid=7), *WHOLE.members[1:])), ["n1 was restarted (pid 101 → 7)"]),
        (
            Survey((*WHOLE.members[:2], member(3, state=State.PAUSED))),
            WHOLE,
            ["n3 was resumed (pid 103)"],
        ),
        (
            Survey((member(1, "leader"), member(2), troubled(3, low("n3")))),
            Survey((member(1, "leader"), troubled(2, full("n2"), deaf("n2")), member(3))),
            [full("n2").message, f"over: {low('n3').message}"],
        ),
    ],
)
def test_differences_between_two_cluster_statuses_are_described_in_messages(
    before: Survey, after: Survey, told: list[str]
) -> None:
    assert changes(before, after) == told


# How several nodes' views become one, and how that is told.


def view(others: list[dict[str, Any]] | None = None, **statuses: str | None) -> dict[str, Any]:
    members = [
        {"id": name, "gossip": status and {"status": status, "since_s": 1.0, "address": "127.0.0.1:40001"}}
        for name, status in statuses.items()
    ]
    return {"members": members, "others": others or []}


@pytest.mark.parametrize(
    ("views", "expected"),
    [
        ({}, {}),
        ({"n1": view(n1="alive")}, {"n1": "alive"}),
        ({"n1": view(n1="alive", n2=None)}, {"n1": "alive"}),
        (
            {"n1": view(n1="alive", n2="failed"), "n2": view(n1="failed", n2="alive")},
            {"n1": "failed", "n2": "failed"},
        ),
        (
            {"n1": view(n3="alive"), "n2": view(n3="failed"), "n4": view(n3="alive"), "n3": view(n3="leaving")},
            {"n3": "alive 2, failed 1"},
        ),
        ({"n1": view(n2="alive"), "n2": None, "n3": {"members": 7}, "n4": {"members": [7]}}, {"n2": "alive"}),
    ],
    ids=["nobody", "alone", "not a member", "cut apart", "disagreement", "garbage"],
)
def test_the_gossip_state_of_each_node_is_summarised_from_the_views_of_the_other_nodes(
    views: dict[str, Any], expected: dict[str, str]
) -> None:
    found = sightings(["n1", "n2", "n3", "n4"], views)
    assert {name: described(seen) for name, seen in found.nodes.items()} == expected
    assert not found.strangers


AGENT = {"name": "web-1", "address": "127.0.0.1:7946", "status": "alive", "tags": {"role": "web"}}
JOINER = {"name": "n4", "address": "127.0.0.1:40004", "status": "alive", "tags": {"role": "dkv"}}
GONE = {"name": "n3", "address": "127.0.0.1:40003", "status": "left", "tags": {"role": "dkv"}}


def test_gossip_members_outside_the_cluster_are_listed_unless_they_have_left() -> None:
    views = {
        "n1": view([AGENT, GONE], n1="alive", byhand="alive"),
        "n2": view([{**AGENT, "status": "failed"}, JOINER]),
        "n4": view(n4="alive"),
    }
    found = sightings(["n1", "n2", "n4"], views)
    assert found.nodes == {"n1": {"alive": ("n1",)}, "n4": {"alive": ("n2",)}}
    assert found.strangers == (
        Stranger("byhand", "127.0.0.1:40001", {}, {"alive": ("n1",)}),
        Stranger("web-1", "127.0.0.1:7946", {"role": "web"}, {"alive": ("n1",), "failed": ("n2",)}),
    )


@pytest.mark.parametrize(
    ("running", "line"),
    [
        (["", ""], ""),
        (["0.1.0", "", "0.1.0"], "version 0.1.0 · feature level 1"),
        (["0.1.0", "0.3.0", "0.1.0"], "mixed versions: 0.1.0 on n1, n3; 0.3.0 on n2 · feature level 1"),
    ],
)
def test_the_versions_line_reports_which_versions_the_nodes_run(running: list[str], line: str) -> None:
    statuses = [NodeStatus("follower", 1, 1, 1, version=version) if version else None for version in running]
    members = (Member(f"n{number}", "", State.RUNNING, status=status) for number, status in enumerate(statuses, 1))
    assert versions(Survey(tuple(members))) == line


@pytest.mark.parametrize(("survey", "can_lose"), [(WHOLE, 1), (ONE_DEAD, 0)])
def test_a_lagging_voter_lowers_the_fault_tolerance_in_the_headline_but_not_in_the_json_field(
    survey: Survey, can_lose: int
) -> None:
    leader, *others = survey.members
    status = structs.replace(leader.status, groups=(Replica(1, "leader", falling_behind=("n2",)),))
    shown = document(Survey((replace(leader, status=status), *others)))
    assert "can lose 0 more of 3" in shown["headline"]
    assert (shown["can_lose"], shown["health"]) == (can_lose, health(survey))


@pytest.mark.parametrize(
    ("reporter", "peer", "troubles", "spare"),
    [
        ("n1", Peer("n3", "up", last_contact_s=0.5), (), 1),
        ("n1", Peer("n3", "up", last_contact_s=5), (), 0),
        ("n2", Peer("n3", "dialling"), (), 1),
        ("n2", Peer("n3", "dialling"), (Trouble(LINK_DOWN, "its link to n3 is down"),), 0),
    ],
)
def test_a_voter_that_others_cannot_reach_does_not_count_towards_fault_tolerance(
    reporter, peer, troubles, spare
) -> None:
    status = structs.replace(WHOLE.statuses[reporter], peers={"n3.1": peer}, troubles=troubles)
    members = (replace(member, status=status) if member.name == reporter else member for member in WHOLE.members)
    assert Survey(tuple(members)).can_lose_safely == spare


def test_a_removed_node_does_not_degrade_the_cluster() -> None:
    survey = Survey((*WHOLE.members, Member("n4", "", State.STOPPED)))
    assert (health(survey), health(replace(survey, removed=("n4",)))) == ("degraded", "healthy")
