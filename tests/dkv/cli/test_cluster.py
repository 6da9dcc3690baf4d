"""What ``dkv status`` says below its table."""

import pytest

from dkv.cli.cluster import remarks, removal_advice, sizes_differ


def test_status_prints_no_notes_for_a_healthy_cluster() -> None:
    assert remarks([{"id": "n1", "version": "2", "versions": {"n1": "2", "n2": None}, "troubles": []}]) == []


def test_status_prefers_a_nodes_self_reported_version_over_gossip() -> None:
    old = {"id": "n2", "version": "1"}
    new = {"id": "n1", "version": "2", "versions": {"n1": "2", "n2": "2", "n3": "1"}}
    assert remarks([old, new, {"error": "down"}]) == ["versions differ: 2 at n1; 1 at n2, n3"]


@pytest.mark.parametrize(
    ("status", "member", "is_advised"),
    [
        pytest.param({}, {}, True, id="dead"),
        pytest.param({}, {"gossip": None}, True, id="dead since before this node started"),
        pytest.param({}, {"gossip": {"status": "alive"}}, False, id="behind a cut link"),
        pytest.param({}, {"reachable": True}, False, id="only gossip fails"),
        pytest.param({}, {"voter": False}, False, id="no voter"),
        pytest.param({"leader": None}, {}, False, id="no leader"),
        pytest.param({"config": {"cluster_size": 3}}, {}, False, id="left to the autopilot"),
    ],
)
def test_status_suggests_removing_a_dead_voter_unless_the_autopilot_will_remove_it(status, member, is_advised) -> None:
    dead = {"id": "n3", "voter": True, "reachable": False, "gossip": {"status": "failed"}}
    lines = removal_advice({"leader": {"id": "n1"}, "config": {}} | status, {"members": [dead | member]})
    assert [line.rpartition(": ")[2] for line in lines] == ["dkv remove n3"] * is_advised


def test_status_lists_the_nodes_that_disagree_on_the_cluster_size() -> None:
    answers = [{"id": f"n{n}", "config": {"cluster_size": size}} for n, size in enumerate((3, 3, 5, None), 1)]
    assert sizes_differ([*answers[:2], {"error": "down"}]) is None
    assert "3 at n1, n2; 5 at n3; not set at n4." in sizes_differ(answers)
