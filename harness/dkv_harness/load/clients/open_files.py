"""The limit on this process's open files, of which each connection takes one."""

import errno
import io
import os
import resource
import sys
from contextlib import suppress

WANTED = 10_000
"""The limit on open files that Locust tries to set.

If the hard limit is lower than this, Locust does not raise the soft limit at all.
"""
RESERVE = 32
"""The number of file descriptors that Locust's simulated users may not use for their connections.

The test needs these descriptors to poll the cluster and to write its results.
"""
MESSAGE = os.strerror(errno.EMFILE)
REMEDY = f"raise the limit by `ulimit -n {WANTED}`, or divide the users by --processes"


def raise_limit() -> None:
    """Raise the limit towards WANTED, as far as that is allowed."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if 0 < soft < hard < WANTED:
        with suppress(OSError, ValueError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))


def limit() -> int:
    """Return how many files this process may have open."""
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return sys.maxsize if soft == resource.RLIM_INFINITY else soft


def check_room() -> None:
    """Raise OSError if no more than ``RESERVE`` file descriptors are free.

    The check opens a file: it gets the lowest free descriptor number, which shows how many are in use.
    """
    with io.FileIO(os.devnull) as file:  # gevent's ``os.close`` would keep the file until the next turn of its loop.
        lowest_free = file.fileno()
    if limit() <= lowest_free + RESERVE:
        raise OSError(errno.EMFILE, MESSAGE)
