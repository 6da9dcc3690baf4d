"""The settings of one Raft group, and the reasons for their defaults."""

from __future__ import annotations

from dataclasses import dataclass, replace

PROPOSAL_BYTES_MAX = 3 * 1024 * 1024
"""The limit of an entry's payload. A batch or a command has at most 2 MiB, and a step of sharding may be larger."""

JOURNAL_BYTES = 2 * 1024 * 1024
"""The default and maximum size of the journal, the file in which recent commits are written first.

It has room for 256 small commits, so that fewer than one commit in a hundred also has to write a log segment file.
"""
JOURNAL_STEP_BYTES = 32 * 1024
"""The journal's size must be a multiple of this value, which gives each half of the journal four disk blocks."""

SEGMENT_BYTES_MIN = 128 * 1024
"""The default of ``segment_bytes_min``, the size below which a log segment file is merged into the next one.

Without merging, a single writing client would leave a small file behind every 256 entries.
"""

LOG_SHARE = 0.5
"""The log of a large state grows to this share of the state's size before a checkpoint, unless memory is short."""

CHECKPOINT_LAG_MAX = 0.5
"""The upper limit of ``Options.checkpoint_lag``. The log that a restart has to replay grows by the same fraction."""


@dataclass(frozen=True, slots=True)
class Options:
    """The timeouts and size limits of a replica.

    Raft §5.6 requires heartbeat << election timeout << mean time between failures.
    """

    heartbeat_s: float = 0.1
    election_timeout_min_s: float = 0.6
    """The minimum election timeout. It is six heartbeats, so a busy machine can delay one or two without an
    election.
    """
    election_timeout_max_s: float = 1.2
    check_quorum_s: float = 1.2
    """A leader steps down when no majority has answered it for this long (thesis §6.2)."""
    leader_lost_jitter_s: float = 0.05
    """When the leader's process closes its links, followers wait a random time up to this, to avoid a split vote."""
    append_bytes: int = 4 * 1024 * 1024
    """The size limit of the entries in one message. An entry is never split, so the last one may exceed it."""
    window_bytes: int = 8 * 1024 * 1024
    """Sending to a peer pauses while this many bytes of entries are unacknowledged: two full appends. A catch-up over a
    slow link uses less (``link_rate``).
    """
    spare_s: float = 0.08
    busy_rounds: int = 16
    """The number of consecutive rounds of messages, each within half a heartbeat of the last, that make a leader busy.

    A busy leader sends to the followers that it does not need for a majority only once every ``spare_s`` (see
    ``thrifty_quorum``). A ``spare_s`` of 0 turns this off. If a needed follower stalls, a round waits a quarter of
    ``spare_s`` for it, which is about ten rounds of a saturated leader.
    """
    apply_s: float = 0.02
    """The minimum interval at which a follower applies committed entries while no client reads there.

    This saves one iteration of the Raft loop per entry. With 0, entries are always applied at once.
    """
    read_patience_s: float = 1.0
    """How long a linearizable read waits for a leader before it fails with ``NoLeader``."""
    checkpoint_bytes: int = 32 * 1024 * 1024
    checkpoint_entries: int = 100_000
    """The number of log entries after which a checkpoint is due. It is also due after ``checkpoint_bytes`` of log.

    For a large state, the byte limit rises to half the size of the last checkpoint. Each checkpoint writes the whole
    state, so with that limit checkpoints write at most twice as many bytes as the log does. The whole log since the
    last checkpoint is kept in memory, and is replayed at the next start.
    """
    checkpoint_scaling: float = 1.0
    """The factor by which the extra entries allowed for a large state are added to ``checkpoint_entries``.

    ``state.spare_entries`` computes those extra entries. They keep small writes from rewriting a large state too often.
    If a configuration file sets ``checkpoint_entries``, the default of this factor is 0.
    """
    checkpoint_lag: float = 0.0
    """The fraction, from 0 to ``CHECKPOINT_LAG_MAX``, by which this node raises ``checkpoint_entries`` and
    ``checkpoint_bytes``. See ``staggered``.
    """
    keep_entries: int = 10_000
    keep_bytes: int = 16 * 1024 * 1024
    """The maximum size of the log that is kept after a checkpoint has made it redundant.

    Keeping it lets a peer that was briefly away catch up without a snapshot. At most ``keep_entries`` entries are kept.
    If the state is smaller than this value, the limit is the state's size instead, but at least a quarter of this
    value.
    """
    catch_up_bytes: int = 256 * 1024 * 1024
    """How much additional already checkpointed log is kept for a peer that is downloading a snapshot.

    If the state is larger than this value, the state's size is used instead. The default covers ten seconds of
    continuous writes of large values on two cores.
    """
    catch_up_bytes_min: int = 0
    """The minimum to which a node that is low on memory reduces ``catch_up_bytes``.

    If a configuration file sets ``catch_up_bytes``, that value is also the default of this one.
    """
    snapshot_chunk_bytes: int = 256 * 1024
    """The base size of one chunk of a snapshot transfer.

    Chunks are larger on a link with high latency and while the log grows quickly, and smaller on a link with low
    bandwidth (see ``catch_up``).
    """
    snapshot_retry_s: float = 1.0
    snapshot_idle_s: float = 30.0
    """The time after which an inactive snapshot transfer is cleaned up.

    The sender closes the snapshot's file when no peer has requested a chunk for this long. A receiver that has caught
    up without the snapshot discards it after this long without a ``SnapshotNotice``.
    """
    learner_patience_s: float = 30.0
    """The leader gives up adding a learner whose log makes no progress for this long. That is longer than any snapshot
    takes to load.
    """
    farewell_s: float = 5.0
    """A removed voter still gets the log for this long, so that it learns of its removal."""
    journal_bytes: int = JOURNAL_BYTES
    """The size of the journal that a new data directory gets. An existing one keeps its size."""
    segment_bytes_min: int = SEGMENT_BYTES_MIN
    """A segment with fewer live (untrimmed) bytes than this is merged into the next new one."""

    def __post_init__(self) -> None:
        assert self.heartbeat_s * 3 < self.election_timeout_min_s < self.election_timeout_max_s, (
            f"three times heartbeat_s ({self.heartbeat_s:g}) must be less than election_timeout_min_s "
            f"({self.election_timeout_min_s:g}), and that less than election_timeout_max_s "
            f"({self.election_timeout_max_s:g})"
        )
        assert self.window_bytes >= self.append_bytes, "window_bytes must not be less than append_bytes"
        assert self.journal_bytes in range(JOURNAL_STEP_BYTES, JOURNAL_BYTES + 1, JOURNAL_STEP_BYTES), (
            f"journal_bytes must be a multiple of {JOURNAL_STEP_BYTES}, from {JOURNAL_STEP_BYTES} to {JOURNAL_BYTES}"
        )
        assert self.check_quorum_s >= self.election_timeout_min_s, (
            f"check_quorum_s ({self.check_quorum_s:g}) must not be less than election_timeout_min_s "
            f"({self.election_timeout_min_s:g})"
        )


