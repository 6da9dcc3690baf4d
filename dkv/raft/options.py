"""The settings of one Raft group, and the reasons for their defaults."""

from __future__ import annotations

from dataclasses import dataclass, replace

PROPOSAL_BYTES_MAX = 3 * 1024 * 1024
"""The limit of an entry's payload. A batch or a command has at most 2 MiB, and a step of sharding may be larger."""

JOURNAL_BYTES = 2 * 1024 * 1024
"""The journal's default and largest size: room for 256 small commits, so that less than one commit in a hundred has to
write a segment.
"""
JOURNAL_STEP_BYTES = 32 * 1024
"""The journal's size is a multiple of this, which is four blocks in each of its halves."""

SEGMENT_BYTES_MIN = 128 * 1024
"""The default of ``segment_bytes_min``. Without merging, a single writer would leave a small file every 256 entries."""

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
    """Six heartbeats: a busy machine delays one or two of them without an election."""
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
    """A leader counts as busy after ``busy_rounds`` rounds of messages in a row, each within half a heartbeat of the
    last. Followers that it does not need for a majority then get a message only every ``spare_s`` (see
    ``thrifty_quorum``; 0 turns this off). A round waits for a follower that stalls for a quarter of ``spare_s``, which
    is about ten rounds of a saturated leader.
    """
    apply_s: float = 0.02
    """A follower at which no client reads applies entries at most this often, which saves a turn (a pass of the node's
    Raft work) per entry. With 0 it always applies them at once.
    """
    read_patience_s: float = 1.0
    """How long a linearizable read waits for a leader before it fails with ``NoLeader``."""
    checkpoint_bytes: int = 32 * 1024 * 1024
    checkpoint_entries: int = 100_000
    """A checkpoint is due after ``checkpoint_entries`` entries or ``checkpoint_bytes`` of log.

    For a large state, the byte limit rises to half the size of the last checkpoint. Each checkpoint writes the whole
    state, and by this limit checkpoints write at most twice as many bytes as the log does. All log since the last
    checkpoint is in memory, and is replayed at the next start.
    """
    checkpoint_scaling: float = 1.0
    """How much of ``state.spare_entries`` is added to ``checkpoint_entries``, so that small writes seldom rewrite a
    large state. It is 0 by default where a file sets ``checkpoint_entries``.
    """
    checkpoint_lag: float = 0.0
    """The fraction, from 0 to ``CHECKPOINT_LAG_MAX``, by which this node raises ``checkpoint_entries`` and
    ``checkpoint_bytes``. See ``staggered``.
    """
    keep_entries: int = 10_000
    keep_bytes: int = 16 * 1024 * 1024
    """Of the log that a checkpoint covers, up to ``keep_entries`` entries and ``keep_bytes`` bytes are kept, so that a
    peer that was briefly away needs no snapshot. A smaller state keeps its own size, down to a quarter of that.
    """
    catch_up_bytes: int = 256 * 1024 * 1024
    """How much more of that log is kept for a peer that pulls a snapshot, or the size of the state if that is more. It
    lasts for ten seconds of a flood of large values on two cores.
    """
    catch_up_bytes_min: int = 0
    """A node that is short of memory keeps less, but at least this. By default it is a file's ``catch_up_bytes``."""
    snapshot_chunk_bytes: int = 256 * 1024
    """Chunks are larger on a long link and while the log grows quickly, and smaller on a slow link (``catch_up``)."""
    snapshot_retry_s: float = 1.0
    snapshot_idle_s: float = 30.0
    """The sender of a snapshot closes its file when no peer has pulled from it for this long. A receiver that has
    caught up without the snapshot drops it after this long without a notice.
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

    All nodes have the same log. If they wrote their checkpoints at the same index, no majority would be left that
    answers at full speed. Names that count up (n1, n2, n3) are spread evenly: Fibonacci hashing, Knuth 6.4.
    """
    if options.checkpoint_lag:
        return options
    share = (int.from_bytes(name.encode()) * 0x9E3779B9) % 2**32 / 2**32
    return replace(options, checkpoint_lag=share * CHECKPOINT_LAG_MAX)


def shared(options: Options, groups: int) -> Options:
    """Return the options for one of ``groups`` groups, whose logs together take as much room as one log would.

    The groups share their files, which also hold trimmed entries. So several groups get three quarters of the bytes.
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
