"""The settings of dkv's nodes in a run with episodes."""

from __future__ import annotations

import random

from dkv_harness.cluster.configuration.spec import ClusterSpec

ELECTION_S = 0.15
"""The shortest election timeout, a quarter of the default. Most steps wait for an election."""
ELECTION_DELAYS = 10
"""With added delays, the election timeout is so many times a round trip and a flush."""
DEFAULT_ELECTION_S = 0.6
CHECKPOINT_ENTRIES = 40
"""Some dozen writes lead to a checkpoint and a snapshot, but a step without them seldom does."""
SNAPSHOT_CHUNK_BYTES = 1024
"""So that even a small snapshot has several chunks."""


def episode_settings(seed: int, cluster: ClusterSpec) -> dict[str, int | str]:
    """Return the ``[raft_options]``. Nodes with a CPU limit keep the default election timeout."""
    rng = random.Random(f"dkv-episodes {seed} settings")
    delays_s = (cluster.round_trip_s or 0.0) + (cluster.flush_s or 0.0)
    needs_more_cpu = cluster.tls or cluster.layout.groups != 1
    least_s = DEFAULT_ELECTION_S if cluster.cpu else ELECTION_S * (2 if needs_more_cpu else 1)
    election_s = max(least_s, ELECTION_DELAYS * delays_s)
    times_s = {
        "heartbeat_s": election_s / 5,
        "election_timeout_min_s": election_s,
        "election_timeout_max_s": 2 * election_s,
        "check_quorum_s": rng.choice((2, 4)) * election_s,
        "spare_s": election_s / 7,
        "snapshot_retry_s": election_s,
    }
    sizes = {
        "checkpoint_entries": CHECKPOINT_ENTRIES,
        "keep_entries": rng.choice((4, 20)),
        "snapshot_chunk_bytes": SNAPSHOT_CHUNK_BYTES,
    }
    return {**{name: f"{time_s:.3f}" for name, time_s in times_s.items()}, **sizes}
