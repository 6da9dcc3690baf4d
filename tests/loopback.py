"""A loopback of its own for each worker of pytest, so that their clusters do not meet on a port. It takes root."""

from __future__ import annotations

import subprocess
import sys
from functools import cache

from dkv.runtime.linux import unshare_network


def enter() -> None:
    """For this thread, and the threads and processes that it starts."""
    unshare_network()
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True, timeout=60)


@cache
def can_be_had() -> bool:
    return subprocess.run([sys.executable, "-P", __file__], capture_output=True, timeout=120).returncode == 0


if __name__ == "__main__":
    enter()
