"""A helper process that kills its parent's other children when the parent ends, where the kernel cannot (not Linux).

Each child writes its pid to this program's standard input before it calls exec. Only the parent keeps that pipe open,
so the input ends when the parent does, in whatever way. psutil identifies a process by its pid and its start time, and
so never kills one that got a recycled pid. The program is run by its path and imports nothing from the testbed.

On Linux it is used only for nodes that run below a wrapper, whose pids the parent writes.
"""

from __future__ import annotations

import sys
from contextlib import suppress

import psutil


def main() -> None:
    children: list[psutil.Process] = []
    for line in sys.stdin.buffer:
        with suppress(psutil.Error):  # The child has ended already.
            children = [*(child for child in children if child.is_running()), psutil.Process(int(line))]
    for child in children:
        with suppress(psutil.Error):
            child.kill()


if __name__ == "__main__":
    main()
