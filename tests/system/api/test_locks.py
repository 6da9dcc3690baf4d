"""Locks through real nodes and clients: one holder at a time, in order, whatever becomes of leader or holder."""

import asyncio
import os
import pty
import signal
import subprocess
import sys
import threading
import time

import psutil
import pytest

from dkv.client import AsyncClient, Client, Locked, LockLost
from dkv.client.locking import locks
from tests.free_ports import free_pair
from tests.system.commands import dkv
from tests.system.processes import PATIENCE_S, Process, Start, cluster, leading
from tests.waiting import eventually

pytestmark = pytest.mark.slow


def address(node: Process) -> str:
    return str(node.ready["rest"])


class Guarded:
    """What locks are for: it takes a write only with a token that is not lower than any it has seen."""

    def __init__(self) -> None:
        self.tokens: list[int] = []
        self.inside = 0

    def enter(self, token: int) -> None:
        assert not self.tokens or token > self.tokens[-1], f"{token} after {self.tokens[-1]}"
        self.tokens.append(token)
        self.inside += 1
        assert self.inside == 1, "two holders at once"

    def leave(self) -> None:
        self.inside -= 1


def test_a_lock_has_one_holder_at_a_time_while_leaders_die(start: Start) -> None:
    nodes = cluster(start, 3)
    guarded, failed = Guarded(), list[BaseException]()

    def work() -> None:
        try:
            with Client([address(node) for node in nodes], timeout=30) as client:
                for _ in range(8):
                    with client.lock("jobs", ttl=20) as lock:
                        guarded.enter(lock.token)
                        time.sleep(0.02)
                        lock.check()
                        guarded.leave()
        except BaseException as error:
            failed.append(error)

    workers = [threading.Thread(target=work) for _ in range(4)]
    for worker in workers:
        worker.start()
    eventually(lambda: len(guarded.tokens) > 5, True)
    leader = leading(nodes)
    leader.end(signal.SIGKILL)
    for worker in workers:
        worker.join(120)
    assert not failed
    assert len(guarded.tokens) == 32
    left = [node for node in nodes if node is not leader]
    digests = [node.ask("GET", "/hashkv").json for node in left]
    assert len({each["digest"] for each in digests if each["index"] == digests[0]["index"]}) == 1


def test_a_follower_forwards_a_batch_of_lock_renewals_to_the_leader(start: Start) -> None:
    nodes = cluster(start, 2, "--groups", "2", "--on-follower", "forward")
    with Client([address(node) for node in nodes], PATIENCE_S) as client:
        tokens = {name: client._ask(locks.ask(name, "me", 600, 0, "", name), PATIENCE_S).token for name in "abc"}
        client.unlock("b")
        call = locks.renew_several([locks.renew(name, "me", 3600, token) for name, token in tokens.items()])
        for node in nodes:
            first, revoked, last = client._run(call, address(node), PATIENCE_S)
            assert (first.token, type(revoked), last.token) == (tokens["a"], LockLost, tokens["c"])
        assert [client.lock_state(name).holder.ttl > 600 for name in "abc"] == [True, False, True]


def test_a_waiter_gets_the_lock_of_a_killed_holder_after_the_ttl(start: Start) -> None:
    node = start("n1")
    script = (
        "import sys, time; from dkv.client import Client\n"
        "with Client(sys.argv[1]).lock('jobs', ttl=2, label='mortal') as lock:\n"
        "    print(lock.token, flush=True); time.sleep(60)"
    )
    mortal = subprocess.Popen([sys.executable, "-c", script, address(node)], stdout=subprocess.PIPE, text=True)
    try:
        assert mortal.stdout is not None
        token = int(mortal.stdout.readline())
        with Client(address(node), timeout=30) as client:
            with pytest.raises(Locked, match="mortal"), client.lock("jobs", timeout=0):
                pytest.fail("entered without the lock")
            time.sleep(2.5)  # longer than its time to live: it renews
            holder = client.election("jobs").leader()
            assert holder is not None
            assert (holder.label, holder.token) == ("mortal", token)
            mortal.kill()
            with client.lock("jobs", ttl=5, timeout=30) as lock:
                assert lock.token > token
            assert client.election("jobs").leader() is None
    finally:
        mortal.kill()
        mortal.communicate()


def test_async_tasks_keep_their_lock_while_the_event_loop_is_blocked_beyond_the_ttl(start: Start) -> None:
    node = start("n1")

    async def work() -> list[int]:
        async with AsyncClient(address(node), timeout=30) as client:

            async def hold() -> int:
                async with client.lock("jobs", ttl=1.5) as lock:
                    time.sleep(2)  # noqa: ASYNC251 - the point of it: the loop renews nothing meanwhile
                    return lock.token

            return await asyncio.gather(hold(), hold())

    tokens = asyncio.run(work())
    assert tokens[0] != tokens[1]


