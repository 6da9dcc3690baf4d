"""A loopback of its own for each worker of pytest, so that their clusters do not meet on a port.

A worker of root enters a network namespace itself. Any other needs a user namespace first, which a process with threads
cannot enter, so that worker is launched inside both.
"""

import os
import shutil
import subprocess
import sys
from functools import cache
from typing import Literal

from dkv_harness.runtime.linux import unshare_network

LAUNCHER = (
    *("unshare", "--map-current-user", "--keep-caps", "--net"),
    *("sh", "-c", 'PATH="$PATH:/usr/sbin:/sbin" ip link set lo up && exec "$@"', "sh"),
    *("setpriv", "--inh-caps=-all", "--ambient-caps=-all"),
)
"""The prefix of a command. The user keeps the same id and gains no capability, so tests see what that user would."""
NEEDS = (
    "iproute2, util-linux and the right to make namespaces "
    "(Ubuntu: `sudo sysctl -w kernel.apparmor_restrict_unprivileged_userns=0`)"
)


def enter() -> None:
    """For this thread, and the threads and processes that it starts."""
    unshare_network()
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True, timeout=60)


@cache
def way() -> Literal["enter", "launch"] | None:
    """Whether ``enter`` works here, or else ``LAUNCHER``. Root is never launched: it would lose its other rights."""
    if succeeds(sys.executable, "-P", __file__):
        return "enter"
    return "launch" if os.geteuid() != 0 and succeeds(*LAUNCHER, "true") else None


def succeeds(*command: str) -> bool:
    return bool(shutil.which(command[0])) and subprocess.run(command, capture_output=True, timeout=120).returncode == 0


if __name__ == "__main__":
    enter()
