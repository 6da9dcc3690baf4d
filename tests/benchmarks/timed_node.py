"""``python -m tests.benchmarks.timed_node FOLDER serve …``: a real node that times the passes of its own loop.

A timer is due every millisecond, so what lies between two of its calls is at least one whole pass. The loop thread's
processor time for it does not grow while other programs have the processor; the wall clock also shows waits for a disk.
"""

from __future__ import annotations

import asyncio
import os
import sys
import time
from pathlib import Path
from typing import NamedTuple, TextIO
from unittest import mock

import uvloop

from dkv.cli.main import program

EVERY_S = 0.001


class Pass(NamedTuple):
    """``end_s`` is of ``time.monotonic``, which all processes share."""

    end_s: float
    wall_s: float
    processor_s: float


def passes(folder: Path, pid: int) -> list[Pass]:
    """Those that the node with this process id has written so far."""
    whole_lines = (folder / str(pid)).read_text().split("\n")[:-1]
    return [Pass(*map(float, line.split())) for line in whole_lines]


def _tick(loop: asyncio.AbstractEventLoop, out: TextIO, before_s: float, spent_before_s: float) -> None:
    now_s, spent_s = time.monotonic(), time.thread_time()
    out.write(f"{now_s:.6f} {now_s - before_s:.6f} {spent_s - spent_before_s:.6f}\n")
    loop.call_later(EVERY_S, _tick, loop, out, now_s, spent_s)


def main() -> None:
    loop = uvloop.new_event_loop()
    with Path(sys.argv[1], str(os.getpid())).open("w") as out, mock.patch("uvloop.new_event_loop", return_value=loop):
        _tick(loop, out, time.monotonic(), time.thread_time())
        program(args=sys.argv[2:], prog_name="dkv")


if __name__ == "__main__":
    main()
