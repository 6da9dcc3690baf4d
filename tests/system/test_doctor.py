"""``dkv-harness doctor`` on this machine: a word on every kind of fault, and none that cannot be had."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest
from dkv_harness.disk import mounts
from dkv_harness.faults.catalog import KINDS

pytestmark = pytest.mark.slow

TIMEOUT_S = 280.0


def test_every_kind_can_be_had_here() -> None:
    command = [sys.executable, "-m", "dkv_harness", "-o", "json", "doctor", "--port-offset", "4700"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
    assert done.stdout, done.stderr
    told = json.loads(done.stdout)
    assert [finding["kind"] for finding in told["kinds"]] == list(KINDS)
    assert [finding for finding in told["kinds"] if finding["state"] == "not available"] == []
    assert told["outside"][0]["state"] == ("not available" if mounts.available() else "works")
    assert (done.returncode, told["ok"]) == (0, True)
