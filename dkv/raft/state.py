"""A replica's applied state: its state machine, its checkpoints, and the snapshots that it sends and receives.

A checkpoint begins when the log has grown enough since the last one, at a different index on each node. To avoid
delaying the log, it is written a little in each *turn* (one iteration of the node's Raft loop), and is flushed in a
thread. The log that it covers is then trimmed, except for a tail that is kept for peers that were briefly away or are
catching up.

Only a checkpoint frees the disk space of deleted keys, so there are two more triggers. A checkpoint is due if the state
has halved in size, provided that it frees more bytes than it writes. On a nearly full disk, it is due as soon as the
state has shrunk.

Invariant: a checkpoint at index i never becomes visible before the log up to i is durable. This holds because
checkpoints are written after a turn has flushed the log.
"""

import logging
import sys
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Final

from dkv.raft.catch_up import CatchUp
from dkv.raft.contracts import (
    CheckpointCorrupt,
    CheckpointFile,
    CheckpointHeader,
    CheckpointStore,
    CheckpointWriter,
    Damaged,
    DiskFull,
    GroupId,
    NodeId,
    StateMachine,
)
from dkv.raft.log import ENTRY_OVERHEAD_BYTES, Log
from dkv.raft.messages import Message, SnapshotChunk, SnapshotPull
from dkv.raft.options import LOG_SHARE, Options
from dkv.raft.snapshots import Background, ReadySnapshot, SnapshotReceiver, SnapshotSender
from dkv.raft.storage.recovery import RecoveryPoint, read_through

PAUSE_TURNS: Final = 1000
"""How many iterations of the Raft loop to wait before retrying a checkpoint that failed on a full disk.

That takes seconds under load, and a minute on an idle node. The retry comes sooner if space is freed.
"""

SHRUNK_SHARE_MIN: Final = 1 / 32
"""On a nearly full disk, a checkpoint is written early once the state has shrunk by this fraction since the last
one.
"""

FIXED_COST_BYTES: Final = 512 * 1024
"""The fixed cost of a checkpoint, expressed in bytes.

Flushing the checkpoint and trimming the log take about as long as writing this many bytes.
"""

PACE_FACTOR: Final = 2
"""A checkpoint is written at least this many times as fast as the log grows.

The checkpoint is written in steps, one per iteration of the Raft loop, and each step writes up to ``append_bytes``. A
fixed step of one block would be too slow on an overloaded node, which has few iterations. Its log would grow to several
times the size of the state before the checkpoint allowed it to be trimmed.
"""

SHORT_PACE_FACTOR: Final = 4
"""While memory is low, a checkpoint is written at least this many times as fast as the log grows.

This replaces ``PACE_FACTOR``. Finishing sooner saves memory, because each value that is set during a checkpoint takes
memory twice: once in the log, and once in the state, where the old value must be kept too.

One iteration of the Raft loop may then write up to this many flow control windows of checkpoint data. That is needed on
a follower that is catching up, whose log grows by a whole window in each iteration.
"""

SHORT_RETIRE_STEPS: Final = 64
"""How fast an old state is freed after a snapshot has replaced it, while memory is low.

The old state is freed in small steps, and this is the number of steps per iteration of the Raft loop. A follower that
is catching up appends one flow control window of entries in each iteration. This many steps free more memory than those
entries take.
"""

KEYS_PER_ENTRY: Final = 3
LOADED_BYTES_PER_ENTRY: Final = 4000
"""The number of checkpoint bytes that can be loaded in the time that replaying one small log entry takes.

This figure is for large values. For small keys, the equivalent is ``KEYS_PER_ENTRY`` keys. Both are used to estimate a
node's startup time.
"""

STATE_BYTES_PER_ENTRY: Final = 400
"""A large state allows a longer log: one extra entry per this many bytes of state.

This limits the extra memory. A small entry takes 300 bytes of memory, which is less than half of what 400 bytes of
encoded state take once they are loaded.
"""

log = logging.getLogger(__name__)


