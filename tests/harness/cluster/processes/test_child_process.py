"""A child gets its job, answers, and ends: when it is told to, when it is late, and when its parent dies."""

import os
import subprocess
import sys
import time
from pathlib import Path

import msgspec
import psutil
import pytest
from dkv_harness.cluster.processes.child_process import ChildLost, ChildProcess, Parent
from dkv_harness.errors import Refused

pytestmark = [pytest.mark.slow, pytest.mark.real_starts]
ROOT = Path(__file__).parents[4]


class Job(msgspec.Struct):
    order: str
    text: str = ""


def work(job: Job, parent: Parent) -> None:
    print("an adapter's chatter")
    if job.order == "refuse":
        raise Refused("no node answers")
    if job.order == "fail":
        raise KeyError("a defect")
    if job.order != "hang":
        parent.send(job)
        while (number := parent.receive(int)) is not None:
            parent.send(2 * number)
    if job.order == "tidy":
        Path(job.text).write_text("restored")
    if job.order != "echo":
        time.sleep(600)


@pytest.fixture(autouse=True)
def importable(monkeypatch):
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join([str(ROOT), os.environ.get("PYTHONPATH", "")]))


@pytest.mark.asyncio
@pytest.mark.parametrize("on_loop", [False, True])
async def test_a_child_process_receives_a_job_larger_than_the_pipe_buffer(on_loop):
    async def receive(kind):
        return await child.receive_async(kind) if on_loop else child.receive(kind)

    job = Job("echo", "line\n" * 200_000)
    child = ChildProcess("the child", work, job, is_quiet=True)
    try:
        assert await receive(Job) == job
        child.send(1, 2)
        child.close_input()
        assert [await receive(int), await receive(int)] == [2, 4]
        with pytest.raises(ChildLost, match="the child ended with exit code 0"):
            await receive(int)
    finally:
        child.end()


@pytest.mark.parametrize(
    ("order", "start_s", "error", "text"),
    [
        ("refuse", 60, Refused, "^no node answers$"),
        ("fail", 60, ChildLost, "(?s)^the child ended with exit code 1; it said: .*KeyError: 'a defect'"),
        ("hang", 0.1, ChildLost, "^the child did not answer within 0.1 s, and was killed$"),
    ],
)
def test_the_parent_gets_an_explanatory_error_if_the_child_sends_no_first_message(order, start_s, error, text):
    child = ChildProcess("the child", work, Job(order), start_s=start_s, is_quiet=True)
    with pytest.raises(error, match=text):
        child.receive(Job)
    child.end()
    assert child.exit_code is not None


def test_a_child_process_cleans_up_and_exits_when_its_parent_is_killed(tmp_path):
    script = f"""
from {__name__} import *
child = ChildProcess("the child", work, Job("tidy", {str(tmp_path / "note")!r}), grace_s=2, is_quiet=True)
child.receive(Job)
print(child.pid, flush=True)
input()
"""
    with subprocess.Popen([sys.executable, "-c", script], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as parent:
        child = psutil.Process(int(parent.stdout.readline()))
        parent.kill()
    for _ in range(600):
        if not child.is_running() or child.status() == psutil.STATUS_ZOMBIE:
            break
        time.sleep(0.1)
    else:
        child.kill()
        pytest.fail("the child outlived its parent")
    assert (tmp_path / "note").read_text() == "restored"
