"""A small program that kills its parent's other child processes when the parent exits, with their descendants.

It replaces Linux's parent-death signal on other operating systems. On Linux it is used only where that signal does not
reach all processes: for users' services, and for nodes that a wrapper script starts.

A child registers by writing its pid to this program's standard input before it calls exec. Only the parent keeps that
pipe open, so the input ends when the parent exits, for whatever reason. psutil identifies a process by its pid and its
start time, so a process that reuses a pid is never killed. The program is run by its path and imports nothing from the
testbed.
"""

import os
import signal
import sys
from contextlib import suppress

import psutil


def _kill_tree(root: psutil.Process) -> None:
    descendants = root.children(recursive=True)
    if os.getpgid(root.pid) == root.pid:  # Its group also has the workers whose own parent has ended.
        os.killpg(root.pid, signal.SIGKILL)
    for process in (root, *descendants):
        with suppress(psutil.Error):
            process.kill()


def main() -> None:
    children: list[psutil.Process] = []
    for line in sys.stdin.buffer:
        with suppress(psutil.Error):  # The child has ended already.
            children = [*(child for child in children if child.is_running()), psutil.Process(int(line))]
    for child in filter(psutil.Process.is_running, children):
        with suppress(psutil.Error, OSError):
            _kill_tree(child)


if __name__ == "__main__":
    main()
