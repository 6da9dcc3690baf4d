"""Divides a machine's cores between the nodes and Locust. Pure."""

from __future__ import annotations

import math
from collections.abc import Sequence

from dkv_harness.cluster.configuration.conditions import CPU_MIN
from dkv_harness.cluster.configuration.spec import ClusterSpec

WORKERS_MAX = 8
"""Three workers saturate a leader, and each further one takes 100 MB and adds connections."""
CPU_PER_LOCUST_PROCESS = 0.2
"""The share of a core at which one Locust process can still saturate a leader."""


def workers(specs: Sequence[ClusterSpec], cores: float) -> int:
    """Return how many workers fit beside the largest cluster, or 0 for a single process.

    All values of a curve get the same number, so that the load generator is no second factor.
    """
    taken = max(spec.count * min(spec.cpu or 1, 1) for spec in specs)
    free = min(math.floor(cores - taken), WORKERS_MAX)
    return free if free >= 2 else 0


def cpu_to_try(specs: Sequence[ClusterSpec], cores: float) -> float | None:
    """Return a lower CPU limit, with which the nodes take half of the cores at most; None if it would be too low."""
    locust_processes = min(max(1, cores // 2), WORKERS_MAX)
    shares = [cores / 2 / max(spec.count for spec in specs), CPU_PER_LOCUST_PROCESS * locust_processes]
    shares.append(max(spec.cpu or 1 for spec in specs) / 2)
    share = round(min(shares), 2)
    return share if share >= CPU_MIN else None
