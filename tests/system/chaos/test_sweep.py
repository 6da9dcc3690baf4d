"""A few crashes of real nodes: the node as it is forgets nothing, and one that does is found."""

import json
import shlex
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

pytestmark = pytest.mark.slow

TIMEOUT_S = 280.0


def sweep(path: Path, *options: str) -> tuple[int, dict[str, Any]]:
    """Exit code and what it told."""
    command = [sys.executable, "-m", "dkv_harness", "sweep", "--out", str(path), "--output", "json", *options]
    done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
    assert done.stdout, done.stderr
    told: dict[str, Any] = json.loads(done.stdout)
    return done.returncode, told


@pytest.mark.parametrize("flush", ["0", "2ms"], ids=["quick disk", "commits in a thread"])
def test_a_node_that_crashes_during_a_write_loses_no_acknowledged_data(tmp_path: Path, flush: str) -> None:
    crashes = ("fsync@3/leader/power", "append.after_commit@1/follower/kill")
    code, told = sweep(tmp_path / "run", "--only", crashes[0], "--only", crashes[1], "--flush", flush)
    assert (code, told["validity"]) == (0, "valid"), told
    assert [crash["end"] for crash in told["crashes"]] == ["valid", "valid"]
    assert told["statistics"]["ok"] > 0
    ends = [json.loads(line) for line in (tmp_path / "run/cluster/supervisor.log").read_text().splitlines()]
    killed = [end["node"] for end in ends if end["event"] == "ended" and end["how"] == "by signal 9"]
    assert killed == [crash["node"] for crash in told["crashes"]], "they killed themselves, and nobody else ended"
    assert (tmp_path / "run" / "report.html").stat().st_size > 0


@pytest.mark.plain
def test_a_node_that_acknowledges_before_its_fsync_is_detected(tmp_path: Path) -> None:
    node = shlex.join([sys.executable, "-m", "tests.zoo.node", "--mutant", "no-fsync-before-ack", "serve"])
    crash = "append.before_commit@1/follower/power"
    code, told = sweep(tmp_path / "run", "--only", crash, "--node-command", node)
    assert (code, told["validity"]) == (1, "invalid"), told
    assert told["sentence"]
    assert crash in told["again"]
    assert (tmp_path / "run" / "history.jsonl").stat().st_size > 0
