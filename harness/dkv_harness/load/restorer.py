"""A helper process that resumes paused nodes and heals faults as soon as its standard input closes.

It is a separate process, so that the cluster is restored even if Locust is killed.
"""

from __future__ import annotations

import random
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

from dkv_harness.cluster.process import module_command

RESTORE_S = 30.0
"""The timeout for the process to finish. It has to import the testbed, and each silent node delays it by a second."""


class Restorer:
    """Starts the process for the cluster whose run directory is ``path``."""

    def __init__(self, path: Path) -> None:
        command = [*module_command("dkv_harness.load.restorer"), str(path)]
        self._process = subprocess.Popen(command, stdin=subprocess.PIPE, start_new_session=True)

    def restore(self) -> None:
        """Make the process restore the cluster now, and wait for it. Safe to call again."""
        assert self._process.stdin is not None, "the process has no pipe for stdin"
        self._process.stdin.close()
        with suppress(subprocess.TimeoutExpired):
            self._process.wait(RESTORE_S)


def main() -> None:
    """Wait for standard input to close, then restore the cluster.

    The imports come after the wait, because they would compete for CPU while the test measures its baseline.
    """
    sys.stdin.read()
    from dkv_harness.cluster.cluster import Cluster
    from dkv_harness.cluster.rundir import RunDir
    from dkv_harness.experiment.event_operators import ClusterOperator

    ClusterOperator(Cluster(RunDir(Path(sys.argv[1])), random.Random(), lambda _: None)).restore()


if __name__ == "__main__":
    main()
