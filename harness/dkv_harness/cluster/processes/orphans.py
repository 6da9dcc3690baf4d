"""A small program that kills its parent's other child processes when the parent exits.

It replaces Linux's parent-death signal on other operating systems. On Linux it is used only for nodes that a wrapper
script starts, and the parent registers their pids.

A child registers by writing its pid to this program's standard input before it calls exec. Only the parent keeps that
pipe open, so the input ends when the parent exits, for whatever reason. psutil identifies a process by its pid and its
start time, so a process that reuses a pid is never killed. The program is run by its path and imports nothing from the
testbed.
"""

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
