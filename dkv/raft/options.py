"""The settings of one Raft group, and the reasons for their defaults."""

from dataclasses import dataclass, replace

PROPOSAL_BYTES_MAX = 3 * 1024 * 1024
"""The limit of an entry's payload. A batch or a command has at most 2 MiB, and a step of sharding may be larger."""

JOURNAL_BYTES = 2 * 1024 * 1024
"""The default and maximum size of the journal, the file to which each disk commit is written first.

Entries are later moved from the journal to log segment files. The journal has room for 256 small commits, so fewer than
one commit in a hundred also has to write a segment file.
"""
JOURNAL_STEP_BYTES = 32 * 1024
"""The size of the journal file must be a multiple of this value.

The journal consists of two halves, and this value is four disk blocks for each half.
"""

SEGMENT_BYTES_MIN = 128 * 1024
"""The default of ``segment_bytes_min``, the size below which a log segment file is merged into the next one.

Without merging, a single writing client would leave a small file behind every 256 entries.
"""

LOG_SHARE = 0.5
"""For a large state, a checkpoint is due when the log has grown to this fraction of the state's size.

A node that is low on memory uses a smaller fraction.
"""

CHECKPOINT_LAG_MAX = 0.5
"""The upper limit of ``Options.checkpoint_lag``, the fraction by which a node postpones its checkpoints.

Postponing them lengthens the log that must be replayed after a restart by the same fraction.
"""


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
    """The maximum random delay before a follower starts an election, after the leader has closed its links.

    The delay keeps the followers from campaigning at the same moment and splitting the vote.
    """
    append_bytes: int = 4 * 1024 * 1024
    """The size limit of the entries in one message. An entry is never split, so the last one may exceed it."""
    window_bytes: int = 8 * 1024 * 1024
    """The flow control window: sending to a peer pauses while this many bytes of entries are unacknowledged.

    The default is two appends of the maximum size. A follower that catches up over a slow link gets a smaller window
    (``link_rate``).
    """
    spare_s: float = 0.08
    busy_rounds: int = 16
    """How many rounds of messages a leader must send in quick succession to count as busy.

    Each round must follow the previous one within half a heartbeat interval. A busy leader sends each round only to the
    followers that it needs for a majority (see ``thrifty_quorum``). It updates the other followers once every
    ``spare_s``. A ``spare_s`` of 0 turns this off.

    If a needed follower stalls, the leader waits a quarter of ``spare_s`` before it turns to the others. A saturated
    leader sends about ten rounds in that time.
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
    state, so this keeps the checkpoints' disk traffic to at most twice that of the log. On the other hand, the whole
    log since the last checkpoint is kept in memory, and is replayed at the next start.
    """
    checkpoint_scaling: float = 1.0
    """How strongly the number of log entries between two checkpoints grows with the size of the state.

    A checkpoint is due after ``checkpoint_entries`` plus this factor times ``state.spare_entries``. The extra entries
    keep small writes from causing a large state to be rewritten too often. If a configuration file sets
    ``checkpoint_entries``, this factor defaults to 0, which turns the growth off.
    """
    checkpoint_lag: float = 0.0
    """The fraction by which this node raises its thresholds ``checkpoint_entries`` and ``checkpoint_bytes``.

    It ranges from 0 to ``CHECKPOINT_LAG_MAX``. Nodes use different values, so that they do not all write their
    checkpoints at the same time (see ``staggered``).
    """
    keep_entries: int = 10_000
    keep_bytes: int = 16 * 1024 * 1024
    """How many bytes of log entries are kept after a checkpoint has made them redundant.

    They let a peer that was briefly away catch up without a snapshot. At most ``keep_entries`` entries are kept. For a
    small state the limit is lower: it is the state's size, clamped between a quarter of this value and this value.
    """
    catch_up_bytes: int = 256 * 1024 * 1024
    """How many extra bytes of old log entries a leader keeps for a peer that is downloading a snapshot.

    The peer will need the entries that follow the snapshot, even if a newer checkpoint covers them. If the state is
    larger than this value, the state's size is the limit instead. The default covers ten seconds of continuous writes
    of large values on two cores.
    """
    catch_up_bytes_min: int = 0
    """The lower bound for ``catch_up_bytes``, which a node reduces when it is low on memory.

    If a configuration file sets ``catch_up_bytes``, this bound defaults to the same value, so that the setting is not
    reduced.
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
    """A log segment file with less live data than this is merged into the next segment that is written.

    Live data is the entries that have not been trimmed from the log.
    """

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

    The lag makes the nodes write their checkpoints at different times. Without it they would all do so at the same log
    index, and no majority would be answering at full speed. The name is mapped to a lag by Fibonacci hashing (Knuth
    6.4), which spreads consecutive names such as n1, n2 and n3 evenly.
    """
    if options.checkpoint_lag:
        return options
    share = (int.from_bytes(name.encode()) * 0x9E3779B9) % 2**32 / 2**32
    return replace(options, checkpoint_lag=share * CHECKPOINT_LAG_MAX)


def shared(options: Options, groups: int) -> Options:
    """Return the options for one Raft group on a node that has ``groups`` of them.

    The size limits are divided among the groups, so that their logs together are no larger than a single group's log
    would be. With several groups, ``checkpoint_bytes`` is reduced by a further quarter. This allows for dead space: the
    groups share their log files, so the files also hold entries that some groups have already trimmed.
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