def test_a_lock_that_cannot_be_renewed_calls_the_loss_callback_and_raises_an_error(start: Start) -> None:
    node = start("n1")
    told = threading.Event()
    with Client(address(node), timeout=5) as client:
        lock = client.lock("jobs", ttl=1, on_lost=told.set)
        lock.__enter__()
        os.kill(node.child.pid, signal.SIGSTOP)
        assert told.wait(30)
        assert not lock.is_held
        os.kill(node.child.pid, signal.SIGCONT)
        with pytest.raises(LockLost, match="could not be renewed"):
            lock.__exit__(None, None, None)


# The command


class Command:
    """``dkv lock`` at one node."""

    def __init__(self, node: Process) -> None:
        self._base = [sys.executable, "-m", "dkv", "lock", "-n", address(node)]

    def begin(self, *arguments: str, under: tuple[str, ...] = ()) -> subprocess.Popen[str]:
        """In a session of its own, so without a terminal."""
        pipe, words = subprocess.PIPE, [*under, *self._base, *arguments]
        return subprocess.Popen(words, stdin=pipe, stdout=pipe, stderr=pipe, text=True, start_new_session=True)

    def run(self, *arguments: str) -> tuple[int, str, str]:
        child = self.begin(*arguments)
        out, err = child.communicate(timeout=60)
        return child.returncode, out, err


@pytest.mark.real_starts
def test_dkv_lock_runs_a_command_under_the_lock_and_returns_its_exit_code(start: Start, tmp_path, monkeypatch) -> None:
    unreadable = tmp_path / "unreadable"  # as root's folders are after `su`
    unreadable.mkdir(mode=0o600)
    monkeypatch.setenv("PATH", str(unreadable), prepend=":")
    node = start("n1")
    command = Command(node)
    code, token, err = command.run("jobs", "--", "sh", "-c", "echo $DKV_LOCK_TOKEN; exit 7")
    assert (code, err) == (7, "")
    assert command.run("jobs", "--", "no-such-program")[0] == 127
    holding = command.begin("jobs", "--label", "me")
    assert holding.stdout is not None
    assert int(holding.stdout.readline()) > int(token)
    code, _, err = command.run("jobs", "--wait", "0", "--", "echo", "never")
    assert code == 1
    assert "held by 'me'" in err
    waiting = command.begin("jobs", "--", "echo", "never")
    eventually(lambda: node.ask("GET", "/v1/locks/jobs").json["waiting"], 1)
    waiting.terminate()
    assert waiting.communicate(timeout=60)[0] == ""
    assert waiting.returncode == 128 + signal.SIGTERM
    assert node.ask("GET", "/v1/locks/jobs").json["waiting"] == 0, "it has left the queue"
    holding.send_signal(signal.SIGINT)
    holding.communicate(timeout=60)
    assert holding.returncode == 0
    assert node.ask("GET", "/v1/locks/jobs").json["holder"] is None


@pytest.mark.real_starts
def test_a_job_under_dkv_lock_gets_its_callers_environment_and_descriptors(start: Start) -> None:
    command = Command(start("n1"))
    job = ("sh", "-c", "env | grep -v ^DKV_LOCK_ | sort; ls /dev/fd; echo kept >&7")
    for locale in ((), ("LC_CTYPE=C",)):
        as_cron = ("env", "-i", f"PATH={os.environ['PATH']}", *locale, "sh", "-c", 'exec "$@" 7>&1', "sh")
        alone = subprocess.check_output([*as_cron, *job], text=True, timeout=60)
        assert command.begin("jobs", "--", *job, under=as_cron).communicate(timeout=60) == (alone, "")


@pytest.mark.real_starts
def test_the_lock_command_forwards_signals_to_its_job_and_stops_the_job_if_the_lock_is_lost(start: Start) -> None:
    node = start("n1")
    command = Command(node)
    script = "trap 'echo told; exit 5' USR1; echo ready; while :; do sleep 0.1; done"
    child = command.begin("jobs", "--", "sh", "-c", script)
    assert child.stdout is not None
    assert child.stdout.readline() == "ready\n"
    child.send_signal(signal.SIGUSR1)
    assert child.communicate(timeout=60)[0] == "told\n"
    assert child.returncode == 5
    child = command.begin("jobs", "--ttl", "2", "--timeout", "1", "--", "sh", "-c", "echo ready; sleep 60; echo never")
    assert child.stdout is not None
    assert child.stdout.readline() == "ready\n"
    os.kill(node.child.pid, signal.SIGSTOP)
    out, err = child.communicate(timeout=30)
    os.kill(node.child.pid, signal.SIGCONT)
    assert (child.returncode, out) == (1, "")
    assert "LOCK_LOST" in err


STUBBORN = "trap '' TERM; setsid -f sh -c 'echo $$; exec sleep 100'; sleep 100"
"""A job that does not end when it is asked to, with a child that has left its session and lost its parent."""


