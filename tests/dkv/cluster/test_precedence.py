"""Which of two clusters gives way: each case of the rule, and that it is never both, nor the one that several keep."""

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dkv.cluster.identity import founding
from dkv.cluster.precedence import Listed, Nodes, Ours, Step, judge
from dkv.directory import MemberInfo

ME = MemberInfo("n1.0000000b", "n1", "127.0.0.1:30001", "127.0.0.1:50001")
OLD, NEW = (founding("n1", "n1.0000000b", wall_ms).cluster for wall_ms in (1_000, 2_000))


def listed(name: str, incarnation: str = "0000000a", **more: Any) -> Listed:
    place = f"127.0.0.1:5000{name[1:]}"
    given = {"id": name, "rest": place, "raft": place, "leader": False, "reachable": name != "n1", **more}
    return Listed(identity=f"{name}.{incarnation}", **given)


def theirs(*members: Listed, node: str = "n2", cluster: str = OLD) -> Nodes:
    return Nodes(node, cluster, list(members or (listed("n1"), listed("n2", leader=True), listed("n3"))))


@pytest.mark.parametrize(
    ("ours", "answer", "step", "says"),
    [
        pytest.param(Ours(ME), theirs(), Step.JOIN, "", id="nothing is founded yet"),
        pytest.param(Ours(ME, NEW), theirs(), Step.JOIN, "", id="a founder alone"),
        pytest.param(Ours(ME, NEW, new=False), theirs(), Step.JOIN, "", id="the same, started again"),
        pytest.param(Ours(ME, OLD), theirs(cluster=NEW), Step.JOIN, "", id="a clock set back does not matter"),
        pytest.param(
            Ours(ME, OLD, new=False),
            theirs(cluster=NEW),
            Step.STAY,
            "is younger than this node's own",
            id="an old directory, brought back to where a trial cluster had a node",
        ),
        pytest.param(Ours(ME, NEW, alone=False), theirs(), Step.STAY, "neither gives way", id="two grown clusters"),
        pytest.param(
            Ours(ME, NEW), theirs(listed("n2", leader=True), listed("n3")), Step.STAY, "", id="they do not know us"
        ),
        pytest.param(Ours(ME, OLD), theirs(), Step.STAY, "", id="our own"),
        pytest.param(Ours(ME), theirs(listed("n1", leader=True), node="n1"), Step.STAY, "", id="a namesake alone"),
        pytest.param(
            Ours(ME),
            theirs(listed("n1", raft="10.0.0.1:1", reachable=True), listed("n2", leader=True)),
            Step.STAY,
            "alive at 10.0.0.1:1: give one of them another --id",
            id="a namesake elsewhere",
        ),
        pytest.param(
            Ours(ME),
            theirs(listed("n1", raft="10.0.0.1:1"), listed("n2", leader=True)),
            Step.STAY,
            "start it with --join",
            id="who moved has to be told",
        ),
        pytest.param(
            Ours(ME),
            theirs(listed("n1", reachable=True), listed("n2", leader=True)),
            Step.WAIT,
            "",
            id="they have not noticed yet that our former self is dead",
        ),
        pytest.param(
            Ours(ME),
            theirs(listed("n1"), listed("n2")),
            Step.WAIT,
            "bootstraps a new cluster then",
            id="they have no leader",
        ),
        pytest.param(
            Ours(ME, NEW),
            theirs(listed("n1"), listed("n2")),
            Step.WAIT,
            "goes on with its own",
            id="nor has it to wait",
        ),
        pytest.param(
            Ours(ME),
            theirs(listed("n1"), listed("n2"), listed("n3", leader=True)),
            Step.WAIT,
            "",
            id="not the leader's word",
        ),
    ],
)
def test_a_cluster_that_meets_another_cluster_decides_whether_to_join_it_and_gives_a_reason(
    ours: Ours, answer: Nodes, step: Step, says: str
) -> None:
    judgement = judge(ours, answer)
    assert judgement.step is step
    assert says in judgement.reason
    assert step is not Step.JOIN or not judgement.reason


NAMES = st.sets(st.sampled_from(["n1", "n2", "n3"]), min_size=1)


@given(
    members=st.tuples(NAMES, NAMES),
    me=st.tuples(st.sampled_from(["n1", "n2", "n3"]), st.sampled_from(["n1", "n2", "n3"])),
    founded=st.tuples(st.integers(0, 3), st.integers(0, 3)),
    new=st.tuples(st.booleans(), st.booleans()),
    reachable=st.booleans(),
)
def test_when_two_clusters_meet_only_a_single_node_cluster_joins_the_other(
    members: Any, me: Any, founded: Any, new: Any, reachable: bool
) -> None:
    """Each side looks at the other through the eyes of any of its members, and all addresses are the same."""
    clusters = [founding("n1", "n1.0", wall_ms).cluster for wall_ms in founded]
    gives_way = []
    for side, other in ((0, 1), (1, 0)):
        if me[side] not in members[side] or me[other] not in members[other]:
            return
        name = me[side]
        myself = MemberInfo(f"{name}.0000000{side}", name, "", "the same")
        shown = [
            listed(each, f"0000000{other}", raft="the same", leader=each == me[other], reachable=reachable)
            for each in sorted(members[other])
        ]
        ours = Ours(myself, clusters[side], members[side] == {name}, new[side])
        step = judge(ours, Nodes(me[other], clusters[other], shown)).step
        gives_way.append(step is Step.JOIN)
        if step is Step.JOIN:
            assert len(members[side]) == 1 < len(members[other])
    assert not all(gives_way)
