"""Divides a machine's cores between the nodes and Locust. Pure."""

import math
from collections.abc import Sequence

from dkv_harness.cluster.configuration.conditions import CPU_MIN
from dkv_harness.cluster.configuration.spec import ClusterSpec

WORKERS_MAX = 8
"""The maximum number of Locust workers that ``measure`` starts.

Three workers already saturate a leader, and each further worker takes 100 MB and adds connections.
"""
CPU_PER_LOCUST_PROCESS = 0.2
"""The CPU that one Locust process can keep busy at a leader, as a fraction of a core.

If the leader's CPU limit is no higher, a single Locust process can saturate it.
"""


def workers(specs: Sequence[ClusterSpec], cores: float) -> int:
    """Return how many Locust workers fit on the cores that the largest cluster leaves free, or 0 for a single process.

    All configurations get the same number, so that the load generator does not vary along with the measured factor.
    """
    taken = max(spec.count * min(spec.cpu or 1, 1) for spec in specs)
    free = min(math.floor(cores - taken), WORKERS_MAX)
    return free if free >= 2 else 0


def cpu_to_try(specs: Sequence[ClusterSpec], cores: float) -> float | None:
    """Suggest a lower CPU limit for the nodes, with which they use at most half of the cores together.

    Return None if that limit would be below CPU_MIN.
    """
    locust_processes = min(max(1, cores // 2), WORKERS_MAX)
    shares = [cores / 2 / max(spec.count for spec in specs), CPU_PER_LOCUST_PROCESS * locust_processes]
    shares.append(max(spec.cpu or 1 for spec in specs) / 2)
    share = round(min(shares), 2)
    return share if share >= CPU_MIN else None
