"""A replica's applied state: the machine, its checkpoints on disk, snapshots out to peers and in from a leader."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Final, Generic, TypeVar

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
from dkv.raft.log import Log
from dkv.raft.messages import Message, SnapshotChunk, SnapshotPull
from dkv.raft.options import Options
from dkv.raft.recovery import RecoveryPoint, read_through
from dkv.raft.snapshots import Background, ReadySnapshot, SnapshotReceiver, SnapshotSender

# When the applied state is written down, and what may be forgotten once it is.
#
# Rare, in slices between turns, never in the way of the log: a checkpoint begins when enough log has come since the
# last one (not at the same index on all nodes), freezes the machine, takes one block a turn, and is flushed beside
# the loop. Then the log behind it goes, but for a tail for peers that were away for a moment. Everything here runs
# after a turn's commit: a checkpoint of index i never becomes visible before the log up to i is durable. On a disk
# that is nearly full one is written early, as soon as deletes have made it smaller than the last: that is what gives
# their room back.


PAUSE_TURNS: Final = 1000
"""After one that found no room, unless there is room again before: seconds under load, a minute without."""

SHRUNK: Final = 1 / 32
"""Of the last checkpoint's bytes: what the next one has to give back to be written early."""

log = logging.getLogger(__name__)


class Checkpointing:
    """The checkpoints of one replica. ``index``: of the newest durable one, 0 if there is none. ``written_bytes``: the
    state's size then. ``found_no_room``: the last attempt."""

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
        self._log, self._store, self._options, self._background = log, store, options, background
        self._cluster, self._group = cluster, group
        self.index = index
        self.wanted_index = 0
        """A backup waits for a checkpoint that holds this entry."""
        self.is_bad = False
        """The newest one was found damaged, so another is due at once, even at the same index."""
        self._state_bytes = 0
        self._blocks: Iterator[bytes] | None = None
        self._writer: CheckpointWriter | None = None
        self._header: CheckpointHeader | None = None
        self._preparing = self._flushing = False
        self._pause_turns = 0
        self._was_short = False
        self._frozen_bytes = self.written_bytes = 0
        self.found_no_room = False

    @property
    def is_writing(self) -> bool:
        """It is prepared, or blocks are still to be taken: another turn should follow soon."""
        return self._preparing or self._blocks is not None

    def step(self, applied_index: int, machine: StateMachine, *, short_of_room: bool = False) -> None:
        """After a turn's commit: begin, or go on with, or leave it."""
        if self._was_short and not short_of_room:
            self._pause_turns = 0
        self._was_short = short_of_room
        if self._blocks is not None:
            self._take_block()
        elif self._preparing or (not self._flushing and self._is_due(applied_index, machine)):
            self._preparing = not machine.prepare()
            if not self._preparing:
                self._begin(applied_index, machine)

    def installed(self, index: int) -> None:
        """A snapshot took the place of state and log; its file is the newest checkpoint. Call after the commit."""
        self.abort()
        self.index, self.found_no_room, self.is_bad = index, False, False
        self._background(lambda: self._discard_older(index), _raise_unless_full)

    def make_room(self) -> None:
        """A commit found the disk full, perhaps by what is written here."""
        if self._writer is not None:
            self.abort()
            self._has_no_room()

    def _has_no_room(self) -> None:
        self.found_no_room, self._pause_turns = True, PAUSE_TURNS

    def abort(self) -> None:
        """The machine that is being written was replaced."""
        blocks, writer = self._blocks, self._writer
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
        if self._was_short and machine.size_bytes < self.written_bytes * (1 - SHRUNK):
            return True
        later = 1 + self._options.checkpoint_lag
        if entries >= self._options.checkpoint_entries * later:
            return True
        bytes_due = max(self._options.checkpoint_bytes, self._state_bytes // 2) * later
        return self._log.size_bytes >= bytes_due + self._kept_bytes()

    def _kept_bytes(self) -> int:
        """Log behind the last checkpoint does not count again."""
        return self._options.keep_bytes if self.index else 0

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
        self._frozen_bytes = machine.size_bytes
        self._header, self._blocks, self._state_bytes = header, machine.freeze(), 0

    def _take_block(self) -> None:
        assert self._blocks is not None, "a checkpoint is being written"
        assert self._writer is not None, "it has a file"
        assert self._header is not None, "and a header"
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
        writer, index = self._writer, self._header.last.index
        self._blocks = self._writer = self._header = None
        self._flushing = True
        self._background(writer.finish, lambda outcome: self._flushed(index, outcome))

    def _flushed(self, index: int, outcome: object) -> None:
        self._flushing = False
        if isinstance(outcome, DiskFull):
            self._has_no_room()
            return
        _raise_if_failed(outcome)
        self.found_no_room, self.written_bytes = False, self._frozen_bytes
        self.is_bad = self.is_bad and index < self.index
        if index <= self.index:
            return  # a snapshot from the leader overtook it, or it took the place of a bad one
        self.index = index
        self._background(lambda: self._discard_older(index), _raise_unless_full)
        self._trim(index)

    def _discard_older(self, index: int) -> None:
        # Older ones only: these calls may overtake each other, and the newest must survive all of them.
        self._store.discard([header.last.index for header in self._store.headers() if header.last.index < index])

    def _trim(self, index: int) -> None:
        """Forget log before the checkpoint's two base entries, but for the tail that peers may still ask for."""
        keep_from = min(index - 1, self._log.last_index - self._options.keep_entries)
        size_bytes = 0
        for position in range(index - 1, max(keep_from, self._log.first_index), -1):
            size_bytes += len(self._log.entry(position).command)
            if size_bytes > self._options.keep_bytes:
                keep_from = position
                break
        self._log.trim_to(keep_from)


def _raise_unless_full(outcome: object) -> None:
    if not isinstance(outcome, DiskFull):  # then it is done the next time
        _raise_if_failed(outcome)


def _raise_if_failed(outcome: object) -> None:
    if isinstance(outcome, BaseException):
        raise outcome


M = TypeVar("M", bound=StateMachine)


class State(Generic[M]):
    """``machine`` is another object after an install: never keep it."""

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
        """Load what ``start`` says. Blocking; raises ``Damaged``."""
        self._send, self._checkpoints, self._background = send, checkpoints, background
        self.repairs = 0
        """How often a checkpoint was found bad while this process ran."""
        self.applied_count = 0
        """Commands, by this process, whoever proposed them."""
        self.machine: M = new_machine()
        if start.checkpoint is not None:
            self.machine = _load(checkpoints, start.applied_index, load_machine)
        checkpoints.discard(start.discarded)
        self._machine_index = start.applied_index
        self._retiring: list[Iterator[None]] = []
        self._is_tidy = True
        self._installed: int | None = None
        self._sender = SnapshotSender(checkpoints, options)
        self._receiver: SnapshotReceiver[M] = SnapshotReceiver(checkpoints, load_machine, background, options)
        newest = start.applied_index if start.checkpoint is not None else 0
        self._checkpointing = Checkpointing(log, checkpoints, options, background, newest, cluster, group)
        self._checkpointing.written_bytes = self.machine.size_bytes

    @property
    def checkpoint_index(self) -> int:
        """Of the newest durable checkpoint, 0 for none."""
        return self._checkpointing.index

    @property
    def has_more_to_do(self) -> bool:
        """A checkpoint is being written, or what is no longer needed taken apart: another turn should follow."""
        return self._checkpointing.is_writing or bool(self._retiring) or not self._is_tidy

    def apply(self, index: int, payload: bytes) -> Any:
        """The machine's results; None for what the checkpoint that we started from holds already."""
        if index <= self._machine_index:
            return None
        results = self.machine.apply(index, payload)
        self.applied_count += len(results)
        return results

    def settle(self, applied_index: int, *, short_of_room: bool) -> None:
        """After a turn's commit: one slice of whatever is under way."""
        if self._installed is not None:
            self._checkpointing.installed(self._installed)
            self._checkpointing.written_bytes = self.machine.size_bytes
            self._installed = None
        self._checkpointing.step(applied_index, self.machine, short_of_room=short_of_room)
        if self._retiring and next(self._retiring[0], self) is self:
            self._retiring.pop(0)
        self._is_tidy = self.machine.tidy()

    def make_room(self) -> None:
        """Remove what is half written: a checkpoint, or a snapshot on its way in."""
        self._checkpointing.make_room()
        self._receiver.make_room()

    @property
    def lacking_bytes(self) -> int:
        """See ``Replica``."""
        return self.machine.size_bytes if self._checkpointing.found_no_room else 0

    @property
    def is_receiving(self) -> bool:
        """A snapshot is on its way in."""
        return self._receiver.is_busy

    def close(self) -> Iterator[None]:
        """See ``Replica``."""
        self.make_room()
        self._sender.close_idle(float("inf"))
        return self.machine.retire()

    # ---- backups

    def want_checkpoint(self, index: int) -> None:
        """See ``Replica``."""
        self._checkpointing.wanted_index = max(index, self._checkpointing.wanted_index)

    def open_checkpoint(self) -> CheckpointFile:
        """See ``Replica``."""
        return self._checkpoints.open(self._checkpointing.index)

    # ---- snapshots

    def serve(self, sender: NodeId, pull: SnapshotPull, term: int, now: float) -> None:
        """Send the chunk that a peer asks for."""
        index = self._checkpointing.index
        if self._checkpointing.is_bad:
            return  # The peer asks again.
        try:
            self._send_if(sender, self._sender.answer(pull, index, term, now))
        except CheckpointCorrupt as error:
            self.rewrite_checkpoint(index, error)
        if self._sender.take_doubt():
            self._background(lambda: sum(read_through(self._checkpoints, index)), partial(self._checked, index))

    def _checked(self, index: int, outcome: object) -> None:
        if isinstance(outcome, CheckpointCorrupt):
            self.rewrite_checkpoint(index, outcome)
        else:
            _raise_unless_full(outcome)

    @property
    def has_bad_checkpoint(self) -> bool:
        return self._checkpointing.is_bad

    def rewrite_checkpoint(self, index: int, error: Exception) -> None:
        """See ``Replica``."""
        if index == self._checkpointing.index and not self._checkpointing.is_bad:
            log.warning("%s; nothing is lost, and it is written anew", error)
            self._checkpointing.is_bad = True
            self.repairs += 1
            self._sender.close_idle(float("inf"))

    def need(self, leader: NodeId, term: int, now: float) -> None:
        """Our log ends before the leader's begins: pull its state."""
        self._send_if(leader, self._receiver.needed(leader, term, now))

    def take(self, sender: NodeId, chunk: SnapshotChunk, term: int, now: float) -> None:
        """The next bytes of what we pull."""
        self._send_if(sender, self._receiver.chunk(sender, chunk, term, now))

    def tick(self, term: int, now: float) -> None:
        """Ask again for what was lost; close what nobody reads any more."""
        pull = self._receiver.resend(term, now)
        if pull is not None:
            self._send(*pull)
        self._sender.close_idle(now)

    def take_ready(self) -> ReadySnapshot[M] | None:
        """A snapshot that is durable, verified and loaded."""
        return self._receiver.take_ready()

    def install(self, snapshot: ReadySnapshot[M]) -> None:
        """Put its machine in the place of ours; the log was reset in this very turn."""
        self._checkpointing.abort()
        self._retiring.append(self.machine.retire())
        self.machine = snapshot.machine
        self._machine_index = self._installed = snapshot.header.last.index

    def _send_if(self, node: NodeId, message: Message | None) -> None:
        if message is not None:
            self._send(node, message)


def _load(checkpoints: CheckpointStore, index: int, load_machine: Callable[[Iterator[bytes]], M]) -> M:
    try:
        file = checkpoints.open(index)
        try:
            return load_machine(file.blocks())
        finally:
            file.close()
    except CheckpointCorrupt as error:
        raise Damaged(f"the checkpoint at {index} is bad ({error})") from error
