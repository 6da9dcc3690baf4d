"""The overview's figures, and a load that runs beside the measured one."""

from pathlib import Path

import pytest
from dkv_harness.bench import overview, run
from dkv_harness.bench.caveats import caveats
from dkv_harness.results import recording, wording

from tests.harness.bench.fake_contenders import Scene

pytestmark = [pytest.mark.asyncio, pytest.mark.slow]


async def test_each_system_gets_overview_results_only_for_the_loads_that_it_supports(tmp_path: Path) -> None:
    scene = Scene(tmp_path)
    scene.contenders["etcd"].unable = {"get"}
    await overview.measure(scene.runner, ("dkv", "etcd"), 2)
    figures = recording.read(scene.path).figures
    ours = {figure.name: figure.value for figure in figures if figure.system == "dkv"}
    assert ours["lone-set-mean"] == 1.8
    assert ours["busy-get-rate"] == 100
    assert ours["get-among-sets-p99"] == pytest.approx(9, rel=0.01)
    assert set(ours) <= set(wording.FIGURES)
    assert {figure.name for figure in figures if figure.system == "etcd"} == {
        name for name in ours if "get" not in name
    }
    assert sum("left out" in sentence for sentence in scene.progress.said) == 3
    assert any("requests failed" in sentence for sentence in scene.progress.said)


async def test_background_writers_start_before_the_measured_reader(tmp_path: Path) -> None:
    scene = Scene(tmp_path)
    nodes = scene.contenders["dkv"]
    nodes.completed = {overview.WRITERS: 900}
    load = overview.LOADS["get-among-sets"]
    measured, _ = await run.load_settled(scene.runner, nodes, load.cell, 1, 1.0, beside=load.beside)
    assert [call[2:] for call in scene.calls if call[1] == "load"] == [("set", "8"), ("get", "1")]
    assert (measured.counted.completed, measured.beside.completed, measured.served) == (200, 900, 1100)


async def test_the_overview_benchmark_reports_the_same_caveats_as_the_full_benchmark(tmp_path: Path) -> None:
    scene = Scene(tmp_path)
    await overview.measure(scene.runner, ("dkv",), 1)
    recorded = recording.read(scene.path)
    told = " ".join(caveats(recorded))
    for caveat in ("Too few rounds", "Operations failed", "The generator may be the limit", "In a closed loop"):
        assert caveat in told
    assert recorded.samples == (), "the tables have only the figures"
