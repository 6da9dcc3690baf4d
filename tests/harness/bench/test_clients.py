"""The library and the command of a build load real nodes, and are believed only as far as the nodes agree."""

from pathlib import Path
from typing import Any

import pytest
from dkv_harness.bench import clients
from dkv_harness.bench.progress import LineProgress
from dkv_harness.bench.runner import Runner
from dkv_harness.bench.systems import lineup
from dkv_harness.errors import HarnessError
from dkv_harness.results import recording
from dkv_harness.results.recording import RunFiles

from tests.harness.command import PORT_OFFSET


@pytest.mark.slow
@pytest.mark.asyncio
async def test_a_client_benchmark_result_is_recorded_only_if_the_nodes_confirm_the_operation_count(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in {"NODES": 1, "IMPORTED_KEYS": 500, "TASKS": 8}.items():
        monkeypatch.setattr(clients, name, value)
    files, programs = RunFiles(tmp_path / "run", {}), lineup.Programs(port_offset=int(PORT_OFFSET))

    async def boasting(runner: Runner, nodes: Any, number: int) -> float:
        async with clients._checked(nodes, "a client") as (_, check):
            check(1_000)
        return 1_000

    def make(system: str, nodes: int, folder: str) -> Any:
        return lineup.make(system, files.nodes / folder, nodes, programs)

    async def as_after_a_stall(runner: Runner, what: str, block: Any) -> float:
        if "import" in what:
            await block()
        return await block()

    monkeypatch.setattr(Runner, "retry_after_stalls", as_after_a_stall)
    rates = {"pipelined": clients._plain("get", 8, 1), "library": clients._async_client, "import": clients._import}
    runner = Runner(make, files, LineProgress(as_json=False), seed=1, block_s=0.1)
    with pytest.raises(HarnessError, match=r"a client reported 1,000 sets, but dkv applied \d+"):
        await clients._measure(runner, ["dkv", "etcd"], range(4, 5), "all", {**rates, "boast": boasting})
    figures = recording.read(files.path).figures
    assert [(figure.system, figure.name, figure.value > 0) for figure in figures] == [
        ("dkv", name, True) for name in rates
    ]
