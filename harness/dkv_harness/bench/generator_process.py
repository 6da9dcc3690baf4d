"""Runs a load generator in a separate process, and brings back its ``LoadResult``.

In the benchmark's own process, other work would delay the generator's sending and timing. A separate process can also
report its own CPU time.
"""

import asyncio
import gc
import os
import resource
import subprocess
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from typing import Any

import msgspec
import uvloop

from dkv_harness.cluster.processes.child_process import ChildProcess, Parent, death
from dkv_harness.cluster.processes.process import die_with_parent, without_settings
from dkv_harness.errors import HarnessError

SLACK_S = 60.0
"""The time that a load generator's process may run beyond the duration of its load.

It needs that time to start, connect, await the last replies and write its result.
"""

NAME = "the load generator"


class LoadResult(msgspec.Struct, frozen=True, kw_only=True):
    """What a load generator measured in one period of load.

    - ``completed``, ``failed``: numbers of operations.
    - ``cpu_s``: the generator's own CPU time.
    - ``latencies``: maps a latency in µs to the number of requests with it.
    - ``late``: a message if an open loop fell behind its schedule, else "".
    """

    duration_s: float = 0.0
    completed: int = 0
    failed: int = 0
    replies: int = 0
    """The replies that the generator received. The servers' own counter must have grown by at least this."""
    cpu_s: float = 0.0
    latencies: dict[int, int] = {}
    late: str = ""


async def run[Job](generate: Callable[[Job, Parent], None], job: Job, duration_s: float) -> LoadResult:
    """Run the load generator ``generate`` in a new process, and return its result. Raises HarnessError.

    ``generate`` must send the result by calling ``report``.
    """
    return await run_for(LoadResult, generate, job, duration_s)


async def run_for[Result, Job](
    kind: type[Result], generate: Callable[[Job, Parent], None], job: Job, duration_s: float
) -> Result:
    """Like ``run``, for a generator whose result has the type ``kind``."""
    child = ChildProcess(NAME, generate, job, start_s=duration_s + SLACK_S, is_quiet=True)
    try:
        return await child.receive_async(kind)
    finally:
        child.end()


def report(load: Coroutine[Any, Any, object], parent: Parent) -> None:
    """In the generator's process: run the load, and send its result.

    The garbage collector is disabled, since a collection would stall all connections at once.
    """
    gc.collect()
    gc.disable()
    try:
        parent.send(uvloop.run(load))
    except OSError as error:
        raise HarnessError(f"no load: {str(error) or 'the servers did not answer in time'}") from error


async def output_of(name: str, command: Sequence[str], duration_s: float) -> bytes:
    """Run a program that sends load for ``duration_s``, and return its output. Raises HarnessError if it fails.

    Use this instead of ``run`` for a program from another build of dkv, which cannot use the testbed's
    ``ChildProcess``.
    """
    process = await asyncio.create_subprocess_exec(
        *command,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        env=without_settings(os.environ),
        preexec_fn=die_with_parent(os.getpid()),
    )
    try:
        output, errors = await asyncio.wait_for(process.communicate(), duration_s + SLACK_S)
    except TimeoutError:
        raise HarnessError(f"{name} did not end within {duration_s + SLACK_S:g} s") from None
    finally:
        with suppress(ProcessLookupError):
            process.kill()
        await process.wait()
    if process.returncode:
        raise HarnessError(death(name, process.returncode, errors))
    return output


def cpu_s() -> float:
    """Return the CPU time that this process has used."""
    used = resource.getrusage(resource.RUSAGE_SELF)
    return used.ru_utime + used.ru_stime


def divided(total: int, parts: int) -> list[int]:
    """Split ``total`` into parts as evenly as possible; the first parts are the larger ones."""
    share, rest = divmod(total, parts)
    return [share + (number < rest) for number in range(parts)]
