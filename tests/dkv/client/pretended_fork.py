"""Lets the client take this process for a forked child, so that a test can look at both sides."""

import os
from contextlib import contextmanager

from dkv.client import forks


@contextmanager
def as_child():
    """Yields the child's process id. The parent's sockets stay open, and the child's close as if it had exited."""
    pid = os.getpid() + 1
    child = forks.Process(pid)
    real = {"getpid": forks.getpid, "_current": forks.current()}
    vars(forks).update(getpid=lambda: pid, _current=child)  # At once, since other threads look too.
    try:
        yield pid
    finally:
        vars(forks).update(real)
        child._close_descriptors()
