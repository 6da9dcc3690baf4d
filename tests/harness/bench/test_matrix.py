"""What is measured, and for whom."""

import pytest
from dkv_harness.bench import matrix
from dkv_harness.errors import UsageError
from dkv_harness.results.measurements import Cell, Loop


@pytest.mark.parametrize("make", matrix.MATRICES.values(), ids=matrix.MATRICES)
def test_each_matrix_has_only_unique_workloads_that_dkv_supports(make: object) -> None:
    assert callable(make)
    cells = make()
    assert len(set(cells)) == len({matrix.name(cell) for cell in cells}) == len(cells)
    assert all(matrix.is_able("dkv", cell) for cell in cells)


def test_the_full_matrix_covers_all_required_connection_counts_sizes_and_operations() -> None:
    cells = matrix.full()
    assert {cell.connections for cell in cells} == {1, 16, 64, 256, 1_024}
    assert {cell.value_bytes for cell in cells} == {16, 1_000, 1_024, 65_536}
    assert {cell.nodes for cell in cells} == {3, 5, 7}
    assert {(cell.operation, cell.target, cell.level) for cell in cells} >= {
        ("set", "leader", ""),
        ("set", "spread", ""),
        ("get", "leader", "linearizable"),
        ("get", "follower", "linearizable"),
        ("get", "spread", "linearizable"),
        ("get", "follower", "none"),
        ("batch-100", "leader", ""),
        ("scan-100", "follower", "linearizable"),
        ("txn-2", "leader", ""),
        *((operation, "leader", "linearizable") for operation in matrix.MIXES),
    }
    assert any(cell.loop is Loop.OPEN for cell in cells)


@pytest.mark.parametrize(
    ("only", "names"),
    [
        (["set"], ["set@leader 1c", "set@leader 64c", "set@leader 256c"]),
        (["set 64c"], ["set@leader 64c"]),
        (["get-*"], ["get-linearizable@leader 1c", "get-linearizable@leader 64c", "get-linearizable@follower 64c"]),
        (["*@follower 64c", "batch-*"], ["get-linearizable@follower 64c", "get-none@follower 64c", "batch-100@leader"]),
    ],
)
def test_the_option_named_only_selects_the_matching_workloads(only: list[str], names: list[str]) -> None:
    found = [matrix.name(cell) for cell in matrix.narrowed(matrix.quick(), only)]
    assert all(any(name.startswith(wanted) for name in found) for wanted in names)
    assert [name for name in found if "set@" in name] == [name for name in found if "set@" in name and "set" in only[0]]


def test_a_filter_that_matches_no_workload_is_a_usage_error() -> None:
    with pytest.raises(UsageError, match="matches none of"):
        matrix.narrowed(matrix.quick(), ["set 3c"])
    assert matrix.narrowed((), ["set"]) == ()


def test_workloads_that_a_system_does_not_support_are_left_out_for_it() -> None:
    for cell in (cell for cell in matrix.full() if matrix.kind(cell.operation) in ("scan", "txn")):
        able = {system: matrix.is_able(system, cell) for system in ("dkv", "etcd", "zookeeper", "dkv-0.1.0")}
        assert able == {"dkv": True, "etcd": True, "zookeeper": False, "dkv-0.1.0": False}
        assert matrix.is_able("dkv-0.5.0.dev0-compiled-dddc0b2", cell)
    read = Cell(operation="get", target="leader", connections=1, level="linearizable")
    assert not matrix.is_able("pysyncobj", read)
    assert matrix.is_able("zookeeper", read)
    scans = Cell(operation="ycsb-e", target="leader", connections=1, level="linearizable")
    assert [matrix.is_able(system, scans) for system in ("etcd-grpc", "zookeeper", "nats")] == [True, False, False]
    opened = Cell(operation="set", target="leader", connections=1, loop=Loop.OPEN, offered_per_s=10)
    assert matrix.is_able("etcd", opened)
    assert not matrix.is_able("zookeeper", opened)
