"""From the nodes' answers to the survey, and to its views: who claims, who leads, and what a run keeps."""

from dataclasses import replace

import pytest
from dkv_harness.cluster.access import links
from dkv_harness.fixtures.fault_blocks import has_recovered
from dkv_harness.history.records import NodeSample, ReplicaSample
from dkv_harness.survey.shards import Leader, Replica
from dkv_harness.survey.status import Damage, Digest, NodeStatus
from dkv_harness.survey.survey import Answers, Member, State, Survey, electing, quorum_runs, serves, survey_of
from dkv_harness.survey.wording import headline

NAMES = ("n1", "n2", "n3")
PROCESSES = [Member(name, "", State.RUNNING) for name in NAMES]


def surveyed(told: str, *, cut_off: str = "", is_adapted: bool = False) -> Survey:
    """``told`` has each node's role and term, as in ``leader:2``, or ``-`` for no answer."""
    answers = {
        name: Answers(NodeStatus(word.split(":")[0], int(word.split(":")[1]), leader=Leader("n1")))
        for name, word in zip(NAMES, told.split(), strict=True)
        if word != "-"
    }
    return survey_of(PROCESSES, answers, links.around(cut_off.split(), NAMES), is_adapted=is_adapted)


@pytest.mark.parametrize(
    ("survey", "claimant", "leader", "is_unanimous"),
    [
        (surveyed("leader:2 follower:2 follower:2"), "n1", "n1", True),
        (surveyed("leader:2 follower:2 -"), "n1", "n1", False),
        (surveyed("leader:2 follower:2 follower:2", cut_off="n1"), "n1", None, False),
        (surveyed("leader:2 leader:4 follower:4", cut_off="n1"), "n2", "n2", False),
        (surveyed("leader:2 follower:2 candidate:3"), "n1", "n1", False),
        (surveyed("leader:2 follower:3 candidate:3"), "n1", None, False),
        (surveyed("leader:2 follower:3 follower:3", is_adapted=True), "n1", "n1", True),
        (surveyed("leader:0 leader:0 follower:0", is_adapted=True), "n2", "n2", False),
        (surveyed("- candidate:3 follower:3"), "", None, False),
        (surveyed("- - -"), "", None, False),
    ],
)
def test_a_node_that_claims_to_lead_is_the_leader_only_if_a_majority_can_follow_it(
    survey, claimant, leader, is_unanimous
):
    assert (survey.claimant, survey.leader and survey.leader.name) == (claimant, leader)
    assert survey.is_unanimous is is_unanimous


def test_the_leader_of_each_raft_group_is_the_node_that_claims_the_highest_term():
    def holding(*replicas: Replica) -> Answers:
        return Answers(NodeStatus("follower", groups=replicas))

    answers = {
        "n1": holding(Replica(2, "leader", 5), Replica(3, "candidate", 9)),
        "n2": holding(Replica(2, "leader", 4), Replica(4, "leader", 1)),
    }
    assert survey_of(PROCESSES, answers).group_claimants == {2: "n1", 4: "n2"}


def test_the_statuses_of_dkv_nodes_are_converted_into_the_samples_of_a_run():
    replica = Replica(2, "follower", 3, commit_index=8, applied_index=7, last_index=9, voters=("n2", "n1"))
    status = NodeStatus("leader", 2, 10, 9, NAMES, last_index=11, leader=Leader("n1"), pid=7, groups=(replica,))
    answers = {
        "n1": Answers(status, Digest(10, "aa", groups=(Digest(8, "bb", 2),))),
        "n2": Answers(NodeStatus(damage=Damage("a checksum is wrong"))),
    }
    samples = survey_of([*PROCESSES[:2], replace(PROCESSES[2], state=State.KILLED)], answers).samples
    kept = ReplicaSample(
        group=2, role="follower", term=3, commit=8, applied=8, last=9, voters=("n1", "n2"), digest="bb"
    )
    indexes = {"term": 2, "commit": 10, "applied": 10, "last": 11, "digest": "aa", "settled": False, "pid": 7}
    assert [*samples.values()] == [
        NodeSample(
            time_s=0,
            node="n1",
            process="running",
            role="leader",
            leader="n1",
            voters=NAMES,
            replicas=(kept,),
            **indexes,
        ),
        NodeSample(time_s=0, node="n2", process="running", damage="a checksum is wrong"),
        NodeSample(time_s=0, node="n3", process="dead"),
    ]


