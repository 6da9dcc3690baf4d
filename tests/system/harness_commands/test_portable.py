"""Node, client, the testbed's verbs, Locust, the fixture and chaos work without what is Linux's own.

On Linux ``tests/without_linux`` hides it from every process; on another system the same tests meet the real thing.
"""

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from dkv.client import Client
from tests.harness.command import FAKE_NODE, PORT_OFFSET, Harness
from tests.harness.foreground import foreground, until_gone, until_serving
from tests.system.chaos_command import TIMEOUT_S, chaos

pytestmark = [pytest.mark.slow, pytest.mark.real_starts]

ROOT = Path(__file__).parents[3]
THEIRS = """
import pytest

@pytest.mark.parametrize("system", ["dkv", "pysyncobj"])
def test_theirs(dkv_cluster, system):
    cluster = dkv_cluster(n=1, system=system, port_offset=%s)
    with cluster.client(timeout_s=60) as client:
        with cluster.kill("n1"):
            pass
        client.set("colour", "green")
    cluster.history.assert_linearizable()
"""


@pytest.fixture(autouse=True)
def _without_linux(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("PYTHONPATH", str(ROOT / "tests" / "without_linux"), prepend=os.pathsep)
    monkeypatch.setenv("FULL_SYNCS", str(tmp_path / "full-syncs"))


@pytest.fixture
def harness(tmp_path: Path) -> Iterator[Harness]:
    """Its directory lies too deep for the address of a unix socket."""
    harness = Harness(tmp_path / ("deep" * 25) / "run", timeout_s=TIMEOUT_S)
    yield harness
    harness.run("down")
    for process in harness.processes():
        process.kill()


def python(*arguments: str, cwd: Path = ROOT) -> str:
    done = subprocess.run([sys.executable, *arguments], cwd=cwd, capture_output=True, text=True, timeout=TIMEOUT_S)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout + done.stderr


def test_linux_only_features_are_unavailable_in_the_portability_tests() -> None:
    asked = "has_networks(), has_timers(), shares_bound_ports(), parent_death_signal(), open_process(os.getpid())"
    imports = "import os; from dkv.runtime.linux import *; from dkv_harness.runtime.linux import *"
    told = python("-c", f"{imports}; print({asked}, *source_port_settings())")
    assert told.split() == ["False", "False", "False", "None", "None"]


def test_the_testbed_the_clients_and_locust_work_without_linux_features(harness: Harness, tmp_path: Path) -> None:
    up = harness.run("-o", "json", "up", "3", "-d", "--port-offset", PORT_OFFSET)
    assert up.code == 0, up
    assert 0 < up.last["first_write_s"] < TIMEOUT_S
    addresses = [node["url"].removeprefix("http://") for node in up.last["nodes"]]
    with Client(addresses, 60) as client, client.watch("colour") as events:
        python("-m", "dkv", "set", "colour", "green", "-n", ",".join(addresses), "--timeout", "60")
        assert next(iter(events)).val == "green"
    assert sys.platform != "linux" or (tmp_path / "full-syncs").stat().st_size > 0
    users = ("-f", "loadtests/", "--headless", "-u", "2", "-t", "2s", "--only-summary", "--dkv-timeout", "60")
    assert "kv:get" in python("-m", "locust", *users, "--dkv-run-dir", str(harness.directory))
    for verb in ("isolate n3", "heal", "pause n3", "resume n3", "kill n2", "start n2", "top --once", "down", "clean"):
        done = harness.run(*verb.split())
        assert done.code == 0, (verb, done)
        assert verb != "pause n3" or harness.node("n3")["state"] == "paused"
    assert until_gone(harness) == []


def test_a_cluster_whose_nodes_are_stopped_keeps_its_ports_reserved(harness: Harness, tmp_path: Path) -> None:
    first, other = harness.up("1").last, Harness(tmp_path / "other")
    harness.run("stop", "all")
    try:
        assert other.up("1").last["nodes"][0]["url"] != first["nodes"][0]["url"]
    finally:
        other.run("down")


def test_killing_a_foreground_up_command_leaves_no_process_behind(harness: Harness) -> None:
    up = foreground(harness)
    until_serving(harness, up)
    up.kill()
    up.communicate()
    assert until_gone(harness) == []


def test_no_process_outlives_a_killed_supervisor(harness: Harness) -> None:
    harness.run("up", "2", "-d", "--node-command", FAKE_NODE, "--port-offset", PORT_OFFSET)
    assert harness.run("pause", "n2").code == 0
    supervisor = psutil.Process(harness.node("n1")["pid"]).parent()
    assert supervisor is not None
    (orphans,) = (child for child in supervisor.children() if child.cmdline()[-1].endswith("orphans.py"))
    supervisor.kill()
    assert until_gone(harness) == []
    assert not psutil.wait_procs([orphans], 10)[1] or orphans.status() == psutil.STATUS_ZOMBIE


def test_the_pytest_fixture_works_without_linux_features(tmp_path: Path) -> None:
    (tmp_path / "test_theirs.py").write_text(THEIRS % PORT_OFFSET)
    assert "2 passed" in python("-m", "pytest", "-p", "no:cacheprovider", "--basetemp", "base", cwd=tmp_path)


def test_a_chaos_run_without_linux_features_injects_faults_through_hooks_in_the_nodes(tmp_path: Path) -> None:
    options = ("--nodes", "3", "--time", "6", "--rate", "60", "--seed", "7", "--faults", "kill,partition,pause")
    code, told = chaos(tmp_path / "run", *options, "--port-offset", PORT_OFFSET)
    assert (code, told["validity"]) == (0, "valid"), told
    assert told["statistics"]["faults"]
    assert json.loads((tmp_path / "run" / "manifest.json").read_text())["network"] == "hook"


@pytest.mark.parametrize("verb", ["bench", "chaos --network kernel"])
def test_a_command_that_needs_linux_fails_with_a_clear_message(harness: Harness, verb: str) -> None:
    done = harness.run(*verb.split())
    assert (done.code, "needs Linux" in done.err, "Traceback" in done.err) == (3, True, False), done
