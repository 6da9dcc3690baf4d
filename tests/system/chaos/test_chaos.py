"""The whole testbed on real processes: a short run is valid and leaves its files, again; a broken node is found."""

import json
import shlex
import signal
import subprocess
import sys
import time
from pathlib import Path

import psutil
import pytest

from tests.system.chaos_command import FORGETFUL, TIMEOUT_S, chaos

pytestmark = pytest.mark.slow

FILES = ("manifest.json", "plan.json", "operations.jsonl", "history.jsonl", "faults.jsonl", "nodes.jsonl")


def test_a_short_chaos_run_passes_and_a_replay_has_the_same_plan_and_operations(tmp_path: Path) -> None:
    options = ("--nodes", "3", "--time", "8", "--seed", "7", "--faults", "kill,partition", "--network", "hook")
    code, told = chaos(tmp_path / "run", *options)
    assert (code, told["validity"]) == (0, "valid"), told
    assert told["statistics"]["ok"] > 0
    assert "linearizability" in {check["name"] for check in told["checks"]}
    for name in (*FILES, "verdict.json", "report.html", "report.txt", "junit.xml"):
        assert (tmp_path / "run" / name).stat().st_size > 0, name
    code, told = chaos(tmp_path / "again", "--replay", str(tmp_path / "run"))
    assert (code, told["validity"]) == (0, "valid"), told
    for name in ("plan.json", "operations.jsonl"):
        assert (tmp_path / "again" / name).read_bytes() == (tmp_path / "run" / name).read_bytes(), name


@pytest.mark.plain
def test_a_buggy_node_is_detected_before_the_planned_end_of_the_run(tmp_path: Path) -> None:
    (tmp_path / "node.py").write_text(FORGETFUL)
    node = shlex.join([sys.executable, str(tmp_path / "node.py"), "serve"])
    options = ("--nodes", "3", "--time", "40", "--seed", "2", "--faults", "none", "--network", "hook")
    code, told = chaos(tmp_path / "run", "--node-command", node, *options)
    assert (code, told["validity"]) == (1, "invalid"), told
    (found,) = [check for check in told["checks"] if check["name"] == "linearizability"]
    assert found["validity"] == "invalid"
    assert found["sentence"]
    assert 1 <= len(found["operations"]) <= 8
    assert told["statistics"]["elapsed_s"] < 40


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
@pytest.mark.real_starts
def test_a_run_that_is_ended_by_a_signal_gives_no_verdict_and_leaves_no_processes(
    tmp_path: Path, number: signal.Signals
) -> None:
    """SIGTERM comes as to a shell's background job, which ignores SIGINT and is not on a processor just then."""
    command = [sys.executable, "-m", "dkv_harness", "chaos", "--nodes", "3", "--time", "60", "--network", "hook"]
    if number is signal.SIGTERM:
        command = ["sh", "-c", 'trap "" INT; exec "$@"', "sh", *command]
    with subprocess.Popen([*command, "--out", str(tmp_path / "run")], stderr=subprocess.PIPE, text=True) as run:
        assert run.stderr is not None
        for line in run.stderr:
            if " chaos " in line:
                break
        run.send_signal(signal.SIGSTOP)
        time.sleep(0.3)
        run.send_signal(number)
        run.send_signal(signal.SIGCONT)
        told = run.stderr.read()
        assert run.wait(TIMEOUT_S) == 130, told
    assert "unfinished work was not judged" in told
    assert "Traceback" not in told
    words = (process.info["cmdline"] or [] for process in psutil.process_iter(["cmdline"]))
    assert not [line for line in words if any(str(tmp_path) in word for word in line)]


def test_a_run_with_slow_cpu_faults_records_which_node_answered_each_successful_request(tmp_path: Path) -> None:
    options = ("--nodes", "3", "--time", "5", "--seed", "1", "--rate", "60", "--backups", "0", "--network", "hook")
    code, told = chaos(tmp_path / "run", *options, "--faults", "slow-cpu", "--every", "2s", "--workload", "client")
    assert (code, told["validity"]) == (0, "valid"), told
    assert told["statistics"]["faults"]["slow-cpu"] > 0
    events = [json.loads(line) for line in (tmp_path / "run" / "history.jsonl").read_text().splitlines()]
    assert {event["node"] for event in events if event.get("type") == "ok"} <= {"n1", "n2", "n3"}