def test_for_other_systems_a_nodes_leader_is_inferred_from_the_leader_with_the_same_term():
    samples = surveyed("leader:2 follower:2 follower:1", is_adapted=True).samples.values()
    assert [(sample.leader, sample.settled) for sample in samples] == [("n1", True), ("n1", True), ("", True)]


@pytest.mark.parametrize(
    ("survey", "after_last", "after_another"),
    [
        (surveyed("leader:2 follower:2 follower:2"), True, True),
        (surveyed("leader:2 follower:2 follower:1"), False, True),
        (surveyed("leader:2 follower:2 -"), False, False),
        (surveyed("leader:2 follower:2 -", is_adapted=True), False, True),
        (surveyed("leader:2 follower:2 candidate:2", is_adapted=True), False, True),
        (surveyed("member:0 member:0 member:0", is_adapted=True), True, True),
        (surveyed("leader:0 follower:0 member:0", is_adapted=True), True, True),
        (surveyed("member:0 member:0 -", is_adapted=True), False, True),
    ],
)
def test_the_recovery_check_is_stricter_after_the_last_fault_than_after_earlier_faults(
    survey, after_last, after_another
):
    assert [has_recovered(survey, ("n3",), is_last=is_last) for is_last in (True, False)] == [after_last, after_another]


@pytest.mark.parametrize("declares_majority", [False, True])
def test_one_node_of_two_counts_as_serving_unless_the_adapter_declares_majority_elections(
    declares_majority: bool,
) -> None:
    def pair(role: str) -> Survey:
        processes = [Member("n1", "", State.KILLED), Member("n2", "", State.RUNNING)]
        answers = {"n2": Answers(NodeStatus(role))}
        return survey_of(processes, answers, is_adapted=True, declares_majority=declares_majority)

    assert electing(pair("follower")) is not declares_majority
    assert serves(pair("leader")) is not declares_majority
    assert (headline(pair("leader")) == "DEGRADED · leader n2 · 1 of 2 nodes answer") is not declares_majority


@pytest.mark.parametrize(
    ("nodes", "status", "declared", "has_no_quorum", "is_advised"),
    [
        pytest.param(3, NodeStatus("candidate", 4, 90), None, True, False, id="Raft"),
        pytest.param(3, NodeStatus("candidate", 4, 90), False, False, False, id="declared otherwise"),
        pytest.param(2, NodeStatus("candidate", 4, 90), None, False, True, id="a pair"),
        pytest.param(3, NodeStatus("follower", 4, 90), None, False, True, id="a standby"),
        pytest.param(3, NodeStatus("leader", 4, 90), None, False, True, id="a promoted standby"),
        pytest.param(3, NodeStatus("candidate"), None, False, True, id="roles only"),
        pytest.param(3, None, None, False, True, id="silent"),
        pytest.param(3, NodeStatus("member"), None, False, False, id="no roles"),
    ],
)
def test_a_sole_survivor_is_shown_as_no_quorum_only_if_the_system_elects_by_majority(
    nodes, status, declared, has_no_quorum, is_advised
):
    members = [Member("n1", "", State.RUNNING), Member("n2", "", State.KILLED), Member("n3", "", State.KILLED)]
    survey = survey_of(members[:nodes], {"n1": Answers(status)}, is_adapted=True, declares_majority=declared)
    assert headline(survey).startswith("NO QUORUM") is has_no_quorum
    assert quorum_runs(survey) is not has_no_quorum
    assert ("elects_by_majority" in headline(survey)) is is_advised
