"""``ServiceProcess`` is the supervisor's handle on a user's service: a shell, and all that it starts."""

import os
import socket
from collections.abc import Callable, Mapping
from pathlib import Path

from dkv_harness.cluster.processes.node_process import Child
from dkv_harness.cluster.processes.process import die_with_descendants

_WAITS_FOR_COMMAND = "trap exit HUP INT TERM USR1 USR2\n"
"""Makes the shell outlast a signal until its command has ended. The shell's end kills the command's processes."""


class ServiceProcess(Child):
    """Runs a service's command, with a free port on ``host`` that stays the same when it restarts.

    Invariant: the service's workers end with its shell, and with the supervisor.
    """

    def __init__(self, name: str, command: str, log: Path, folder: str, host: str) -> None:
        super().__init__(name, log, log, folder, {})
        self._command = command
        with socket.create_server((host, 0)) as probe:
            self.port: int = probe.getsockname()[1]

    def launch(self, variables: Mapping[str, str], on_end: Callable[[Child], None]) -> None:
        """Start the command, which must not be running, with these variables added to its environment."""
        self._environment |= variables
        self.start_together([["/bin/sh", "-c", _WAITS_FOR_COMMAND + self._command]], on_end)

    def _before_exec(self) -> Callable[[], None]:
        return die_with_descendants(os.getpid())
