"""What happens to the other processes of a node's script, such as a pipe for its log. The node is a shell."""

import asyncio
import gzip
import signal
from contextlib import asynccontextmanager
from pathlib import Path

import psutil
import pytest
from dkv_harness.cluster.processes import node_process
from dkv_harness.cluster.processes.node_process import Child

from tests.harness.systems.real_nodes import PATIENCE_S, is_gone
from tests.waiting import until

pytestmark = pytest.mark.asyncio

NODE = "echo started >&2; echo $$ >lock; exec sleep 300"
SLOW_LOG_PIPE = "2> >(log=$(cat); sleep 0.2; gzip <<<$log >log.gz)"
"""Writes the log only some time after the node has ended, so that an early signal always destroys it."""


@pytest.fixture(autouse=True)
def long_grace(monkeypatch):
    monkeypatch.setattr(node_process, "LEFTOVER_GRACE_S", PATIENCE_S)


@asynccontextmanager
async def started(folder: Path, script: str):
    child = Child("n1", folder / "log", folder / "out", str(folder), {})
    loop = asyncio.get_running_loop()
    loop.add_signal_handler(signal.SIGCHLD, child.reap)
    child.start(["bash", "-c", script], lambda _: None, folder / "lock")
    try:
        yield child
    finally:
        child.signal(signal.SIGKILL)
        await until(lambda: not child.running)
        loop.remove_signal_handler(signal.SIGCHLD)


async def until_node_is_found(child: Child) -> None:
    await asyncio.wait_for(child._search, PATIENCE_S)


def log_in(folder: Path) -> bytes:
    return gzip.decompress((folder / "log.gz").read_bytes())


@pytest.mark.parametrize(
    ("script", "number"),
    [
        (f"exec sh -c '{NODE}' {SLOW_LOG_PIPE}", signal.SIGTERM),
        (f"exec sh -c '{NODE}' {SLOW_LOG_PIPE}", signal.SIGKILL),
        (f"sh -c '{NODE}' {SLOW_LOG_PIPE}; exit $?", signal.SIGTERM),
        (f"sh -c '{NODE}' {SLOW_LOG_PIPE}; exit $?", signal.SIGKILL),
    ],
    ids=["stopped", "killed", "stopped below a wrapper", "killed below a wrapper"],
)
async def test_a_log_pipe_writes_its_remaining_output_after_the_node_is_signalled(tmp_path, script, number):
    async with started(tmp_path, script) as child:
        await until_node_is_found(child)
        child.signal(number)
        await until(lambda: not child.running)
    assert child.exit_code == -number
    assert log_in(tmp_path) == b"started\n"


async def test_the_log_pipe_keeps_the_error_of_a_node_that_does_not_start(tmp_path):
    async with started(tmp_path, f"exec sh -c 'echo no such flag >&2; exit 64' {SLOW_LOG_PIPE}") as child:
        await until(lambda: not child.running)
    assert child.exit_code == 64
    assert log_in(tmp_path) == b"no such flag\n"


async def test_a_process_that_outlasts_the_grace_period_is_killed(tmp_path, monkeypatch):
    monkeypatch.setattr(node_process, "LEFTOVER_GRACE_S", 0.1)
    async with started(tmp_path, f"sleep 300 & {NODE}") as child:
        await until_node_is_found(child)
        (leftover,) = psutil.Process(child.pid).children()
        assert await child.stop(PATIENCE_S)
    await until(lambda: is_gone(leftover))


@pytest.mark.parametrize("victim", ["wrapper", "node"])
async def test_killing_either_the_wrapper_script_or_the_node_ends_both(tmp_path, victim):
    async with started(tmp_path, f"sh -c '{NODE}'; exit $?") as child:
        await until_node_is_found(child)
        node = psutil.Process(child.pid)
        (node.parent() if victim == "wrapper" else node).kill()
        await until(lambda: not child.running)
    assert is_gone(node)
    assert child.exit_code == -signal.SIGKILL


async def test_resuming_a_node_also_resumes_the_other_processes_paused_with_it(tmp_path, monkeypatch):
    monkeypatch.setattr(node_process, "LEFTOVER_GRACE_S", 0)
    async with started(tmp_path, "sleep 300 & exec sleep 300") as child:
        await until(psutil.Process(child.pid).children)
        (other,) = psutil.Process(child.pid).children()
        child.signal(signal.SIGSTOP)
        await until(lambda: other.status() == psutil.STATUS_STOPPED)
        (tmp_path / "lock").write_text(str(child.pid))
        await until_node_is_found(child)
        child.signal(signal.SIGCONT)
        await until(lambda: other.status() != psutil.STATUS_STOPPED)
