"""Resumes and heals the cluster of a run directory when its standard input closes.

It is a process of its own, so that it does its work also after Locust was killed.
"""

from __future__ import annotations

import random
import sys
from contextlib import suppress
from pathlib import Path


def main() -> None:
    """The imports come after the wait, because they would take processor time from the quiet window."""
    sys.stdin.read()
    from dkv_harness.cluster import partitions
    from dkv_harness.cluster.cluster import Cluster
    from dkv_harness.cluster.rundir import RunDir
    from dkv_harness.errors import HarnessError

    cluster = Cluster(RunDir(Path(sys.argv[1])), random.Random(), lambda _: None)
    with suppress(HarnessError):  # No node is paused, or the cluster is gone.
        cluster.resume("all")
    with suppress(HarnessError):  # No node runs or has a fault port, so none has a fault.
        partitions.heal(cluster)


if __name__ == "__main__":
    main()
