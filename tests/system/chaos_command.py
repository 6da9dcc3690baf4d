"""Runs ``dkv-harness chaos`` as a process. ``FORGETFUL`` is a node with a planted bug for a run to find."""

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

TIMEOUT_S = 280.0
FORGETFUL = """
from dkv.__main__ import main
from dkv.kv.state_machine import KeyValue

delete = KeyValue._delete
KeyValue._delete = lambda self, command: delete(self, command) if self.count % 2 else self._get(command)
main()
"""
"""A node that forgets some deletes, though it says that it did them."""


def chaos(path: Path, *options: str) -> tuple[int, dict[str, Any]]:
    """Exit code and what it told. A run that breaks no link needs no namespaces, which cost a second start."""
    if "--faults" in options and options[options.index("--faults") + 1] in ("none", "rough"):
        options = ("--network", "hook", *options)
    command = [sys.executable, "-m", "dkv_harness", "chaos", "--out", str(path), "--output", "json", *options]
    done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
    lines = done.stdout.splitlines()
    assert lines, done.stderr
    told: dict[str, Any] = json.loads(lines[-1])
    return done.returncode, told
