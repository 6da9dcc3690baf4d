"""What a new user types first, and how such a user ends Locust."""

import json
import os
import re
import shlex
import signal
import subprocess
import sys

import pytest
from dkv_harness.cli.bench import LOADTESTS

from tests.system.testbed import PATIENCE_S
from tests.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.real_starts]


@pytest.fixture(autouse=True)
def in_a_new_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in [name for name in os.environ if name.startswith(("DKV_", "LOCUST_"))]:
        monkeypatch.delenv(name)


def typed(line: str) -> str:
    program, *words = shlex.split(line)
    command = [sys.executable, "-m", program.replace("-", "_"), *words]
    done = subprocess.run(command, capture_output=True, text=True, timeout=2 * PATIENCE_S)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_the_example_commands_printed_at_cluster_start_work_before_and_after_a_leader_kill():
    told = typed("dkv-harness up -d --tokens")
    try:
        write = re.search(r"^  write +(.*)", told, re.MULTILINE)[1]
        assert typed(write).startswith("ok")
        assert write == "dkv set greeting hello"
        reach = "--timeout 1m"
        typed(f"dkv set offset -5 {reach}")
        typed(f"dkv txn --then 'set seat taken 1h30m' {reach}")
        killed = json.loads(typed("dkv-harness kill leader -o json"))
        assert re.fullmatch(rf"{killed['leader']} took over .* no leader for at most [\d.]+ s", killed["done"][-1])
        assert typed(f"dkv get offset {reach}") == "-5"
        assert 3600 < json.loads(typed(f"dkv get seat --meta -o json {reach}"))["ttl"] <= 5400
    finally:
        typed("dkv-harness down")


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGHUP], ids=["Ctrl-C", "closed terminal"])
def test_stopping_locust_during_startup_leaves_no_traceback_and_no_temporary_folder(tmp_path, number):
    command = [sys.executable, "-m", "locust", "-f", LOADTESTS, "--headless", "--dkv-nodes", "1"]
    with subprocess.Popen(
        command,
        env={**os.environ, "TMPDIR": str(tmp_path)},
        stdin=subprocess.DEVNULL,
        stderr=subprocess.PIPE,
        text=True,
        preexec_fn=lambda: signal.signal(number, signal.SIG_DFL),  # The tests may run in the background, or by nohup.
    ) as locust:
        try:
            eventually(lambda: any(tmp_path.glob("dkv-*/control.sock")), True)
            locust.send_signal(number)
            assert "Traceback" not in locust.communicate(timeout=PATIENCE_S)[1]
        finally:
            locust.kill()
    eventually(lambda: [*tmp_path.glob("dkv-*")], [])
