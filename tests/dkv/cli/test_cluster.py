"""What ``dkv status`` says below its table."""

from dkv.cli.cluster import remarks


def test_a_cluster_that_is_well_needs_no_remark() -> None:
    assert remarks([{"id": "n1", "version": "2", "versions": {"n1": "2", "n2": None}, "troubles": []}]) == []


def test_a_nodes_own_word_for_its_version_counts_more_than_gossip() -> None:
    old = {"id": "n2", "version": "1"}
    new = {"id": "n1", "version": "2", "versions": {"n1": "2", "n2": "2", "n3": "1"}}
    assert remarks([old, new, {"error": "down"}]) == ["versions differ: 2 at n1; 1 at n2, n3"]
