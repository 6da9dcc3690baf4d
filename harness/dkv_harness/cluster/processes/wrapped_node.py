"""Finds a dkv node's own process when ``--node-command`` is a wrapper, such as ``uv run dkv serve`` or a script.

A node writes its pid into the lock file of its data directory. That pid may be left from an earlier start, so it counts
only if the process descends from the wrapper.
"""

import os
from contextlib import suppress
from pathlib import Path


def pid_in(lock_file: Path) -> int | None:
    """Return the pid in a node's lock file, or None unless that process exists and may be signalled."""
    try:
        pid = int(lock_file.read_bytes())
        os.kill(pid, 0)
    except OSError, ValueError, OverflowError:
        return None
    return pid if pid > 0 else None


class WrappedNode:
    """A node process that was started by a wrapper command, and so is not a direct child of this process.

    psutil remembers the process's start time, and so never signals another process that reuses the pid.
    """

    def __init__(self, pid: int) -> None:
        import psutil  # Imported late: it takes 60 ms, and most clusters have no wrapper.

        self.pid = pid
        self._process = psutil.Process(pid)

    @classmethod
    def below(cls, wrapper_pid: int, pid: int) -> WrappedNode | None:
        """Return a ``WrappedNode`` for the process ``pid`` if it is a descendant of ``wrapper_pid``, and otherwise
        None.
        """
        import psutil

        with suppress(psutil.Error):
            node = cls(pid)
            if any(parent.pid == wrapper_pid for parent in node._process.parents()):
                return node
        return None

    @property
    def is_alive(self) -> bool:
        """Whether the node's process may still hold its files and ports.

        A zombie process counts as alive until all its other threads have ended.
        """
        import psutil

        process = self._process
        with suppress(psutil.Error):
            if process.is_running():
                return bool(process.status() != psutil.STATUS_ZOMBIE or process.num_threads() > 1)
        return False

    def signal(self, number: int) -> None:
        import psutil

        with suppress(psutil.Error):
            self._process.send_signal(number)
