"""``locust -f loadtests/`` as people type it, against fake nodes, while one of them dies."""

import json
import os
import shlex
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.system.locust_command import AFTER
from tests.waiting import eventually

pytestmark = pytest.mark.slow

FAKE_NODE = Path(__file__).parent.parent / "harness" / "fake_node.py"
PORT_OFFSET = str(1000 + os.getpid() % 30 * 100)
RUN_S = 90.0
BOTH_KINDS = "min(map(env.dkv.latencies.successes, ('get', 'set'))) > 20"
SOME_READS = "env.dkv.latencies.successes() > 60"


def harness(directory: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "dkv_harness", "--dir", str(directory), *arguments]
    return subprocess.run(command, capture_output=True, text=True, timeout=RUN_S, check=False)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    directory = tmp_path_factory.mktemp("fakes") / "run"
    node_command = shlex.join([sys.executable, str(FAKE_NODE)])
    assert (
        harness(directory, "up", "3", "-d", "--node-command", node_command, "--port-offset", PORT_OFFSET).returncode
        == 0
    )
    yield directory
    harness(directory, "down")


def locust(
    directory: Path,
    *arguments: str,
    until: str = BOTH_KINDS,
    users: str = "loadtests/",
    project: Path | None = None,
    stderr: int = subprocess.STDOUT,
) -> subprocess.Popen[str]:
    (ending := directory.with_name("until.py")).write_text(AFTER % until)
    command = [sys.executable, "-m", "locust", "-f", f"{users},{ending}", "--headless", "-u", "5", "-r", "5"]
    return subprocess.Popen(
        [*command, "--only-summary", "-t", "60s", *arguments],
        cwd=project,
        stdout=subprocess.PIPE,
        stderr=stderr,
        text=True,
        env={**os.environ, "DKV_RUN_DIR": str(directory)},
    )


@pytest.mark.parametrize("processes", [(), ("--processes", "2")], ids=["one process", "two"])
@pytest.mark.real_starts
def test_a_fault_free_run_with_json_prints_one_json_value_and_its_table_on_stderr(
    cluster: Path, processes: tuple[str, ...]
) -> None:
    run = locust(cluster, "--json", "--dkv-timeout", str(RUN_S), *processes, stderr=subprocess.PIPE)
    value, out = run.communicate(timeout=RUN_S)
    assert run.returncode == 0, out
    assert {entry["name"] for entry in json.loads(value)} <= {"kv:get", "kv:set", "kv:delete"}
    assert "no failures" in out
    assert "Traceback" not in out
    assert "dkv: 3 nodes" in out
    assert all(name in out for name in ("kv:get", "kv:set", "load generator: "))


@pytest.mark.real_starts
def test_the_packaged_locust_users_work_in_a_project_outside_the_checkout(cluster: Path, tmp_path: Path) -> None:
    """In a project that has a folder of load tests of its own, and nothing of this checkout."""
    project = tmp_path / "project"
    (project / "loadtests").mkdir(parents=True)
    (project / "loadtests" / "__init__.py").write_text("raise ImportError('this is another project')")
    told = subprocess.run(
        [sys.executable, "-m", "dkv_harness", "loadtests"], cwd=project, capture_output=True, text=True, timeout=RUN_S
    )
    assert told.returncode == 0, told.stderr
    run = locust(cluster, "--dkv-timeout", str(RUN_S), "--dkv-keys", "5", users=told.stdout.strip(), project=project)
    out, _ = run.communicate(timeout=RUN_S)
    assert run.returncode == 0, out
    assert "no failures" in out
    assert all(name in out for name in ("dkv: 3 nodes", "kv:get", "kv:set"))


def test_importing_several_load_tests_registers_each_flag_once() -> None:
    """Locust's parser raises an error for a flag that is registered twice."""
    mine = (
        "from dkv_harness.load.dkv_users import KvUser, install;"
        "install(); from loadtests import kv_mixed, kv_read, kv_write;"
        "assert issubclass(kv_mixed.MixedUser, KvUser), KvUser;"
        "import locust.argument_parser as told; print(told.get_parser().format_help())"
    )
    done = subprocess.run([sys.executable, "-c", mine], capture_output=True, text=True, timeout=RUN_S)
    assert done.returncode == 0, done.stderr
    assert "--dkv-value-size" in done.stdout


def test_the_example_locustfiles_have_the_same_request_mix_as_the_packaged_users() -> None:
    script = """
from dkv_harness.load import dkv_users
from loadtests import kv_mixed, kv_read, kv_watch, kv_wide, kv_write

def mix(user):
    return user.__module__, user.weight, [task.locust_tag_set for task in user.tasks]

for user in (kv_mixed.MixedUser, kv_read.ReadHeavyUser, kv_watch.WatchUser, kv_wide.WideUser, kv_write.WriteHeavyUser):
    assert mix(user) == mix(getattr(dkv_users, user.__name__)), user
"""
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=RUN_S)
    assert done.returncode == 0, done.stderr


def test_a_run_continues_after_the_leader_dies_and_lists_the_failures_by_code(cluster: Path, tmp_path: Path) -> None:
    loads = tmp_path / "loads"
    until = f"open({str(loads)!r}, 'w').close() or (env.stats.num_failures and env.stats.num_requests > 500)"
    run = locust(cluster, "WriteHeavyUser", until=until)
    eventually(loads.exists)
    harness(cluster, "kill", "leader")
    out, _ = run.communicate(timeout=RUN_S)
    harness(cluster, "start", "all")
    assert "Traceback" not in out
    assert "dkv: 3 nodes" in out
    table = out.partition("dkv: 3 nodes")[2]
    codes = {line.split()[2] for line in table.partition("code\n")[2].splitlines() if line.startswith("kv:")}
    assert codes <= {"UNREACHABLE", "UNKNOWN_OUTCOME", "NO_LEADER", "TIMEOUT", "NOT_LEADER"}


def test_a_follower_that_died_before_the_run_causes_no_failures(cluster: Path) -> None:
    harness(cluster, "kill", "follower")
    run = locust(cluster, "--dkv-timeout", str(RUN_S), "-u", "30", "-r", "30", "ReadHeavyUser", until=SOME_READS)
    out, _ = run.communicate(timeout=RUN_S)
    harness(cluster, "start", "all")
    assert (run.returncode, "no failures" in out) == (0, True), out


def test_a_run_without_a_cluster_fails_and_explains_how_to_start_one(tmp_path: Path) -> None:
    run = locust(tmp_path / "none")
    out, _ = run.communicate(timeout=RUN_S)
    assert run.returncode == 1
    assert "start one with `dkv-harness up`" in out
