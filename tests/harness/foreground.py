"""Runs ``dkv-harness up`` in the foreground on fake nodes, and waits for its start and its end."""

import subprocess
import time

import psutil

from tests.harness.command import FAKE_NODE, PORT_OFFSET, VERB_S, Harness


def until_gone(harness: Harness) -> list[psutil.Process]:
    """What is still there of the run directory's processes after a generous while."""
    deadline = time.monotonic() + VERB_S
    while (left := harness.processes()) and time.monotonic() < deadline:
        psutil.wait_procs(left, timeout=0.2)
    return left


def until_serving(harness: Harness, up: subprocess.Popen[str]) -> None:
    """Read a foreground ``up``'s output as far as its first document."""
    assert up.stdout is not None
    line = up.stdout.readline()
    assert '"ok": true' in line, line
    status = harness.status()
    assert status["health"] == "healthy", status


def foreground(harness: Harness) -> subprocess.Popen[str]:
    command = harness.command("-o", "json", "up", "2", "--node-command", FAKE_NODE, "--port-offset", PORT_OFFSET)
    return subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
