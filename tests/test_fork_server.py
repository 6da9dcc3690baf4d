"""A forked process looks as a really started one does, or the tests that use it would prove less than they say."""

import os
import resource
import signal
import subprocess
import sys
from contextlib import contextmanager

import psutil
import pytest

from tests.fork_server import SERVER, ForkingPopen, RealPopen
from tests.system.processes import eventually
from tests.system.testbed import Testbed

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


@pytest.mark.parametrize("has_own_session", [False, True])
def test_a_forked_node_has_the_surroundings_of_a_real_one(tmp_path, has_own_session):
    seen = []
    options = {"env": os.environ | {"COLOUR": "green"}, "start_new_session": has_own_session}
    for popen in (RealPopen, ForkingPopen):
        with (tmp_path / "kept").open("w") as kept, node(popen, tmp_path, pass_fds=[kept.fileno()], **options) as run:
            child, _ = run
            process = psutil.Process(child.pid)
            facts = process.as_dict(["ppid", "cwd", "environ"])
            facts["command"] = " ".join(process.cmdline()).strip()
            facts["is in our group"] = os.getpgid(child.pid) == os.getpgid(0)
            facts["links"] = [os.readlink(f"/proc/{child.pid}/{name}") for name in ("ns/net", f"fd/{kept.fileno()}")]
            child.terminate()
            seen.append(facts | {"exit code": child.wait(60)})
    assert child.is_forked
    assert seen[0] == seen[1]


def test_a_changed_limit_reaches_the_next_process(tmp_path):
    usual = resource.getrlimit(resource.RLIMIT_MSGQUEUE)
    for limits in ((1, usual[1]), usual):
        resource.setrlimit(resource.RLIMIT_MSGQUEUE, limits)
        with node(ForkingPopen, tmp_path) as (child, _):
            assert resource.prlimit(child.pid, resource.RLIMIT_MSGQUEUE) == limits
        assert child.returncode == -signal.SIGKILL


def test_another_build_is_started_really(tmp_path):
    (tmp_path / "dkv").mkdir()
    (tmp_path / "dkv/__init__.py").write_text("raise SystemExit(42)")
    assert ForkingPopen(DKV, cwd=tmp_path).wait(60) == 42
    assert ForkingPopen(DKV, cwd="/", env=os.environ | {"PYTHONPATH": str(tmp_path)}).wait(60) == 42


def test_a_server_that_has_ended_is_replaced():
    assert ForkingPopen([*DKV, "--version"]).wait(60) == 0
    server = psutil.Process(SERVER._pid)
    server.kill()
    eventually(lambda: is_alive(server), False)
    child = ForkingPopen([*DKV, "--version"])
    assert child.wait(60) == 0
    assert child.is_forked


def test_all_that_a_forked_supervisor_started_dies_with_it(tmp_path):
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
def test_the_marker_switches_forking_off():
    assert subprocess.Popen is RealPopen
