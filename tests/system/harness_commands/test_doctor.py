"""``dkv-harness doctor`` on this machine: a word on every kind of fault, and none that cannot be had."""

import json
import subprocess
import sys

import pytest
from dkv_harness.faults.catalog import KINDS, chosen
from dkv_harness.faults.disk import mounts
from dkv_harness.faults.injectors import faketime, network_kernel, relay

pytestmark = [pytest.mark.slow, pytest.mark.root]

TIMEOUT_S = 280.0


def test_doctor_reports_which_fault_kinds_are_available_on_this_machine() -> None:
    command = [sys.executable, "-m", "dkv_harness", "-o", "json", "doctor", "--port-offset", "4700"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
    assert done.stdout, done.stderr
    told = json.loads(done.stdout)
    below = chosen(["clients", "resets"])
    assert [finding["kind"] for finding in told["kinds"]] == [kind for kind in KINDS if kind not in below]
    assert [finding for finding in told["kinds"] if finding["state"] == "not available"] == []
    assert told["outside"][0]["state"] == ("not available" if mounts.obstacle() else "works")
    relayed = "not available" if network_kernel.obstacle() or relay.obstacle() else "works"
    faked = "not available" if faketime.obstacle() else "works"
    assert [finding["state"] for finding in told["outside"][1:4]] == [relayed, relayed, faked]
    assert told["outside"][4]["kind"] == "reset-clients"
    assert (done.returncode, told["ok"]) == (0, True)