def staggered(options: Options, name: str) -> Options:
    """Return ``options`` with a ``checkpoint_lag`` derived from the node's name, unless one is set already.

    All nodes have the same log. If they all wrote their checkpoints at the same index, no majority would be left that
    answers at full speed. The name is mapped by Fibonacci hashing (Knuth 6.4), which spreads consecutive names such as
    n1, n2 and n3 evenly.
    """
    if options.checkpoint_lag:
        return options
    share = (int.from_bytes(name.encode()) * 0x9E3779B9) % 2**32 / 2**32
    return replace(options, checkpoint_lag=share * CHECKPOINT_LAG_MAX)


def shared(options: Options, groups: int) -> Options:
    """Return the options for one of ``groups`` Raft groups, scaled so that all their logs together are as large as one.

    With several groups, the total of ``checkpoint_bytes`` is reduced to three quarters. The reason is that the groups
    share their log files, which therefore also hold entries that some groups have already trimmed.
    """
    total_bytes = options.checkpoint_bytes if groups == 1 else options.checkpoint_bytes * 3 // 4
    return replace(
        options,
        checkpoint_bytes=max(1, total_bytes // groups),
        checkpoint_entries=max(min(options.checkpoint_entries, 1000), options.checkpoint_entries // groups),
        keep_bytes=options.keep_bytes // groups,
        catch_up_bytes=options.catch_up_bytes // groups,
        catch_up_bytes_min=options.catch_up_bytes_min // groups,
    )
