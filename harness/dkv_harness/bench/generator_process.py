"""Runs a load generator in a separate process, which reads a job on stdin and writes its result to stdout.

In the benchmark's own process, other work would delay the generator's sending and timing. A separate process can also
report its own CPU time.
"""

from __future__ import annotations

import asyncio
import gc
import os
import resource
import subprocess
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from typing import TypeVar

import msgspec
import uvloop

from dkv_harness.cluster.process import die_with_parent, module_command, without_settings, write_output
from dkv_harness.errors import HarnessError

SLACK_S = 60.0
"""The time that a generator gets beyond its load: to start, connect, await the last replies and write its result."""

Job = TypeVar("Job", bound=msgspec.Struct)


class LoadResult(msgspec.Struct, frozen=True, kw_only=True):
    """What a load generator measured in one period of load.

    - ``completed``, ``failed``: numbers of operations.
    - ``cpu_s``: the generator's own CPU time.
    - ``latencies``: maps a latency in µs to the number of requests with it.
    - ``late``: a message if an open loop fell behind its schedule, else "".
    - ``error``: why no load could be sent, else "". ``run`` raises it, so its callers never see one.
    """

    duration_s: float = 0.0
    completed: int = 0
    failed: int = 0
    replies: int = 0
    """The replies that the generator received. The servers' own counter must have grown by at least this."""
    cpu_s: float = 0.0
    latencies: dict[int, int] = {}
    late: str = ""
    error: str = ""


async def run(module: str, job: msgspec.Struct, duration_s: float) -> LoadResult:
    """Run the job in ``python -m module``, and return its result. Raises HarnessError."""
    output = await output_of(module, module_command(module), msgspec.msgpack.encode(job), duration_s)
    counted = msgspec.msgpack.decode(output, type=LoadResult)
    if counted.error:
        raise HarnessError(counted.error)
    return counted


async def output_of(name: str, command: Sequence[str], stdin: bytes, duration_s: float) -> bytes:
    """Run a program that sends load for ``duration_s``, and return its output. Raises HarnessError if it fails."""
    async with started(command) as process:
        return await finish(name, process, stdin, duration_s)


@asynccontextmanager
async def started(command: Sequence[str]) -> AsyncIterator[asyncio.subprocess.Process]:
    """Start a generator with pipes for its standard streams. It is killed on exit, or when this process dies."""
    process = await asyncio.create_subprocess_exec(
        *command,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        env=without_settings(os.environ),
        preexec_fn=die_with_parent(os.getpid()),
    )
    try:
        yield process
    finally:
        with suppress(ProcessLookupError):
            process.kill()
        await process.wait()


async def finish(
    name: str, process: asyncio.subprocess.Process, stdin: bytes | None = None, duration_s: float = 0
) -> bytes:
    """Send a generator the rest of its input, wait for it to exit, and return the rest of its output.

    Raises HarnessError if it fails, or runs longer than ``duration_s`` plus SLACK_S.
    """
    try:
        async with asyncio.timeout(duration_s + SLACK_S):
            output, errors = await process.communicate(stdin)
    except TimeoutError:
        raise HarnessError(f"{name} did not end within {duration_s + SLACK_S:g} s") from None
    if process.returncode:
        said = errors.decode(errors="replace").strip()[-2000:] or "nothing"
        raise HarnessError(f"{name} ended with {process.returncode} and left no report; it said: {said}")
    return output


def serve(kind: type[Job], work: Callable[[Job], Awaitable[LoadResult]]) -> None:
    """In the generator's process: read a job from stdin, run ``work``, and write the result to stdout.

    The garbage collector is disabled, since a collection would stall all connections at once.
    """
    job = msgspec.msgpack.decode(sys.stdin.buffer.read(), type=kind)
    gc.collect()
    gc.disable()
    try:
        report = uvloop.run(_as_coroutine(work, job))
    except OSError as error:
        report = LoadResult(error=f"no load: {str(error) or 'the servers did not answer in time'}")
    write_output(msgspec.msgpack.encode(report))


async def _as_coroutine(work: Callable[[Job], Awaitable[LoadResult]], job: Job) -> LoadResult:
    return await work(job)


def cpu_s() -> float:
    """Return the CPU time that this process has used."""
    used = resource.getrusage(resource.RUSAGE_SELF)
    return used.ru_utime + used.ru_stime


def divided(total: int, parts: int) -> list[int]:
    """Split ``total`` into parts as evenly as possible; the first parts are the larger ones."""
    share, rest = divmod(total, parts)
    return [share + (number < rest) for number in range(parts)]
