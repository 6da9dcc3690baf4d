"""A process that kills its parent's other children when the parent ends, for systems whose kernel cannot.

Each child writes its id to this program's standard input before it begins. Only the parent keeps that pipe open, so the
input ends when the parent does, in whatever way. psutil knows a process by its id and its start, and so never kills one
that got a recycled id. The program runs by its path and imports nothing of ours.
"""

from __future__ import annotations

import sys
from contextlib import suppress

import psutil


def main() -> None:
    children: list[psutil.Process] = []
    for line in sys.stdin.buffer:
        with suppress(psutil.Error):  # It has ended already.
            children = [*(child for child in children if child.is_running()), psutil.Process(int(line))]
    for child in children:
        with suppress(psutil.Error):
            child.kill()


if __name__ == "__main__":
    main()
