"""A process that resumes and heals the cluster of a run directory when its standard input closes.

It is a process of its own, so that it does its work also after Locust was killed.
"""

from __future__ import annotations

import random
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

from dkv_harness.cluster.process import module_command

RESTORE_S = 30.0
"""The longest wait for the process: it imports the testbed, and each silent node costs it a second."""


class Restorer:
    """Starts the process, for the run directory at ``path``."""

    def __init__(self, path: Path) -> None:
        command = [*module_command("dkv_harness.load.restorer"), str(path)]
        self._process = subprocess.Popen(command, stdin=subprocess.PIPE, start_new_session=True)

    def restore(self) -> None:
        """Have the process do its work now, and wait for it. It may be called again."""
        assert self._process.stdin is not None, "the pipe was asked for"
        self._process.stdin.close()
        with suppress(subprocess.TimeoutExpired):
            self._process.wait(RESTORE_S)


def main() -> None:
    """The imports come after the wait, because they would take processor time from the quiet window."""
    sys.stdin.read()
    from dkv_harness.cluster.cluster import Cluster
    from dkv_harness.cluster.rundir import RunDir
    from dkv_harness.experiment.event_operators import ClusterOperator

    ClusterOperator(Cluster(RunDir(Path(sys.argv[1])), random.Random(), lambda _: None)).restore()


if __name__ == "__main__":
    main()
