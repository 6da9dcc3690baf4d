"""A loopback of its own for each worker of pytest, so that their clusters do not meet on a port. It takes root."""

from __future__ import annotations

import ctypes
import os
import subprocess
import sys
from functools import cache

CLONE_NEWNET = 0x40000000


def enter() -> None:
    """For this thread, and the threads and processes that it starts. ``os.unshare`` came with Python 3.12."""
    if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True, timeout=60)


@cache
def can_be_had() -> bool:
    return subprocess.run([sys.executable, "-P", __file__], capture_output=True, timeout=120).returncode == 0


if __name__ == "__main__":
    enter()
