"""This module runs a contender's load generator in a process of its own: a job goes in, a result comes out.

The run itself would take the time that a loop needs to send and to read clocks; and a process tells what it used.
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

from dkv_harness.cluster.process import die_with_parent, module_command, without_settings
from dkv_harness.errors import HarnessError

SLACK_S = 60.0
"""The time that a generator gets beyond its load: to start, connect, await the last answers and write its result."""

Job = TypeVar("Job", bound=msgspec.Struct)


class LoadResult(msgspec.Struct, frozen=True, kw_only=True):
    """What a generator of load counted in one block, whichever it was.

    ``completed``, ``failed``: operations. ``cpu_s``: the generator's own. ``latencies``: microseconds → how many
    requests took so long. ``late``: what an open loop says if it fell behind its own intention, "" otherwise.
    ``error``: why there was no load at all, "" otherwise; nobody but ``run`` sees one.
    """

    duration_s: float = 0.0
    completed: int = 0
    failed: int = 0
    replies: int = 0
    """What the servers' own counter must have grown by, at least."""
    cpu_s: float = 0.0
    latencies: dict[int, int] = {}
    late: str = ""
    error: str = ""


async def run(module: str, job: msgspec.Struct, duration_s: float) -> LoadResult:
    """Have ``python -m module`` do the job. Raises HarnessError."""
    told = await output_of(module, module_command(module), msgspec.msgpack.encode(job), duration_s)
    counted = msgspec.msgpack.decode(told, type=LoadResult)
    if counted.error:
        raise HarnessError(counted.error)
    return counted


async def output_of(name: str, command: Sequence[str], stdin: bytes, duration_s: float) -> bytes:
    """Run a program that makes load for about so long. Raises HarnessError unless it ends well."""
    async with started(command) as process:
        return await finish(name, process, stdin, duration_s)


@asynccontextmanager
async def started(command: Sequence[str]) -> AsyncIterator[asyncio.subprocess.Process]:
    """Start a generator with three pipes. It is killed when the block ends, or when this process dies."""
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
    """Send a generator the rest of its input, and return the rest of its output. Raises HarnessError unless it ends
    well."""
    try:
        async with asyncio.timeout(duration_s + SLACK_S):
            told, errors = await process.communicate(stdin)
    except TimeoutError:
        raise HarnessError(f"{name} did not end within {duration_s + SLACK_S:g} s") from None
    if process.returncode:
        said = errors.decode(errors="replace").strip()[-2000:] or "nothing"
        raise HarnessError(f"{name} ended with {process.returncode} and left no report; it said: {said}")
    return told


def serve(kind: type[Job], work: Callable[[Job], Awaitable[LoadResult]]) -> None:
    """Do one job in the generator's process. The garbage collector is off, since it would stall all connections at
    once."""
    job = msgspec.msgpack.decode(sys.stdin.buffer.read(), type=kind)
    gc.collect()
    gc.disable()
    try:
        report = uvloop.run(_working(work, job))
    except OSError as error:
        report = LoadResult(error=f"no load: {str(error) or 'the servers did not answer in time'}")
    sys.stdout.buffer.write(msgspec.msgpack.encode(report))


async def _working(work: Callable[[Job], Awaitable[LoadResult]], job: Job) -> LoadResult:
    return await work(job)


def cpu_s() -> float:
    """Processor time that this process has used."""
    used = resource.getrusage(resource.RUSAGE_SELF)
    return used.ru_utime + used.ru_stime


def divided(total: int, parts: int) -> list[int]:
    """Split ``total`` into parts as evenly as possible; the first parts are the larger ones."""
    share, rest = divmod(total, parts)
    return [share + (number < rest) for number in range(parts)]