@pytest.mark.parametrize("fate", ["cut off", "killed", "stopped", "its watchdog is killed"])
@pytest.mark.real_starts
def test_a_job_and_its_child_processes_are_dead_before_the_next_holder_gets_the_lock(start: Start, fate: str) -> None:
    node = start("n1")
    runner = Command(node).begin("jobs", "--ttl", "4", "--", "sh", "-c", STUBBORN)
    assert runner.stdout is not None
    worker = psutil.Process(int(runner.stdout.readline()))
    (watchdog,) = psutil.Process(runner.pid).children()
    if fate == "cut off":
        os.kill(node.child.pid, signal.SIGSTOP)
        runner.wait(60)
        os.kill(node.child.pid, signal.SIGCONT)
    elif fate == "its watchdog is killed":
        watchdog.kill()
    else:
        os.killpg(runner.pid, signal.SIGKILL if fate == "killed" else signal.SIGSTOP)
    with Client(address(node), timeout=30) as client, client.lock("jobs", timeout=60):
        assert not worker.is_running() or worker.status() == psutil.STATUS_ZOMBIE
    runner.send_signal(signal.SIGCONT)
    _, err = runner.communicate(timeout=60)
    assert (runner.returncode, "LOCK_LOST" in err) == ((-signal.SIGKILL, False) if fate == "killed" else (1, True))


@pytest.mark.real_starts
def test_dkv_lock_survives_a_window_resize_and_a_sighup_under_nohup(start: Start) -> None:
    node = start("n1")
    holding = Command(node).begin("jobs")
    assert holding.stdout is not None
    assert holding.stdout.readline()
    waiting = Command(node).begin("jobs", "--", "sh", "-c", "echo ready; read word; echo $word", under=("nohup",))
    eventually(lambda: node.ask("GET", "/v1/locks/jobs").json["waiting"], 1)
    for process in (holding, waiting):
        process.send_signal(signal.SIGWINCH)
    waiting.send_signal(signal.SIGHUP)
    assert Command(node).run("jobs", "--wait", "0", "--", "true")[0] == 1
    assert (holding.poll(), node.ask("GET", "/v1/locks/jobs").json["waiting"]) == (None, 1)
    holding.terminate()
    holding.communicate(timeout=60)
    assert waiting.stdout is not None
    assert waiting.stdout.readline() == "ready\n"
    for process in (psutil.Process(waiting.pid), *psutil.Process(waiting.pid).children(recursive=True)):
        process.send_signal(signal.SIGHUP)
    assert (waiting.communicate("done\n", timeout=60)[0], waiting.returncode) == ("done\n", 0)


def test_a_job_under_dkv_lock_can_read_from_the_terminal_although_its_stdin_is_a_pipe(start: Start) -> None:
    keyboard, terminal = pty.openpty()
    at_terminal = ("sh", "-c", f'exec 3<>{os.ttyname(terminal)}; exec "$@"', "sh")
    job = Command(start("n1")).begin("jobs", "--", "sh", "-c", "read word </dev/tty; echo $word", under=at_terminal)
    os.write(keyboard, b"secret\n")
    try:
        assert (job.communicate(timeout=60)[0], job.returncode) == ("secret\n", 0)
    finally:
        os.close(keyboard)
        os.close(terminal)


def test_the_lock_command_waits_through_an_outage_and_the_unlock_command_stops_its_job(start: Start, tmp_path) -> None:
    node = start("n1", rest=f"127.0.0.1:{free_pair()[0]}")
    rest, began = address(node), tmp_path / "began"
    held = node.settled("PUT", "/v1/locks/jobs?id=dead&ttl=3600").json["token"]
    assert node.end() == 0
    words = ["lock", "jobs", "-n", rest, "--ttl", "6", "--", "sh", "-c", f"touch {began}; exec sleep 250"]
    with subprocess.Popen(
        [sys.executable, "-m", "dkv", *words], stdin=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True
    ) as standby:
        try:
            assert "no node serves lock 'jobs'; still waiting" in standby.stderr.readline()
            node = start("n1", rest=rest)
            eventually(lambda: node.settled("GET", "/v1/locks/jobs").json["waiting"], 1)
            assert f"token {held} is not renewed any more" in dkv("unlock", "jobs", "-n", rest).stdout
            dkv("unlock", "jobs", "-n", rest, "--now", code=2)
            assert "changed hands" in dkv("unlock", "jobs", "-n", rest, "--now", "--token", held + 1, code=1).stderr
            assert not began.exists()
            assert "may still be running" in dkv("unlock", "jobs", "-n", rest, "--now", "--token", held).stderr
            eventually(began.exists, True)
            dkv("unlock", "jobs", "-n", rest)
            assert standby.wait(PATIENCE_S) == 1
        finally:
            standby.kill()
    assert dkv("unlock", "jobs", "-n", rest).stdout == "ok, the lock was free\n"
