"""``--cpu`` on real nodes and real cgroups."""

import json
import os
import signal
import time

import pytest
from dkv_harness.cluster.processes import control_groups
from dkv_harness.cluster.processes.control_groups import quota_of
from dkv_harness.runtime.awake_clock import AwakeDeadline

from tests.system.testbed import PATIENCE_S, Testbed

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.real_starts]


@pytest.fixture
def testbed(tmp_path):
    try:
        control_groups.find_parent(0.3)
    except control_groups.NoControlGroups as refusal:
        pytest.skip(str(refusal))
    testbed = Testbed(tmp_path / "cluster")
    yield testbed
    testbed.down()


def wait_until(condition):
    deadline = AwakeDeadline(PATIENCE_S)
    while not condition():
        assert not deadline.is_over
        time.sleep(0.02)


def wait_limited(pid, share):
    """Wait until the process has this quota, and return its cgroup."""
    wait_until(lambda: (quota := quota_of(pid)) and quota.share == share)
    memberships = (control_groups.PROCESSES / str(pid) / "cgroup").read_text()
    return control_groups.parents(control_groups.MOUNTS.read_text(), memberships)[0].path


def groups_of(cluster, share):
    return {wait_limited(member.pid, share) for member in cluster.survey().members}


def test_nodes_that_join_or_restart_get_a_quota_each(testbed):
    testbed.verb("up", "2", "-d", "--production", "--cpu", "0.3")
    testbed.verb("add")
    testbed.verb("restart", "n2")
    assert len(groups_of(testbed.cluster, 0.3)) == 3


def test_a_stopped_cluster_keeps_its_limit_until_cpu_0(testbed):
    testbed.verb("up", "1", "-d", "--cpu", "80m")
    testbed.down()
    assert "CPU limit 0.08" in testbed.verb("up", "-d")
    assert groups_of(testbed.cluster, 0.08)
    testbed.down()
    assert "CPU limit" not in testbed.verb("up", "-d", "--cpu", "0")
    assert "cpu" not in json.loads((testbed.run_dir.path / "cluster.json").read_text())


def test_down_removes_only_its_own_cgroups(testbed, dkv_cluster):
    other = dkv_cluster(n=1, cpu=0.25).cluster
    testbed.verb("up", "1", "-d", "--cpu", "0.3")
    (group,) = groups_of(testbed.cluster, 0.3)
    others = groups_of(other, 0.25)
    testbed.down()
    assert not group.exists()
    assert groups_of(other, 0.25) == others


def test_a_killed_supervisor_leaves_no_cgroup(testbed):
    testbed.verb("up", "1", "-d", "--cpu", "0.3")
    (group,) = groups_of(testbed.cluster, 0.3)
    os.kill(testbed.run_dir.supervisor_pid(), signal.SIGKILL)
    wait_until(lambda: not group.exists())
