"""One misbehaving locustfile with dkv's import. Where Locust alone would fail, the exit code must be Locust's."""

import os
import signal
from pathlib import Path

import psutil
import pytest

from tests.system.locust_command import AFTER, LOCUST, started
from tests.system.testbed import PATIENCE_S
from tests.waiting import eventually

pytestmark = pytest.mark.slow

LOCUSTFILE = """
import os, pathlib, sys
import gevent
from locust import TaskSet, User, constant, events, task
from locust.exception import RescheduleTask, StopUser

HOW = os.environ["HOW"]

def raise_if(how):
    if how == HOW and (env.parsed_options.worker or not env.parsed_options.processes):
        raise ValueError(how)

def report(exception=None):
    events.request.fire(request_type="rpc", name="ping", response_time=1, response_length=0, exception=exception)

class Steps(TaskSet):
    @task
    def step(self):
        if HOW != "no request":
            report("refused" if HOW == "failure" else None)
        raise_if("task")
        if HOW == "exit":
            sys.exit(0)
        if HOW == "timeout":
            with gevent.Timeout(0.01):
                gevent.sleep(3600)
        if HOW == "stop":
            self.user.stops = getattr(self.user, "stops", 0) + 1
            raise RescheduleTask if self.user.stops == 1 else StopUser

    def on_stop(self):
        raise_if("on_stop of a task set")

class Visitor(User):
    tasks, wait_time = [Steps], constant(0.01)

    def on_start(self):
        gevent.spawn_later(0.2, pathlib.Path("done").touch)
        if HOW == "on_start":
            report()
        raise_if("on_start")

    def on_stop(self):
        if HOW == "slow on_stop":
            gevent.sleep(1)
        raise_if("slow on_stop")

if HOW == "own run":  # As Locust's users of a pytest file have.
    Visitor.run = lambda self: (self.on_start(), report(), raise_if("own run"))

events.request.add_listener(lambda **_: raise_if("request listener"))
events.quitting.add_listener(lambda **_: raise_if("quitting listener"))
events.quit.add_listener(lambda **_: raise_if("quit listener"))
if HOW == "slow master":
    events.test_stop.add_listener(lambda **_: env.parsed_options.worker or gevent.sleep(4))
if HOW == "exit at the end":
    events.quitting.add_listener(lambda **_: sys.exit(0))
    events.quit.add_listener(lambda **_: sys.exit(0))

@events.init.add_listener
def register(environment, **_):
    environment.runner.register_message("hello", lambda **_: raise_if("message listener"))

@events.spawning_complete.add_listener
def greet(**_):
    if "env" in globals() and not env.parsed_options.worker and env.parsed_options.processes:
        env.runner.send_message("hello")
"""
IMPORT = """
import dkv_harness.load.dkv_users

if HOW == "defect":
    dkv_harness.load.roles.coordinating.judge = None
"""
ONE, WORKERS = (), ("--processes", "1")
REAL = pytest.mark.real_starts
WITH_AN_END = ("-t", "1h", "--dkv-require", "ping.failures=0")
"""A planned end, before which the locustfile quits by itself. Its user needs neither a host nor a cluster."""


