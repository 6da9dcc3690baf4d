"""Which rates an open loop offers to whom, and how sizes take turns."""

from pathlib import Path

import pytest
from dkv_harness.bench import scaling
from dkv_harness.bench.scaling import APART, SHARES, rates
from dkv_harness.results import recording
from dkv_harness.results.measurements import Loop
from hypothesis import given
from hypothesis import strategies as st

from tests.harness.bench.fake_contenders import Scene


def test_a_faster_system_is_offered_the_request_rates_of_the_slowest_plus_higher_rates() -> None:
    assert rates({"dkv": 8_800.0, "etcd": 3_170.0}) == {
        "dkv": [790, 1_600, 2_400, 4_400, 6_600],
        "etcd": [790, 1_600, 2_400],
    }
    assert rates({"dkv": 1_000.0, "etcd": 1_010.0})["etcd"] == [250, 500, 750], "no two that are one"


@pytest.mark.slow
@given(st.dictionaries(st.text(), st.floats(0.1, 1e6), min_size=1))
def test_open_loop_rates_overlap_between_systems_and_stay_below_each_systems_capacity(closed: dict[str, float]) -> None:
    found = rates(closed)
    common = set.intersection(*map(set, found.values()))
    assert len(common) >= (1 if min(closed.values()) < 10 else len(SHARES))
    for system, offered in found.items():
        assert offered == sorted(offered)
        assert offered[-1] <= max(1, 0.9 * max(closed[system], APART))


@pytest.mark.slow
@pytest.mark.asyncio
async def test_every_cluster_size_is_measured_in_each_round(tmp_path: Path) -> None:
    scene = Scene(tmp_path)
    scene.contenders["dkv"].moves = {2}
    await scaling.by_nodes(scene.runner, ("dkv",), 2)
    found = recording.read(scene.path)
    assert sorted((figure.nodes, figure.round) for figure in found.figures) == [
        (nodes, number) for nodes in scaling.NODES for number in (1, 2)
    ]
    assert {(figure.name, figure.value, figure.unit) for figure in found.figures} == {("rate-by-nodes", 100.0, "/s")}
    assert any("so the sample was discarded" in sentence for sentence in scene.progress.said)


@pytest.mark.slow
@pytest.mark.asyncio
async def test_open_loop_rates_are_fractions_of_the_closed_loop_throughput(tmp_path: Path) -> None:
    scene = Scene(tmp_path)
    scene.contenders["etcd"].late = "late"
    await scaling.offered_rates(scene.runner, ("dkv", "etcd"), 2)
    samples = recording.read(scene.path).samples
    assert {sample.cell.offered_per_s for sample in samples} == {25, 50, 75}
    assert all(sample.cell.loop is Loop.OPEN for sample in samples)
    assert len(samples) == 3 * 2 * 2, "each rate is offered to both, twice"
    assert any("generator was late in 6 of 12 blocks" in sentence for sentence in scene.progress.said)
