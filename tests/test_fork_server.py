"""A forked process looks as a really started one does, or the tests that use it would prove less than they say."""

import os
import resource
import signal
import subprocess
import sys
import time
from contextlib import contextmanager
from pathlib import Path

import psutil
import pytest
from dkv_harness.faults.injectors.network_kernel import obstacle

from tests.fork_server import ARGUMENTS_BYTES_MAX, SERVER, ForkingPopen, RealPopen
from tests.system.locust_command import LOCUST, started
from tests.system.testbed import Testbed
from tests.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="only Linux forks")]

DKV = (sys.executable, "-m", "dkv")


@contextmanager
def node(popen, directory, **options):
    ports = [f"--{name}=127.0.0.1:0" for name in ("rest", "raft", "gossip")]
    command = [*DKV, "serve", "--id=n1", "--data-dir=n1", *ports]
    with popen(command, cwd=directory, stdout=subprocess.PIPE, **options) as child:
        try:
            yield child, child.stdout.readline()
        finally:
            child.kill()


@pytest.mark.parametrize("place", [{}, {"start_new_session": True}, {"process_group": 0}], ids=str)
def test_a_forked_node_has_the_same_process_environment_as_a_normally_started_one(tmp_path, place):
    seen = []
    options = {"env": os.environ | {"COLOUR": "green"}, **place}
    for popen in (RealPopen, ForkingPopen):
        with (tmp_path / "kept").open("w") as kept, node(popen, tmp_path, pass_fds=[kept.fileno()], **options) as run:
            child, _ = run
            process = psutil.Process(child.pid)
            facts = process.as_dict(["ppid", "cwd", "environ"])
            facts["command"] = " ".join(process.cmdline()).strip()
            facts["is in our group"] = os.getpgid(child.pid) == os.getpgid(0)
            facts["is in our session"] = os.getsid(child.pid) == os.getsid(0)
            facts["links"] = [os.readlink(f"/proc/{child.pid}/{name}") for name in ("ns/net", f"fd/{kept.fileno()}")]
            child.terminate()
            seen.append(facts | {"exit code": child.wait(60)})
    assert child.is_forked
    assert seen[0] == seen[1]


LOCUSTFILE = """
import atexit, os, subprocess, sys, gevent

atexit.register(print, "exit handler", end="")
print(subprocess.Popen.__module__, subprocess.call(["sh", "-c", "exit 7"]))
if (pid := os.fork()) == 0:
    os._exit(5)
print(os.waitpid(pid, 0)[1], end=" ")
%s
"""


@pytest.mark.parametrize(("end", "code"), [("sys.exit(3)", 3), ("raise ValueError", 1)])
def test_a_forked_locust_starts_children_and_exits_like_a_normally_started_one(tmp_path, end, code):
    (tmp_path / "locustfile.py").write_text(LOCUSTFILE % end)
    for popen in (RealPopen, ForkingPopen):
        with popen(LOCUST, cwd=tmp_path, stdout=subprocess.PIPE, text=True) as child:
            out, _ = child.communicate(timeout=60)
        assert (child.returncode, out) == (code, "gevent.subprocess 7\n1280 exit handler")
    assert child.is_forked


def test_the_timers_of_a_forked_locust_count_from_its_own_start(tmp_path):
    (tmp_path / "locustfile.py").write_text("import gevent\nprint(gevent.get_hub().loop.now())\nraise SystemExit(0)")
    for _ in range(2):  # The first may start the server.
        before_s = time.time()
        assert float(subprocess.check_output(LOCUST, cwd=tmp_path, timeout=60)) >= before_s


@pytest.mark.root
def test_the_nodes_of_a_chaos_run_are_forked_into_networks_of_their_own(tmp_path):
    if reason := obstacle():
        pytest.skip(reason)
    flags = ("--nodes", "2", "--time", "60", "--faults", "none", "--network", "kernel")
    with started(tmp_path, sys.executable, "-m", "dkv_harness", "chaos", *flags) as run:
        eventually(lambda: run.poll() is not None or len(nodes_below(run.pid)) == 2)
        assert run.poll() is None, (tmp_path / "told").read_text()
        nodes = nodes_below(run.pid)
        assert len({os.readlink(f"/proc/{pid}/ns/net") for pid in (os.getpid(), run.pid, *nodes)}) == 4
        for pid in nodes:
            assert len(Path(f"/proc/{pid}/cmdline").read_bytes()) > ARGUMENTS_BYTES_MAX, "it lacks a server's room"


def nodes_below(pid):
    below = {child.pid for child in psutil.Process(pid).children(recursive=True)}
    processes = (each for each in psutil.process_iter(["cmdline"]) if each.pid in below)
    return [each.pid for each in processes if "serve" in (each.info["cmdline"] or ())]


def test_a_changed_resource_limit_applies_to_the_next_forked_process(tmp_path):
    usual = resource.getrlimit(resource.RLIMIT_MSGQUEUE)
    for limits in ((1, usual[1]), usual):
        resource.setrlimit(resource.RLIMIT_MSGQUEUE, limits)
        with node(ForkingPopen, tmp_path) as (child, _):
            assert resource.prlimit(child.pid, resource.RLIMIT_MSGQUEUE) == limits
        assert child.returncode == -signal.SIGKILL


def test_a_different_copy_of_dkv_is_started_as_a_new_process_instead_of_being_forked(tmp_path):
    (tmp_path / "dkv").mkdir()
    (tmp_path / "dkv/__init__.py").write_text("raise SystemExit(42)")
    assert ForkingPopen(DKV, cwd=tmp_path).wait(60) == 42
    assert ForkingPopen(DKV, cwd="/", env=os.environ | {"PYTHONPATH": str(tmp_path)}).wait(60) == 42


def test_a_fork_server_that_has_died_is_replaced():
    assert ForkingPopen([*DKV, "--version"]).wait(60) == 0
    server = psutil.Process(SERVER._pid)
    server.kill()
    eventually(lambda: is_alive(server), False)
    child = ForkingPopen([*DKV, "--version"])
    assert child.wait(60) == 0
    assert child.is_forked


def test_all_children_of_a_forked_supervisor_die_with_it(tmp_path):
    testbed = Testbed(tmp_path / "run")
    testbed.up(1)
    supervisor = psutil.Process(testbed.run_dir.supervisor_pid())
    children = supervisor.children()
    supervisor.kill()
    assert len(children) == 2, "the node, and the supervisor's fork server"
    eventually(lambda: any(map(is_alive, children)), False)


def is_alive(process):
    try:
        return process.status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


@pytest.mark.real_starts
def test_tests_marked_for_real_process_starts_do_not_use_the_fork_server():
    assert subprocess.Popen is RealPopen
