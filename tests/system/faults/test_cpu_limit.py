"""``--cpu`` on real processes, without privileges."""

import json
import os
import signal
import sys
import time
from contextlib import suppress

import psutil
import pytest
from dkv_harness.cluster.supervision.control import ask
from dkv_harness.survey.survey import State

from tests.system.testbed import Testbed
from tests.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.real_starts]

BUSY_NODE = """
import hashlib, runpy, sys, threading
def work():
    while True:
        hashlib.sha256(bytes(1 << 20))
threading.Thread(target=work, daemon=True).start()
sys.argv[0] = "dkv"
runpy.run_module("dkv", run_name="__main__")
"""


@pytest.fixture
def testbed(tmp_path):
    testbed = Testbed(tmp_path / "cluster")
    yield testbed
    testbed.down()


def facts(testbed, field):
    return [node[field] for node in ask(testbed.run_dir, "state")["nodes"]]


def up_busy(testbed, share):
    """Start one node that wants a whole core, and return its process once it is limited."""
    script = testbed.run_dir.path.with_name("busy_node.py")
    script.write_text(BUSY_NODE)
    testbed.verb("up", "1", "-d", "--cpu", str(share), "--node-command", f"'{sys.executable}' '{script}' serve")
    eventually(lambda: facts(testbed, "cpu_limit") == [share])
    return psutil.Process(*facts(testbed, "pid"))


def cpu_s(process):
    return sum(process.cpu_times()[:2])


def assert_limited(process, share):
    """A busy machine can only lengthen the time that the process needs."""
    began_s = time.monotonic()
    goal_s = cpu_s(process) + 3 * share
    eventually(lambda: cpu_s(process) >= goal_s)
    assert time.monotonic() - began_s > 1.5


def state(testbed):
    return testbed.cluster.survey().members[0].state


def test_a_node_throttled_by_the_cpu_limit_is_not_shown_as_paused_or_faulty(testbed):
    process = up_busy(testbed, 0.2)
    assert_limited(process, 0.2)
    assert facts(testbed, "throttled_s")[0] > 0
    assert {state(testbed) for _ in range(10)} == {State.RUNNING}
    assert testbed.cluster.operator.throttled() == {}
    assert "of the time" not in testbed.verb("status")
    testbed.cluster.operator.throttle(["n1"], 0.5)
    assert_limited(process, 0.1)
    assert testbed.cluster.operator.throttled() == {"n1": 0.5}


def test_the_cpu_limiter_does_not_resume_a_paused_node_and_still_limits_it_afterwards(testbed):
    process = up_busy(testbed, 0.2)
    for _ in range(3):
        testbed.cluster.operator.pause(["n1"])
        time.sleep(0.3)  # The limiter would have resumed it by now.
        assert state(testbed) is State.PAUSED
        testbed.signal("n1", signal.SIGCONT)
    testbed.cluster.operator.pause(["n1"])
    process.resume()
    assert_limited(process, 0.2)


def test_killing_the_supervisor_leaves_no_throttled_node_suspended(testbed):
    process = up_busy(testbed, 0.1)
    eventually(lambda: process.status() == psutil.STATUS_STOPPED)
    os.kill(testbed.run_dir.supervisor_pid(), signal.SIGKILL)
    with suppress(psutil.NoSuchProcess):
        eventually(lambda: process.status() == psutil.STATUS_ZOMBIE)
    eventually(lambda: testbed.run_dir.supervisor_pid() is None)


def test_the_cpu_limit_applies_to_nodes_that_join_or_restart(testbed):
    testbed.verb("up", "2", "-d", "--production", "--cpu", "0.3")
    testbed.verb("add")
    testbed.verb("restart", "n2")
    eventually(lambda: facts(testbed, "cpu_limit") == [0.3] * 3)


def test_the_cpu_limit_survives_a_cluster_restart_until_it_is_set_to_zero(testbed):
    testbed.verb("up", "1", "-d", "--cpu", "80m")
    testbed.down()
    assert "CPU limit 0.08" in testbed.verb("up", "-d")
    eventually(lambda: facts(testbed, "cpu_limit") == [0.08])
    testbed.down()
    assert "CPU limit" not in testbed.verb("up", "-d", "--cpu", "0")
    assert json.loads((testbed.run_dir.path / "cluster.json").read_text())["cpu"] == 0
