"""Lets the client take this process for a forked child, so that a test can look at both sides."""

import os
from contextlib import contextmanager

from dkv.client import forks


@contextmanager
def as_child():
    """Yields the child's process id. The parent's sockets stay open."""
    pid = os.getpid() + 1
    real = {"getpid": forks.getpid, "_current": forks.current()}
    vars(forks).update(getpid=lambda: pid, _current=forks.Process(pid))  # At once, since other threads look too.
    try:
        yield pid
    finally:
        vars(forks).update(real)
