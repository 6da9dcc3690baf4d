"""Transfers a snapshot to a follower whose next entry is no longer in the leader's log (Raft §7).

A snapshot is the leader's newest checkpoint file, which the follower requests (*pulls*) chunk by chunk. The follower
requests the next chunk only after it has received the previous one. So flow control needs no window, a lost chunk is
simply requested again, and the sender keeps no state except an open file.

The follower stores the bytes, verifies all of them, and loads a second state machine from them in the background. Only
then does it replace its log and its state machine, both in one iteration of the Raft loop (see ``host``).
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass

from dkv.raft.contracts import (
    CheckpointCorrupt,
    CheckpointFile,
    CheckpointHeader,
    CheckpointStore,
    DiskFull,
    NodeId,
    SnapshotSink,
    StateMachine,
)
from dkv.raft.messages import SnapshotChunk, SnapshotPull
from dkv.raft.options import Options

Background = Callable[[Callable[[], object], Callable[[object], None]], None]
"""The type of a function ``background(work, done)`` that runs ``work`` in a thread.

``done`` is then called with the result or the exception, between two iterations of the Raft loop.
"""

RETRY_DOUBLINGS_MAX = 2
"""How many times the timeout for a snapshot chunk may double. It doubles with each retry of the request.

The timeout grows so that duplicate chunks do not fill a congested link.
"""


class SnapshotSender:
    """Answers followers' requests for snapshot chunks, by reading from a checkpoint file.

    A checkpoint that a newer one has replaced stays open as long as a follower is still downloading it.
    """

    def __init__(self, store: CheckpointStore, options: Options) -> None:
        self._store = store
        self._options = options
        self._open: dict[int, tuple[CheckpointFile, float]] = {}
        self._sent_whole_index = 0
        self._was_sent_twice = False

    def answer(
        self, pull: SnapshotPull, newest_index: int, term: int, now: float, chunk_bytes: int = 0
    ) -> SnapshotChunk | None:
        """Return the requested chunk, or the newest checkpoint's first chunk if the requested checkpoint is gone.

        Returns None if there is nothing to send. Raises ``CheckpointCorrupt``.
        """
        index = pull.index if pull.index in self._open else newest_index
        offset = pull.offset if index == pull.index else 0
        if not index:
            return None
        if index not in self._open:
            try:
                self._open[index] = (self._store.open(index), now)
            except DiskFull:
                return None  # the peer asks again
        file, _ = self._open[index]
        self._open[index] = (file, now)
        if offset > file.size_bytes:
            return None
        data = file.read(offset, chunk_bytes or self._options.snapshot_chunk_bytes)
        if offset + len(data) >= file.size_bytes or not data:
            self._was_sent_twice = self._sent_whole_index == index
            self._sent_whole_index = index
        return SnapshotChunk(term, index, offset, file.size_bytes, data)

    def take_sent_twice(self) -> bool:
        """Return whether a checkpoint has been sent completely for the second time since the last call.

        That suggests that the follower rejected the first copy as damaged. It would then reject every further copy too,
        so the caller should verify the file.
        """
        was_sent_twice, self._was_sent_twice = self._was_sent_twice, False
        return was_sent_twice

    def close_idle(self, now: float) -> None:
        """Close the checkpoints that no peer has pulled from for ``snapshot_idle_s``."""
        if not self._open:
            return
        for index, (file, used_at) in list(self._open.items()):
            if now - used_at > self._options.snapshot_idle_s:
                del self._open[index]
                file.close()


@dataclass(slots=True)
class _Transfer:
    """The state of a follower's running snapshot download.

    ``heard_at`` is the time of the leader's latest message. ``unanswered_s`` is how long the last chunk request has
    gone unanswered, counting only time in which other messages from the leader kept arriving.
    """

    leader: NodeId
    heard_at: float
    unanswered_s: float = 0.0
    retries: int = 0
    was_interrupted: bool = False
    index: int = 0
    offset: int = 0
    size_bytes: int = 0
    sink: SnapshotSink | None = None
    is_whole: bool = False
    verifying: bool = False


@dataclass(frozen=True, slots=True)
class ReadySnapshot[M: StateMachine]:
    """A received snapshot that is durable under its final name, verified and loaded, but not yet installed."""

    header: CheckpointHeader
    machine: M


class SnapshotReceiver[M: StateMachine]:
    """Downloads one snapshot at a time from the leader, stores it, and verifies and loads it in the background.

    Loading a completely received snapshot is postponed as long as the callback ``must_wait()`` returns True.
    """

    def __init__(
        self,
        store: CheckpointStore,
        load_machine: Callable[[Iterator[bytes]], M],
        background: Background,
        options: Options,
        must_wait: Callable[[], bool] = bool,
    ) -> None:
        self._must_wait = must_wait
        self._store = store
        self._load = load_machine
        self._background = background
        self._options = options
        self._transfer: _Transfer | None = None
        self._ready: ReadySnapshot[M] | None = None
        self.retried_snapshots = 0

    def needed(self, leader: NodeId, term: int, now: float) -> SnapshotPull | None:
        """Handle a ``SnapshotNotice`` from ``leader``, and return the chunk request to send, or None.

        The request is either the first one of a new transfer, or the retry of one that got no answer.
        """
        if self._ready is not None:
            return None
        if self._transfer is not None:
            if self._transfer.is_whole:
                return None
            if self._transfer.leader == leader:
                return self._retry(self._transfer, term, now)
            self._count_interruption(self._transfer)
            self.abort()
        self._transfer = _Transfer(leader, now)
        return SnapshotPull(term, 0, 0)

    def chunk(self, sender: NodeId, chunk: SnapshotChunk, term: int, now: float) -> SnapshotPull | None:
        """Store a received chunk, and return the request for the next one. After the last chunk, start the
        verification.
        """
        transfer = self._transfer
        if transfer is None or sender != transfer.leader or transfer.is_whole:
            return None
        try:
            if not self._stored(transfer, chunk):
                return None
        except DiskFull:
            self.abort()
            return None
        assert transfer.sink is not None, "a chunk was stored for a transfer that has no file"
        transfer.offset += len(chunk.data)
        transfer.heard_at = now
        transfer.unanswered_s = 0.0
        transfer.retries = 0
        if transfer.offset < transfer.size_bytes:
            return SnapshotPull(term, transfer.index, transfer.offset)
        transfer.is_whole = True
        self.load_if_due()
        return None

    def load_if_due(self) -> None:
        """Start verifying and loading a completely received snapshot, unless that has begun or
        ``must_wait()`` is true.
        """
        transfer = self._transfer
        if transfer is not None and transfer.is_whole and not transfer.verifying and not self._must_wait():
            assert transfer.sink is not None, "a whole snapshot has no file"
            self._verify(transfer, transfer.sink)

    def _retry(self, transfer: _Transfer, term: int, now: float) -> SnapshotPull | None:
        """Return the last chunk request again if it has timed out, so that it is resent. Otherwise return None.

        The timeout is ``snapshot_retry_s``, but it runs only while the leader's ``SnapshotNotice`` messages keep
        arriving. If those stop too, they are probably queued behind the chunk, which is still arriving on a slow link.
        """
        transfer.unanswered_s += min(now - transfer.heard_at, self._options.heartbeat_s)
        transfer.heard_at = now
        if transfer.unanswered_s < self._options.snapshot_retry_s * 2 ** min(transfer.retries, RETRY_DOUBLINGS_MAX):
            return None
        transfer.unanswered_s = 0.0
        transfer.retries += 1
        self._count_interruption(transfer)
        return SnapshotPull(term, transfer.index, transfer.offset)

    def _count_interruption(self, transfer: _Transfer) -> None:
        """Count the transfer in ``retried_snapshots``, at most once, and only if some of its data has already
        arrived.
        """
        if transfer.offset and not transfer.was_interrupted:
            transfer.was_interrupted = True
            self.retried_snapshots += 1

    def take_ready(self) -> ReadySnapshot[M] | None:
        """Remove and return the snapshot that is ready to install, if any."""
        ready, self._ready = self._ready, None
        return ready

    def drop_up_to(self, index: int) -> M | None:
        """Discard the snapshot in progress if it ends at or before the log index ``index``.

        If its state machine was already loaded, return that, so that the caller can free it.
        """
        transfer = self._transfer
        if transfer is not None and transfer.index <= index and not transfer.verifying:
            self.abort()
        ready = self._ready
        if ready is None or ready.header.last.index > index:
            return None
        self._ready = None
        return ready.machine

    @property
    def is_busy(self) -> bool:
        """Whether a snapshot is being received or verified, or waits for the leader's next notice to be installed."""
        return self._transfer is not None or self._ready is not None

    @property
    def progress_bytes(self) -> tuple[int, int]:
        """The pair (bytes received, total bytes) of the snapshot that is being downloaded.

        It is (0, 0) before the first chunk, and again once the snapshot is loaded.
        """
        return (0, 0) if self._transfer is None else (self._transfer.offset, self._transfer.size_bytes)

    def make_room(self) -> None:
        """Abort the snapshot download to free disk space.

        A snapshot that is already being loaded is kept, because installing it frees space too.
        """
        if self._transfer is not None and not self._transfer.verifying:
            self.abort()

    def abort(self) -> None:
        """Abort the snapshot download and delete its file. The leader's next ``SnapshotNotice`` starts a new
        download.
        """
        transfer, self._transfer = self._transfer, None
        if transfer is not None and transfer.sink is not None:
            transfer.sink.abort()

    def _stored(self, transfer: _Transfer, chunk: SnapshotChunk) -> bool:
        if chunk.index != transfer.index:
            if chunk.offset != 0:
                return False
            self._begin(transfer, chunk)
        if chunk.offset != transfer.offset or chunk.size_bytes != transfer.size_bytes:
            return False
        assert transfer.sink is not None, "a chunk arrived for a transfer that has no file"
        transfer.sink.write(chunk.data)
        return True

    def _begin(self, transfer: _Transfer, chunk: SnapshotChunk) -> None:
        if transfer.sink is not None:
            transfer.sink.abort()
        transfer.index = chunk.index
        transfer.offset = 0
        transfer.size_bytes = chunk.size_bytes
        transfer.sink = self._store.receive()

    def _verify(self, transfer: _Transfer, sink: SnapshotSink) -> None:
        transfer.verifying = True

        def work() -> ReadySnapshot[M]:
            file = sink.finish()
            try:
                return ReadySnapshot(file.header, self._load(file.blocks()))
            finally:
                file.close()

        self._background(work, self._verified)

    def _verified(self, outcome: object) -> None:
        self._transfer = None
        if isinstance(outcome, ReadySnapshot):
            self._ready = outcome
        elif not isinstance(outcome, CheckpointCorrupt | DiskFull):
            assert isinstance(outcome, BaseException), f"neither a snapshot nor an error: {outcome!r}"
            raise outcome