@pytest.mark.parametrize(
    ("how", "flags", "code", "told"),
    [
        ("stop", WITH_AN_END, 0, "dkv: no cluster, "),
        ("stop", (*WORKERS, *WITH_AN_END), 0, "requirement held: ping.failures=0"),
        ("failure", ONE, 1, "requests MISSED"),
        ("failure", WORKERS, 1, "requests MISSED"),
        ("no request", ONE, 1, "load MISSED: no request completed"),
        ("task", WORKERS, 1, "a task raised an exception: task"),
        ("timeout", ONE, 1, "a user raised an exception: Timeout: 0.01 seconds"),
        ("timeout", WORKERS, 1, "a user raised an exception: Timeout: 0.01 seconds"),
        ("on_start", ONE, 1, "locustfile MISSED"),
        ("own run", ONE, 1, "a user raised an exception: ValueError: own run"),
        ("on_stop of a task set", ONE, 1, "a user raised an exception: ValueError: on_stop"),
        ("slow on_stop", WORKERS, 1, "a user raised an exception: ValueError: slow on_stop"),
        ("request listener", ONE, 2, "a listener or a greenlet raised"),
        ("quitting listener", WORKERS, 2, "a listener or a greenlet raised"),
        ("message listener", WORKERS, 2, "a listener or a greenlet raised an exception: ValueError: message"),
        pytest.param("exit", ONE, 1, "sys.exit() ended the test before its verdict", marks=REAL),
        pytest.param("exit", WORKERS, 1, "a user raised an exception: SystemExit: 0", marks=REAL),
        pytest.param("exit at the end", ONE, 0, "verdict: PASSED", marks=REAL),
        pytest.param("exit at the end", ("--dkv-require", "max<1us"), 1, "requirement MISSED", marks=REAL),
        ("quit listener", ONE, 2, "a listener or a greenlet raised"),
        ("defect", ONE, 1, "dkv: a defect in dkv's own code"),
    ],
    ids=lambda value: str({ONE: "one process", WORKERS: "workers"}.get(value, value))[:24],
)
def test_a_misbehaving_locustfile_cannot_bypass_the_verdict_or_the_exit_code(
    how: str, flags: tuple, code: int, told: str, tmp_path: Path
) -> None:
    (tmp_path / "locustfile.py").write_text(AFTER % "os.path.exists('done')" + LOCUSTFILE + IMPORT)
    with started(tmp_path, *LOCUST, "--headless", "--only-summary", *flags, HOW=how) as process:
        found, out = process.wait(2 * PATIENCE_S), (tmp_path / "told").read_text()
    assert (found, told in out) == (code, True), out


BACKLOG = """
import signal, subprocess

@events.init.add_listener
def hear_backlog(environment, **_):
    environment.runner.register_message("backlog", lambda **_: environment.runner.send_message("hello"))

@events.quitting.add_listener
def leave_backlog(environment, **_):
    if environment.parsed_options.worker:
        subprocess.Popen(["sh", "-c", f"sleep 2; kill -CONT {os.getppid()}"])
        os.kill(os.getppid(), signal.SIGSTOP)
        for _ in range(32):
            environment.runner.send_message("backlog", bytes(2**20))
"""
"""A worker ends with more to send than the kernel buffers, as over a slow link. Its master answers while it reads."""


@REAL
def test_a_worker_exits_only_after_the_master_has_received_the_workers_last_report(tmp_path: Path) -> None:
    (tmp_path / "locustfile.py").write_text(AFTER % "os.path.exists('done')" + LOCUSTFILE + BACKLOG + IMPORT)
    with started(tmp_path, *LOCUST, "--headless", "--only-summary", *WORKERS, HOW="quitting listener") as process:
        code = process.wait(2 * PATIENCE_S)
    out = (tmp_path / "told").read_text()
    assert "a listener or a greenlet raised" in out
    assert code == 2, out


@REAL
@pytest.mark.parametrize(
    ("receiver", "flags", "how", "code", "told"),
    [
        ("all", "--headless", "healthy", 0, "verdict: PASSED"),
        ("all", "--headless", "slow on_stop", 1, "a user raised an exception"),
        ("all", "--autostart --web-host 127.0.0.1 --web-port 0", "slow on_stop", 1, "a user raised an exception"),
        ("all", "--headless", "slow master", 0, "Got quit message from master"),
        ("worker", "--headless", "healthy", 1, "the last worker was lost"),
    ],
    ids=["at a terminal", "with a failing on_stop", "with the page", "with a slow master", "to the worker alone"],
)
def test_ctrl_c_with_forked_workers_gives_one_verdict_and_the_expected_exit_code(
    receiver: str, flags: str, how: str, code: int, told: str, tmp_path: Path
) -> None:
    (tmp_path / "locustfile.py").write_text(AFTER % "False" + LOCUSTFILE + IMPORT)
    with started(tmp_path, *LOCUST, *flags.split(), "--only-summary", *WORKERS, HOW=how) as process:
        eventually((tmp_path / "done").exists)
        (worker,) = psutil.Process(process.pid).children()
        os.kill(-process.pid if receiver == "all" else worker.pid, signal.SIGINT)
        found = process.wait(2 * PATIENCE_S)
    out = (tmp_path / "told").read_text()
    assert (found, told in out, out.count("verdict: ")) == (code, True, 1), out
