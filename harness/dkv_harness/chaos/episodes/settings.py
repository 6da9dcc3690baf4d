"""The settings of dkv's nodes in a run with episodes."""

import random
from collections.abc import Mapping

from dkv_harness.cluster.configuration.spec import ClusterSpec

ELECTION_S = 0.15
"""The minimum election timeout in runs with episodes.

It is a quarter of the default, because most steps wait for an election.
"""
ELECTION_DELAYS = 10
"""If the run adds network or disk delays, the election timeout is this multiple of a round trip plus a flush."""
DEFAULT_ELECTION_S = 0.6
CHECKPOINT_ENTRIES = 40
"""The number of log entries between checkpoints in runs with episodes.

It is low enough that a step can force a checkpoint and a snapshot with a few dozen extra writes. It is high enough that
other steps seldom trigger one.
"""
SNAPSHOT_CHUNK_BYTES = 1024
"""The size of a snapshot's chunks in runs with episodes. It is so small that even a small snapshot has several."""
SIZES_BYTES = {
    "append_bytes": (1, 256),
    "window_bytes": (256, 1024),
    "journal_bytes": (64 * 1024, 128 * 1024),
    "segment_bytes_min": (0, 256),
    "keep_bytes": (4096, 32 * 1024),
    "catch_up_bytes": (4096, 64 * 1024),
}
"""The candidate values for each of the nodes' size limits, from which ``small_limits`` picks at random.

For scale, a log entry has about 100 bytes, and a commit takes 8 KiB of the journal.
"""
LOAD_FACTOR = 16
"""The factor by which the size limits are raised if a workload's clients run too.

With the smallest limits, a follower could never catch up with these clients' writes.
"""
SNAPSHOT_IDLE_ELECTIONS = (4, 20)
"""The choices for how long an unused snapshot is kept, in election timeouts."""
SCRUB_INTERVALS_S = (1, 3)


def episode_settings(seed: int, cluster: ClusterSpec) -> dict[str, int | str]:
    """Return the ``[raft_options]``. Nodes with a CPU limit keep the default election timeout."""
    rng = random.Random(f"dkv-episodes {seed} settings")
    election_s = _election_s(cluster)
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


def small_limits(
    seed: int, cluster: ClusterSpec, given: Mapping[str, int | str], *, has_load: bool
) -> dict[str, int | str]:
    """Choose small random size limits for the nodes, so that a few writes exercise the code paths of a large store.

    Examples are a full flow-control window, a new segment file, and a scrub of the log's files.

    ``given`` has the settings that the user chose, which are left out of the result. A node refuses a flow-control
    window that is smaller than the size limit of an append. So if the user chose only one of these two, the other is
    adjusted to fit.
    """
    rng = random.Random(f"dkv-episodes {seed} limits")
    factor = LOAD_FACTOR if has_load else 1
    sizes = {name: factor * rng.choice(choices) for name, choices in SIZES_BYTES.items()}
    if "window_bytes" in given:
        sizes["append_bytes"] = min(sizes["append_bytes"], int(given["window_bytes"]))
    if "append_bytes" in given:
        sizes["window_bytes"] = max(sizes["window_bytes"], int(given["append_bytes"]))
    limits: dict[str, int | str] = {**sizes}
    limits["snapshot_idle_s"] = f"{rng.choice(SNAPSHOT_IDLE_ELECTIONS) * _election_s(cluster):.3f}"
    limits["scrub_interval_s"] = rng.choice(SCRUB_INTERVALS_S)
    return {name: value for name, value in limits.items() if name not in given}


def _election_s(cluster: ClusterSpec) -> float:
    delays_s = (cluster.round_trip_s or 0.0) + (cluster.flush_s or 0.0)
    needs_more_cpu = cluster.tls or cluster.layout.groups != 1
    least_s = DEFAULT_ELECTION_S if cluster.cpu else ELECTION_S * (2 if needs_more_cpu else 1)
    return max(least_s, ELECTION_DELAYS * delays_s)
