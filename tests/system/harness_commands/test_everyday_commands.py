"""The testbed's commands on real nodes: after removals that it did not make, with a wrapper, and with roles."""

import os
import shlex
import signal
import sys

import psutil
import pytest
from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.cluster.supervision.control import ask

from dkv.client import Client
from tests.harness.command import PORT_OFFSET, Harness
from tests.waiting import eventually

pytestmark = pytest.mark.slow


@pytest.fixture
def harness(tmp_path):
    harness = Harness(tmp_path / "run", timeout_s=120)
    yield harness
    harness.run("down")
    for process in harness.processes():
        process.kill()


def run(harness, *words):
    done = harness.run(*words)
    assert done.code == 0, done.out + done.err
    return done.out


def up(harness, count, *options):
    run(harness, "up", str(count), "-d", "--port-offset", PORT_OFFSET, *options)
    return RunDir(harness.directory)


def process(run_dir, name):
    return next(node for node in ask(run_dir, "state")["nodes"] if node["name"] == name)


def test_testbed_commands_skip_nodes_that_a_client_has_removed(harness):
    run_dir = up(harness, 4)
    with Client([run_dir.load().node("n1").rest], 30) as client:
        client.set("colour", "green")
        eventually(lambda: run_dir.was_ready("n4"), True)
        run(harness, "kill", "n4")
        client.remove("n4")
        status = run(harness, "status")
        assert "n4 was removed from the cluster" in status
        assert "start n4" not in run(harness, "heal")
        assert "skipped n4" in run(harness, "start", "all")

        client.remove("n3")
        eventually(lambda: not process(run_dir, "n3")["running"], True)
        rolled = run(harness, "roll")
        assert all(part in rolled for part in ("started n1", "started n2", "skipped n3"))

        client.transfer("n1")
        client.remove("n2")
        run(harness, "down")
        assert "skipped n2" in run(harness, "up", "-d")
        assert run_dir.load().names == ("n1",)
        assert client.get("colour") == "green"


def test_signals_and_limits_reach_a_node_that_is_started_by_a_wrapper_script(harness, tmp_path):
    script = tmp_path / "node.sh"
    script.write_text(f'{shlex.quote(sys.executable)} -m dkv serve "$@"\nc=$?\necho "exit code $c" >&2\nexit $c\n')
    run_dir = up(harness, 1, "--node-command", f"sh {script}", "--cpu", "0.1")
    node = psutil.Process(process(run_dir, "n1")["pid"])
    assert "serve" in node.cmdline()
    eventually(lambda: process(run_dir, "n1")["cpu_limit"], 0.1)

    # On a busy machine, no load makes a node use 10 % of a core. Even an idle node exceeds this share.
    ask(run_dir, "limit", share=0.00001)
    eventually(node.status, psutil.STATUS_STOPPED)
    ask(run_dir, "limit", share=0.1)
    eventually(lambda: node.status() == psutil.STATUS_STOPPED, False)

    run(harness, "pause", "n1")
    assert node.status() == psutil.STATUS_STOPPED
    run(harness, "kill", "n1")
    assert node not in harness.processes()

    run(harness, "start", "n1")
    os.kill(process(run_dir, "n1")["pid"], signal.SIGKILL)  # As at a crash point, where chaos expects this signal.
    eventually(lambda: process(run_dir, "n1")["exit_code"], -signal.SIGKILL)

    run(harness, "start", "n1")
    run(harness, "down")
    assert run_dir.log_tail("n1", 1) == ["exit code 0"]

    run(harness, "up", "-d")
    os.kill(run_dir.supervisor_pid(), signal.SIGKILL)
    eventually(lambda: not harness.processes(), True)


def test_commands_report_nodes_that_needed_no_change_and_suggest_the_next_step(harness):
    up(harness, 3)
    assert "all nodes are already running" in harness.run("start", "all").err
    assert "no node is paused" in harness.run("resume", "all").err
    assert "can lose 0 more" in run(harness, "loss", "follower", "100%")
    run(harness, "pause", "n2")
    run(harness, "kill", "n3")
    assert run(harness, "heal").splitlines()[:4] == [
        "cleared link, disk, CPU and clock faults",
        "n2 is still paused: run `dkv-harness resume n2`",
        "n3 is still down: run `dkv-harness start n3`",
        "WARNING: n2 did not confirm that its faults are cleared: no answer at its fault port",
    ]
    resumed = run(harness, "resume", "n1,n2,n3")
    assert all(part in resumed for part in ("n1 was not paused", "resumed n2", "n3 is not running"))

    run(harness, "pause", "all")
    assert "run `dkv-harness resume n1,n2`" in harness.run("heal").err


def test_the_testbed_can_add_nodes_and_select_nodes_by_role_for_transfer_and_removal(harness):
    run_dir = up(harness, 1)
    assert "added n2" in run(harness, "join")
    assert "leadership to n2" in run(harness, "transfer", "any")
    assert [harness.run("remove", term).code for term in ("all", "n9")] == [1, 1]
    run(harness, "remove", "follower")
    assert run_dir.load().names == ("n2",)

    run(harness, "join")
    refused = harness.run("remove", "n2")
    assert refused.code == 1
    assert "use `dkv-harness leave`, or `dkv-harness transfer` first" in refused.err
    run(harness, "remove", "leader")
    assert run_dir.load().names == ("n3",)