def spare_entries(usual_entries: int, keys: int, size_bytes: int) -> int:
    """Return how many log entries beyond ``usual_entries`` may accumulate before a checkpoint is due.

    A larger state allows more, because its checkpoints are more expensive. The extra entries at most double the startup
    time, and increase the memory use by at most half.
    """
    by_time = usual_entries + keys // KEYS_PER_ENTRY + size_bytes // LOADED_BYTES_PER_ENTRY
    return min(by_time, size_bytes // STATE_BYTES_PER_ENTRY)


class Checkpointing:
    """Decides when a replica writes a checkpoint, writes it step by step, and then trims the log.

    ``index``: the index of the newest durable checkpoint, 0 if there is none.
    ``written_bytes``: the size of the state in that checkpoint.
    ``found_no_room``: whether the last attempt failed on a full disk.
    """

    def __init__(
        self,
        log: Log,
        store: CheckpointStore,
        options: Options,
        background: Background,
        index: int,
        cluster: str,
        group: int,
    ) -> None:
        self._log = log
        self._store = store
        self._options = options
        self._background = background
        self._cluster = cluster
        self._group = group
        self.index = index
        self.log_share: float = LOG_SHARE
        self.catch_up_bytes_max = sys.maxsize
        self.is_short_of_memory = False
        """Whether the node is short of memory. ``State.limit_log`` sets this and the two log limits above it."""
        self.wanted_index = 0
        """The log index that a requested checkpoint must cover. A backup or a shortage of memory requests one."""
        self.is_bad = False
        """Whether the newest checkpoint was found damaged. If so, a new one is due at once, even at the same index."""
        self._state_bytes = self._appended_before_bytes = 0
        self._blocks: Iterator[bytes] | None = None
        self._writer: CheckpointWriter | None = None
        self._header: CheckpointHeader | None = None
        self._preparing = self._flushing = False
        self._pause_turns = 0
        self._was_short = False
        self._frozen_bytes = self.written_bytes = 0
        self._header_bytes = 0
        """The size of the entries in the newest checkpoint's header."""
        self._least_bytes = options.checkpoint_bytes // 4
        """The minimum number of bytes that a checkpoint must be able to free for it to be written early."""
        self._tail_bytes = options.keep_bytes
        """The size limit of the entries that stay in the log although the newest checkpoint covers them."""
        self._peak_bytes = 0
        """The largest size that the state has had since the last checkpoint began.

        It shows how much data has been deleted since then. That data still takes disk space in the log.
        """
        self.found_no_room = False
        self.catch_up = CatchUp(options)
        self._held_bytes = 0
        """The size of the entries that the last trim has kept only for peers that are catching up."""
        self.catch_up_bytes = 0
        """The estimated memory of the log entries that are kept only for peers that are catching up."""

    @property
    def is_writing(self) -> bool:
        """Whether a checkpoint is being prepared or has blocks left to write, so that a turn should follow soon."""
        return self._preparing or self._blocks is not None

    def free_memory(self) -> None:
        """If memory is short and the log is long, request a checkpoint so that the log gets trimmed.

        Call this when a snapshot is about to be received.
        """
        if self.is_short_of_memory and self._log.size_bytes > self._least_bytes + self._kept_bytes():
            self.wanted_index = max(self.wanted_index, self._log.commit_index)

    def is_freeing_memory(self) -> bool:
        """Whether memory is short and a checkpoint is being written or flushed.

        A checkpoint that has found the disk full does not count, so that callers do not wait for it.
        """
        return self.is_short_of_memory and (self.is_writing or self._flushing)

    def step(self, applied_index: int, machine: StateMachine, *, short_of_room: bool = False) -> None:
        """Write the next blocks of the running checkpoint, or begin a checkpoint if one is due.

        Call this in each iteration of the Raft loop, after the log has been flushed.
        """
        if self._was_short and not short_of_room:
            self._pause_turns = 0
        self._was_short = short_of_room
        self._peak_bytes = max(self._peak_bytes, machine.size_bytes)
        if self._blocks is not None:
            due_bytes = self._due_bytes()
            self._take_block()
            while self.is_writing and self._state_bytes < due_bytes:
                self._take_block()
        elif self._preparing or (not self._flushing and self._is_due(applied_index, machine)):
            self._preparing = not machine.prepare()
            if not self._preparing:
                self._begin(applied_index, machine)

    def _due_bytes(self) -> int:
        """Return how many bytes of the current checkpoint should have been written by the end of this turn."""
        grown_bytes = self._log.appended_bytes - self._appended_before_bytes
        if self.is_short_of_memory:
            turn_bytes = SHORT_PACE_FACTOR * (self._options.window_bytes + self._options.append_bytes)
            return min(SHORT_PACE_FACTOR * grown_bytes, self._state_bytes + turn_bytes)
        return min(PACE_FACTOR * grown_bytes, self._state_bytes + self._options.append_bytes)

    def installed(self, index: int) -> None:
        """Record that a snapshot at ``index`` has been installed, whose file now serves as the newest checkpoint.

        Call this after the log has been flushed to disk.
        """
        self.abort()
        self.index = index
        self.found_no_room = False
        self.is_bad = False
        self._peak_bytes = 0
        self._header_bytes = self._base_bytes(index)
        self._held_bytes = self.catch_up_bytes = 0
        self._background(lambda: self._discard_older(index), _raise_unless_full)

    def make_room(self) -> None:
        """Abort the checkpoint that is being written, to free disk space after a write to the log found the
        disk full.
        """
        if self._writer is not None:
            self.abort()
            self._has_no_room()

    def _has_no_room(self) -> None:
        self.found_no_room = True
        self._pause_turns = PAUSE_TURNS

    def abort(self) -> None:
        """Stop writing the current checkpoint, if any, and remove its file."""
        blocks = self._blocks
        writer = self._writer
        self._blocks = self._writer = self._header = None
        self._preparing = False
        if blocks is not None:
            close: Callable[[], None] | None = getattr(blocks, "close", None)
            if close is not None:
                close()
        if writer is not None:
            writer.abort()

    def _is_due(self, applied_index: int, machine: StateMachine) -> bool:
        if self._pause_turns:
            self._pause_turns -= 1
            return False
        if self.is_bad and applied_index >= self.index:
            return True
        entries = applied_index - max(self.index, 1)
        if entries <= 0 or applied_index <= self._log.first_index + 1:
            return False
        if self.index < self.wanted_index <= applied_index:
            return True
        options = self._options
        size_bytes = machine.size_bytes
        if self._was_short and size_bytes < self.written_bytes * (1 - SHRUNK_SHARE_MIN):
            return True
        if self._has_halved(size_bytes) and self._saves_more_than_it_writes(applied_index, size_bytes):
            return True
        later = 1 + options.checkpoint_lag
        if (beyond := entries - options.checkpoint_entries * later) >= 0:
            spare = spare_entries(options.checkpoint_entries, machine.count, size_bytes)
            if beyond >= options.checkpoint_scaling * spare:
                return True
        share_bytes = int(max(self._state_bytes, self.written_bytes) * self.log_share)
        bytes_due = max(options.checkpoint_bytes, share_bytes) * later
        return self._log.size_bytes >= bytes_due + self._kept_bytes()

    def _has_halved(self, size_bytes: int) -> bool:
        return max(self.written_bytes + self._header_bytes, self._peak_bytes) > 2 * size_bytes + self._least_bytes

    def _base_bytes(self, index: int) -> int:
        """Return the size of the last two log entries up to ``index``.

        A checkpoint at ``index`` stores these entries in its header, and they also stay in the log.
        """
        log = self._log
        if not log.first_index < index <= log.last_index:  # As when a snapshot has just replaced the log.
            return 0
        return len(log.entry(index - 1).command) + len(log.entry(index).command)

    def has_large_base(self, applied_index: int, size_bytes: int) -> bool:
        """Return whether the last two applied log entries are much larger than the whole state.

        This happens after a large value was set and then deleted. A checkpoint always keeps its last two entries, so
        their space cannot be freed until further entries follow.
        """
        limit_bytes = size_bytes + max(self._least_bytes, FIXED_COST_BYTES // 2)
        return self._log.size_bytes > limit_bytes and self._base_bytes(applied_index) > limit_bytes

    def _saves_more_than_it_writes(self, applied_index: int, size_bytes: int) -> bool:
        """Estimate whether a checkpoint would free more disk space than it takes. Called when the state has halved in
        size.

        The new checkpoint's size is estimated as the keys plus its header. Its change history and idempotency ids are
        assumed to be about as large as in the last checkpoint.
        """
        base_bytes = self._base_bytes(applied_index)
        extra_bytes = max(0, self._state_bytes - self._frozen_bytes)
        new_bytes = size_bytes + extra_bytes + base_bytes
        trimmed_bytes = max(0, self._log.size_bytes - max(base_bytes, self._tail_bytes_for(size_bytes)))
        old_bytes = self.written_bytes + extra_bytes + self._header_bytes
        return old_bytes + trimmed_bytes - new_bytes > new_bytes + FIXED_COST_BYTES

    def _tail_bytes_for(self, size_bytes: int) -> int:
        """Return how many bytes of checkpointed entries the log keeps for lagging peers, given the state's size.

        A small state gets a shorter tail, because sending a snapshot of it costs less than a long tail of entries.
        """
        keep_bytes = self._options.keep_bytes
        return min(keep_bytes, max(keep_bytes // 4, size_bytes))

    def _kept_bytes(self) -> int:
        """Return the size allowed for log entries that are kept although the last checkpoint covers them.

        These bytes do not count towards the log size at which the next checkpoint is due.
        """
        return max(self._tail_bytes, self._header_bytes) + self._held_bytes if self.index else 0

    def _begin(self, applied_index: int, machine: StateMachine) -> None:
        header = CheckpointHeader(
            self._cluster,
            self._group,
            self._log.entry(applied_index - 1),
            self._log.entry(applied_index),
            self._log.voters_at(applied_index),
        )
        try:
            self._writer = self._store.create(header)
        except DiskFull:
            self._has_no_room()
            return
        self._tail_bytes = self._tail_bytes_for(machine.size_bytes)
        self._frozen_bytes = self._peak_bytes = machine.size_bytes
        self._appended_before_bytes = self._log.appended_bytes
        self._blocks = machine.freeze()
        self._header = header
        self._state_bytes = 0

    def _take_block(self) -> None:
        assert self._blocks is not None, "a block is taken, but no checkpoint is being written"
        assert self._writer is not None, "the checkpoint that is being written has no file"
        assert self._header is not None, "the checkpoint that is being written has no header"
        block = next(self._blocks, None)
        try:
            if block is not None:
                self._state_bytes += len(block)
                self._writer.add(block)
                return
        except DiskFull:
            self.abort()
            self._has_no_room()
            return
        writer = self._writer
        index = self._header.last.index
        self._blocks = self._writer = self._header = None
        self._flushing = True
        self._background(writer.finish, lambda outcome: self._flushed(index, outcome))

    def _flushed(self, index: int, outcome: object) -> None:
        self._flushing = False
        if isinstance(outcome, DiskFull):
            self._has_no_room()
            return
        _raise_if_failed(outcome)
        self.found_no_room = False
        self.written_bytes = self._frozen_bytes
        self.is_bad = self.is_bad and index < self.index
        if index <= self.index:
            return  # A snapshot from the leader overtook this checkpoint, or it replaced a damaged one.
        self.index = index
        self._background(lambda: self._discard_older(index), _raise_unless_full)
        self._trim(self._log.last_index)

    def _discard_older(self, index: int) -> None:
        # Only older ones: these background calls may run in any order, and the newest must survive all of them.
        self._store.discard([header.last.index for header in self._store.headers() if header.last.index < index])

    def finish_trim(self) -> None:
        """Trim the log up to the newest checkpoint. Call after startup.

        The previous process may have crashed after it wrote the checkpoint and before it trimmed the log.
        """
        if self.index:
            self._trim(self.index)

    def _trim(self, last_index: int) -> None:
        """Trim the log entries that the newest checkpoint covers.

        Two kinds of entries are kept: the checkpoint's last two, and the most recent entries before ``last_index``,
        which lagging peers may still need (``Options.keep_entries``).
        """
        index = self.index
        self._header_bytes = self._base_bytes(self.index)
        keep_from = min(index - 1, last_index - self._options.keep_entries)
        size_bytes = 0
        for position in range(index - 1, max(keep_from, self._log.first_index) - 1, -1):
            size_bytes += len(self._log.entry(position).command)
            if size_bytes > self._tail_bytes:
                keep_from = min(position + 1, index - 1)
                break
        self._log.trim_to(self._hold(keep_from))

    def _hold(self, keep_from: int) -> int:
        """Return the index from which to keep the log: ``keep_from``, or a lower one that a lagging peer needs.

        Entries are kept for a peer that is catching up only if they fit into the limits on size and memory.
        """
        self._held_bytes = self.catch_up_bytes = 0
        options = self._options
        for index in [] if self._was_short else sorted(self.catch_up.needed_indexes):
            if self._log.first_index <= index < keep_from:
                size_bytes = sum(len(self._log.entry(position).command) for position in range(index, keep_from))
                memory_bytes = size_bytes + ENTRY_OVERHEAD_BYTES * (keep_from - index)
                has_memory = memory_bytes <= self.catch_up_bytes_max or size_bytes <= options.catch_up_bytes_min
                if has_memory and size_bytes <= max(options.catch_up_bytes, self.written_bytes):
                    self._held_bytes = size_bytes
                    self.catch_up_bytes = memory_bytes
                    return index
        return keep_from

    def release_held(self) -> None:
        """Trim the entries that were kept for peers, once no peer needs them or the disk needs their space."""
        if self._held_bytes and (self._was_short or self.catch_up.is_empty):
            self._trim(self._log.last_index)


def _raise_unless_full(outcome: object) -> None:
    if not isinstance(outcome, DiskFull):  # On a full disk the work is left for the next occasion.
        _raise_if_failed(outcome)


def _raise_if_failed(outcome: object) -> None:
    if isinstance(outcome, BaseException):
        raise outcome


class State[M: StateMachine]:
    """Owns a replica's state machine: applies entries, writes checkpoints, and sends and installs snapshots.

    Installing a snapshot replaces ``machine``, so callers must not keep a reference to it.
    """

    def __init__(
        self,
        *,
        cluster: str,
        group: GroupId,
        log: Log,
        start: RecoveryPoint,
        checkpoints: CheckpointStore,
        new_machine: Callable[[], M],
        load_machine: Callable[[Iterator[bytes]], M],
        options: Options,
        background: Background,
        send: Callable[[NodeId, Message], None],
    ) -> None:
        """Load the checkpoint that ``start`` selects, if there is one, and delete all other checkpoints.

        This blocks, and may raise ``Damaged``.
        """
        self._send = send
        self._checkpoints = checkpoints
        self._background = background
        self.repairs = 0
        """How often this process has found a damaged checkpoint."""
        self.applied_count = 0
        """How many commands this process has applied, whichever node proposed them."""
        self.machine: M = new_machine()
        if start.checkpoint is not None:
            self.machine = _load(checkpoints, start.applied_index, load_machine)
        checkpoints.discard(start.discarded)
        self._machine_index = start.applied_index
        self._retiring: list[Iterator[None]] = []
        self._is_tidy = self._has_just_started = True
        self._installed: int | None = None
        self._awaits_snapshot = False
        self._needed_at = 0.0
        """When a leader last said that this replica needs a snapshot."""
        self._snapshot_idle_s = options.snapshot_idle_s
        self._sender = SnapshotSender(checkpoints, options)
        newest = start.applied_index if start.checkpoint is not None else 0
        self._checkpointing = Checkpointing(log, checkpoints, options, background, newest, cluster, group)
        self._checkpointing.written_bytes = self.machine.size_bytes
        self._receiver: SnapshotReceiver[M] = SnapshotReceiver(
            checkpoints, load_machine, background, options, self._checkpointing.is_freeing_memory
        )
        self._log = log
        self.catch_up = self._checkpointing.catch_up

    @property
    def checkpoint_index(self) -> int:
        """The index of the newest durable checkpoint, 0 if there is none."""
        return self._checkpointing.index

    @property
    def has_more_work(self) -> bool:
        """Whether another turn should follow, to go on writing a checkpoint or freeing memory."""
        return self._checkpointing.is_writing or bool(self._retiring) or not self._is_tidy

    def apply(self, index: int, payload: bytes) -> Any:
        """Apply an entry and return its results, or None if the loaded checkpoint holds the entry already."""
        if index <= self._machine_index:
            return None
        results = self.machine.apply(index, payload)
        self.applied_count += len(results)
        return results

    def after_commit(self, applied_index: int, *, short_of_room: bool) -> None:
        """Do one small step of each kind of background work. Call this after the Raft loop has flushed the log to disk.

        The work consists of writing a checkpoint, freeing state machines that a snapshot has replaced, and the current
        state machine's own housekeeping (``tidy``).
        """
        if self._has_just_started and self._installed is None:  # Not in the constructor, which runs in a thread.
            self._checkpointing.finish_trim()
        self._has_just_started = False
        if self._installed is not None:
            self._checkpointing.installed(self._installed)
            self._checkpointing.written_bytes = self.machine.size_bytes
            self._installed = None
        self._checkpointing.step(applied_index, self.machine, short_of_room=short_of_room)
        if self._awaits_snapshot:
            self._receiver.load_if_due()
            self._awaits_snapshot = self._receiver.is_busy
        if self._retiring:
            self._free_old_state()
        self._is_tidy = self.machine.tidy()

    def _free_old_state(self) -> None:
        for _ in range(SHORT_RETIRE_STEPS if self._checkpointing.is_short_of_memory else 1):
            if next(self._retiring[0], self) is self:
                self._retiring.pop(0)
                return

    def limit_log(self, share: float, catch_up_bytes: int, *, is_short: bool) -> None:
        """Set the limits on the memory that the log may use.

        A checkpoint is due when the log exceeds both ``Options.checkpoint_bytes`` and ``share`` times the state's size.
        ``catch_up_bytes`` is the maximum memory for entries that are kept after a checkpoint for peers that are
        catching up.

        Set ``is_short`` if memory is low. Checkpoints are then written faster. A node that receives a snapshot also
        writes a checkpoint first, so that it can trim its log before it loads the snapshot.
        """
        self._checkpointing.is_short_of_memory = is_short
        self._checkpointing.log_share = share
        self._checkpointing.catch_up_bytes_max = catch_up_bytes

    @property
    def catch_up_bytes(self) -> int:
        """The estimated memory of the entries that are kept only for peers that are catching up."""
        return self._checkpointing.catch_up_bytes

    def has_large_base(self, applied_index: int) -> bool:
        """Whether the last two applied entries are far larger than the state.

        A checkpoint always keeps its last two entries. So it could free much disk space once one or two more entries
        follow.
        """
        return self._checkpointing.has_large_base(applied_index, self.machine.size_bytes)

    def make_room(self) -> None:
        """Free disk space by removing a half-written checkpoint and a half-received snapshot."""
        self._checkpointing.make_room()
        self._receiver.make_room()

    @property
    def lacking_bytes(self) -> int:
        """The disk space that the next checkpoint needs, if the last attempt found the disk full; otherwise 0."""
        return self.machine.size_bytes if self._checkpointing.found_no_room else 0

    @property
    def is_receiving(self) -> bool:
        """Whether a snapshot is being received or waits to be installed."""
        return self._receiver.is_busy

    @property
    def snapshot_progress_bytes(self) -> tuple[int, int]:
        return self._receiver.progress_bytes

    @property
    def retried_snapshots(self) -> int:
        return self._receiver.retried_snapshots

    def close(self) -> Iterator[None]:
        """Abort unfinished files, close open ones, and return an iterator that frees the state machine in steps."""
        self.make_room()
        self._sender.close_idle(float("inf"))
        return self.machine.retire()

    # ---- backups

    def want_checkpoint(self, index: int) -> None:
        """Request a checkpoint that covers ``index``, unless there is one already."""
        self._checkpointing.wanted_index = max(index, self._checkpointing.wanted_index)

    def open_checkpoint(self) -> CheckpointFile:
        """Open the newest durable checkpoint. The caller closes it."""
        return self._checkpoints.open(self._checkpointing.index)

    # ---- snapshots

    def serve(self, sender: NodeId, pull: SnapshotPull, term: int, now: float) -> None:
        """Send the chunk that a peer asks for."""
        index = self._checkpointing.index
        if self._checkpointing.is_bad:
            return  # The peer asks again.
        chunk_bytes = self.catch_up.chunk_bytes(sender, pull.offset, self._log.appended_bytes, now)
        try:
            if (chunk := self._sender.answer(pull, index, term, now, chunk_bytes)) is not None:
                self.catch_up.sent(sender, chunk, self._log.appended_bytes, now)
                self._send(sender, chunk)
        except CheckpointCorrupt as error:
            self.rewrite_checkpoint(index, error)
        if self._sender.take_sent_twice():
            self._background(lambda: sum(read_through(self._checkpoints, index)), partial(self._checked, index))

    def _checked(self, index: int, outcome: object) -> None:
        if isinstance(outcome, CheckpointCorrupt):
            self.rewrite_checkpoint(index, outcome)
        else:
            _raise_unless_full(outcome)

    @property
    def has_bad_checkpoint(self) -> bool:
        """Whether the newest checkpoint is damaged and its replacement is not durable yet."""
        return self._checkpointing.is_bad

    def rewrite_checkpoint(self, index: int, error: Exception) -> None:
        """Schedule a new checkpoint to replace the damaged one at ``index``.

        The new checkpoint is written from the state in memory. Nothing is done if a newer checkpoint exists already.
        """
        if index == self._checkpointing.index and not self._checkpointing.is_bad:
            log.warning("%s; nothing is lost, and it is being rewritten", error)
            self._checkpointing.is_bad = True
            self.repairs += 1
            self._sender.close_idle(float("inf"))

    def need(self, leader: NodeId, term: int, now: float) -> None:
        """Start or continue downloading a snapshot from ``leader``, which no longer has the entries that this replica
        needs.
        """
        self._awaits_snapshot = True
        self._needed_at = now
        self._checkpointing.free_memory()
        self._send_if(leader, self._receiver.needed(leader, term, now))

    def take(self, sender: NodeId, chunk: SnapshotChunk, term: int, now: float) -> None:
        """Store a chunk of the snapshot that is being pulled, and ask for the next."""
        self._send_if(sender, self._receiver.chunk(sender, chunk, term, now))

    def tick(self, applied_index: int, now: float) -> None:
        """Release the snapshot files and log entries that no peer needs any more."""
        if self._awaits_snapshot and now - self._needed_at > self._snapshot_idle_s:
            self._drop_overtaken_snapshot(applied_index)
        self._sender.close_idle(now)
        self._checkpointing.release_held()

    def _drop_overtaken_snapshot(self, applied_index: int) -> None:
        """Discard a received snapshot that is no longer needed, because this replica has caught up from the log.

        Call this only after the leader has stopped sending ``SnapshotNotice`` messages. Until then, the stored snapshot
        might still be needed to answer the next one.
        """
        machine = self._receiver.drop_up_to(applied_index)
        if machine is not None:
            self._retiring.append(machine.retire())

    def take_ready(self) -> ReadySnapshot[M] | None:
        """Return a received snapshot that is durable, verified and loaded, if there is one."""
        return self._receiver.take_ready()

    def install(self, snapshot: ReadySnapshot[M]) -> None:
        """Replace the state machine with the one loaded from ``snapshot``.

        The caller must already have reset the log to the snapshot's position, in the same iteration of the Raft loop.
        """
        self._checkpointing.abort()
        self._retiring.append(self.machine.retire())
        self.machine = snapshot.machine
        self._machine_index = self._installed = snapshot.header.last.index
        log.info("installed a snapshot of group %d up to index %d", snapshot.header.group, self._installed)

    def _send_if(self, node: NodeId, message: Message | None) -> None:
        if message is not None:
            self._send(node, message)


def _load[M: StateMachine](checkpoints: CheckpointStore, index: int, load_machine: Callable[[Iterator[bytes]], M]) -> M:
    try:
        file = checkpoints.open(index)
        try:
            return load_machine(file.blocks())
        finally:
            file.close()
    except CheckpointCorrupt as error:
        raise Damaged(f"the checkpoint at {index} is bad ({error})") from error
