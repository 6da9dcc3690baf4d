"""The tutorial's one adapter under pytest, chaos, bench and Locust, from a directory of the reader's own."""

import asyncio
import json
import random
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from dkv_harness.bench import run
from dkv_harness.bench.systems import lineup
from dkv_harness.bench.traffic import Values, key
from dkv_harness.cli.bench import LOADTESTS
from dkv_harness.errors import UsageError
from dkv_harness.faults.disk import mounts
from dkv_harness.pytest_plugin import MakeCluster
from dkv_harness.results.measurements import Cell

from tests.harness.command import PORT_OFFSET

pytestmark = [pytest.mark.slow, pytest.mark.real_starts]

TUTORIAL = Path(__file__).parents[3] / "harness" / "docs" / "tutorial"
SYSTEM = "tiny_adapter:Tiny"


@pytest.fixture
def planted(tmp_path: Path) -> Path:
    return shutil.copytree(TUTORIAL, tmp_path / "mine")


@pytest.fixture
def mended(planted: Path) -> Path:
    """It is also more patient, since a busy machine is no partition."""
    store = planted / "tinystore.py"
    store.write_text(store.read_text().replace("// 2\n", "// 2 + 1\n").replace("_S = 0.3\n", "_S = 10\n"))
    return planted


def python(directory: Path, *words: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-P", "-m", *words]
    return subprocess.run(command, cwd=directory, capture_output=True, text=True, timeout=240, check=False)


def test_pytest_finds_the_bug_planted_in_the_tutorials_store(planted: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")  # The other plugins take seconds to import.
    done = python(planted, "pytest", "-pdkv_harness.pytest_plugin", "--basetemp=runs", "test_tiny.py", "-k", "one_node")
    assert done.returncode == 1
    assert "returned nothing for key colour although green" in done.stdout, done.stdout


@pytest.mark.root
def test_a_power_loss_reveals_the_missing_fsync_in_the_tutorials_store(
    mended: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if reason := mounts.obstacle():
        pytest.skip(f"no disk faults from outside here: {reason}")
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    test = ("pytest", "-pdkv_harness.pytest_plugin", "--basetemp=runs", "test_tiny.py", "-k", "power_loss")
    done = python(mended, *test)
    assert "returned nothing for key shape although round" in done.stdout, done.stdout
    store = mended / "tinystore.py"
    store.write_text(store.read_text().replace("synchronous = NORMAL", "synchronous = FULL"))
    done = python(mended, *test)
    assert done.returncode == 0, done.stdout


def test_a_repeated_chaos_run_of_the_fixed_tutorial_store_skips_seeds_that_have_passed(mended: Path) -> None:
    chaos = f"dkv_harness chaos --system {SYSTEM} --nodes 3 --network hook --port-offset {PORT_OFFSET} --time 3"
    chaos += " --faults kill-follower --every 2s --rate 20 --seeds 4 --out runs -o json"
    first, again = python(mended, *chaos.split()), python(mended, *chaos.split())
    assert first.returncode == 0, first.stdout + first.stderr
    assert json.loads(first.stdout.splitlines()[0])["faults"] == 1
    assert json.loads(again.stdout.splitlines()[-1]) == json.loads(first.stdout.splitlines()[-1]) | {"kept": 1}
    assert "holds a run with other options" in python(mended, *chaos.split(), "--rate", "21").stdout


def test_chaos_with_a_time_budget_stops_at_a_violation_that_can_be_replayed(planted: Path) -> None:
    adapter = planted / "tiny_adapter.py"
    adapter.write_text(adapter.read_text().replace("return Version(reply)", "return Version(None)"))
    chaos = f"dkv_harness chaos --network hook --port-offset {PORT_OFFSET} -o json".split()
    budget = f"--system {SYSTEM} --nodes 1 --faults none --budget 200s --seed 1 --out runs".split()
    done = python(planted, *chaos, *budget)
    assert done.returncode == 1, done.stdout + done.stderr
    row, _totals = map(json.loads, done.stdout.splitlines())
    assert python(planted, *chaos, "--replay", f"runs/{row['folder']}").returncode == 1


def test_locust_starts_the_tutorials_store_and_skips_unsupported_operations(mended: Path) -> None:
    flags = f"--dkv-system {SYSTEM} --dkv-nodes 1 --dkv-keys 50 --headless -u 6 -r 6 -t 2s --stop-timeout 30 --json"
    done = python(mended, "locust", "-f", str(LOADTESTS), *flags.split())
    assert done.returncode == 0, done.stderr
    assert {row["name"]: row["num_failures"] for row in json.loads(done.stdout)} == {"kv:get": 0, "kv:set": 0}


@pytest.mark.asyncio
async def test_bench_measures_the_tutorials_store_without_failures(
    mended: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(mended)
    monkeypatch.setattr(sys, "path", [*sys.path])
    contender = lineup.make(SYSTEM, mended / "nodes", 1, lineup.Programs(port_offset=int(PORT_OFFSET)))
    await contender.start()
    try:
        await contender.fill(5, Values(16, random.Random(1)))
        address = contender.address("n1")
        assert [await asyncio.to_thread(contender.holds, address, key(number)) for number in (4, 5)] == [True, False]
        cell = Cell(operation="set", target="leader", connections=2, nodes=1)
        counted = (await run.measure(contender, await contender.wait_settled(), cell, random.Random(1), 0.5)).counted
        assert counted.completed > counted.failed == 0
    finally:
        await contender.system.stop()


@pytest.mark.asyncio
@pytest.mark.skipif(shutil.which("etcd") is None, reason="no etcd on PATH (Debian: etcd-server)")
async def test_the_cluster_fixture_can_run_etcd_and_check_its_history(dkv_cluster: MakeCluster) -> None:
    cluster = dkv_cluster(n=3, system="etcd", port_offset=int(PORT_OFFSET))
    async with cluster.async_client(timeout_s=60) as client:
        won = await asyncio.gather(*(client.cas("owner", None, name) for name in "abc"))
        assert sorted(won) == [False, False, True]
        async with cluster.kill("follower"):
            assert await client.get("owner") == "abc"[won.index(True)]
        assert await client.delete("owner")
    with pytest.raises(UsageError, match="cannot be injected into etcd"), cluster.cut("leader"):
        pass
    assert "equal digests" in [check.name for check in cluster.history.assert_linearizable().checks]
