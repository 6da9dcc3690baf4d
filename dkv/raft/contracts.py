"""The interfaces that Raft needs from its surroundings: the log on disk, the state machine and the checkpoints.

Each has two implementations: the real one (``storage``, ``checkpoint``, ``dkv.kv``) and the simulator's.

An *entry* is one element of the Raft log. A *checkpoint* is the applied state on disk, with the index of its last
entry. A *snapshot* is a checkpoint that is sent to another node. A *turn* is one pass of a node's Raft work for all its
groups (``host``). It includes one *commit*, which flushes the logs to disk and is unrelated to Raft's commit index.
"""

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol

import msgspec

from dkv.errors import DkvError, StartupError

NodeId = str
"""A voter's identity, in the form ``name.incarnation`` (``n1.3f9a2c1b``).

A node whose disk was wiped gets a new incarnation, and so counts as a different voter. Otherwise it could vote twice in
one term, since it has forgotten its earlier vote.
"""

GroupId = int


class Entry(NamedTuple):
    """One log entry, in pysyncobj's order of fields. ``command[:1]`` is its kind (``messages.py``)."""

    command: bytes
    index: int  # type: ignore[assignment]  # hides tuple.index, which is not needed here
    term: int


NO_OP = b"\x01"
GENESIS: tuple[Entry, Entry] = (Entry(NO_OP, 0, 0), Entry(NO_OP, 1, 0))
"""The two placeholder entries with which every new Raft log begins.

pysyncobj needs at least two entries in a log (its *base*). Starting with these means that no code has to handle an
empty log.
"""


@dataclass(frozen=True, slots=True)
class LoggedState:
    """What a group's log held when it was opened."""

    entries: list[Entry]
    term: int
    vote: NodeId | None
    commit_index: int
    """A lower bound of the commit index. It may lag, because it is usually written only along with other changes."""
    base_voters: tuple[NodeId, ...]
    """The voters as of the first entry (before any later configuration entry)."""


class GroupState(msgspec.Struct, frozen=True):
    """The stored metadata of a group's log.

    Entries ``first_index..last_index`` are the log. Stored entries outside that range are left over, and ignored.
    """

    term: int
    vote: NodeId | None
    commit_index: int
    base_voters: tuple[NodeId, ...]
    first_index: int
    last_index: int


class Change(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The change that one flush to disk makes to one Raft group's stored log.

    ``state`` replaces the stored metadata. If there are ``entries``, the stored log is cut off at the index of the
    first of them, and they are appended.
    """

    group: GroupId
    state: GroupState
    entries: list[Entry]

    @property
    def kept_index(self) -> int:
        """The last log index up to which this change leaves the previously stored entries in place."""
        return self.entries[0].index - 1 if self.entries else self.state.last_index


class GroupLog(Protocol):
    """One group's view of the node's log. Calls are buffered, and ``Storage.commit`` makes them all durable at once.

    Invariant: nothing that these calls record is acknowledged to a peer or a client before that commit has returned.
    """

    def load(self) -> LoggedState: ...
    def append(self, entry: Entry) -> None: ...
    def truncate_from(self, index: int) -> None: ...
    def trim_to(self, index: int, base_voters: Sequence[NodeId]) -> None: ...
    def reset(self, base: Sequence[Entry], base_voters: Sequence[NodeId]) -> None: ...
    def set_hard_state(self, term: int, vote: NodeId | None) -> None: ...
    def set_commit_index(self, index: int) -> None: ...


class StateMachine(Protocol):
    """The replicated state, to which committed entries are applied.

    It must be deterministic: the same entries give the same state and results on every node. Applying an entry must
    never raise an exception.
    """

    @property
    def size_bytes(self) -> int:
        """The approximate size of a checkpoint of this state."""
        ...

    @property
    def count(self) -> int:
        """The number of keys."""
        ...

    def apply(self, index: int, payload: bytes) -> Sequence[Any]:
        """Apply the entry at ``index``, and return a result for each of its commands."""
        ...

    def tidy(self) -> bool:
        """Do a few milliseconds of deferred housekeeping. Called after each iteration of the Raft loop.

        Returns True if the housekeeping is finished, and False if work is left for the next iteration.
        """
        ...

    def prepare(self) -> bool:
        """Do a few milliseconds of the work that makes ``freeze`` cheap. Return True once that work is finished."""
        ...

    def freeze(self) -> Iterator[bytes]:
        """Serialise the state as of now into blocks of about 128 KiB. ``apply`` may go on between two blocks.

        Only one iterator exists at a time. Each ``next`` takes a few milliseconds at most, whatever the state's size.
        """
        ...

    def retire(self) -> Iterator[None]:
        """Return an iterator that frees this machine's memory in small steps, once the machine is no longer used.
        Freeing a million rows at once would stall the event loop.
        """
        ...


@dataclass(frozen=True, slots=True)
class CheckpointHeader:
    """The position of a checkpoint in its group's log: it covers all entries up to and including ``last``.

    ``previous`` is the entry before ``last``. It is included because pysyncobj needs at least two entries in a log.
    When a follower installs the checkpoint as a snapshot, its log is replaced by these two entries.
    """

    cluster: str
    group: GroupId
    previous: Entry
    last: Entry
    voters: tuple[NodeId, ...]
    """The voters as of ``last``."""


class CheckpointFile(Protocol):
    """A durable checkpoint, open for reading. It stays readable after a newer one has replaced it."""

    header: CheckpointHeader
    size_bytes: int

    def read(self, offset: int, size_bytes: int) -> bytes: ...
    def blocks(self) -> Iterator[bytes]:
        """Yield the blocks that ``StateMachine.freeze`` made, each verified. Raises ``CheckpointCorrupt``."""
        ...

    def close(self) -> None: ...


class CheckpointWriter(Protocol):
    """A checkpoint that is being written.

    It does not count as a checkpoint until ``finish`` is called. A crash before that leaves only a temporary file.
    """

    def add(self, block: bytes) -> None: ...

    def finish(self) -> None:
        """Flush and fsync the file, give it its final name, and fsync the directory. Slow, so it runs in a thread."""
        ...

    def abort(self) -> None: ...


class SnapshotSink(Protocol):
    """The file for a snapshot that arrives from another node, chunk by chunk and in order."""

    @property
    def received_bytes(self) -> int: ...

    def write(self, data: bytes) -> None: ...

    def finish(self) -> CheckpointFile:
        """Verify and fsync the file and give it its final name. Runs in a thread. Raises ``CheckpointCorrupt``."""
        ...

    def abort(self) -> None: ...


class CheckpointStore(Protocol):
    """The checkpoints of one group on this node's disk."""

    def headers(self) -> list[CheckpointHeader]:
        """Return the headers of all complete checkpoints, newest first."""
        ...

    def open(self, index: int) -> CheckpointFile:
        """Open the checkpoint at ``index``. Raises ``DiskFull`` if no file descriptor is free at the moment."""
        ...

    def create(self, header: CheckpointHeader) -> CheckpointWriter: ...
    def receive(self) -> SnapshotSink: ...

    def discard(self, indexes: Collection[int]) -> None:
        """Delete these checkpoints. Call only once a newer one, and the log that goes with it, are durable."""
        ...


class Ticket(Protocol):
    """The callback that receives an operation's result or error.

    It is called at most once, and only after the current iteration of the Raft loop has flushed the log to disk.
    """

    def complete(self, value: Any) -> None: ...
    def fail(self, error: DkvError) -> None: ...


class DiskFull(Exception):
    """The disk has no room for a write, or no file descriptor is free.

    Nothing that was written before is harmed, and the caller may try again later.
    """


class Damaged(StartupError):
    """This node has lost data that it had flushed to disk, or its state is wrong.

    The node may have forgotten a vote or an acknowledged entry, so it must never take part in Raft with its current
    identity again (``dkv.node.mending``).

    There is one exception. If the node finds at startup that only one Raft group's entries or checkpoint are lost, and
    all terms and votes are intact, ``group`` names that group. If the group has moved to other nodes meanwhile, the
    node may keep its identity.
    """

    def __init__(self, what: str, group: GroupId | None = None) -> None:
        super().__init__(
            f"this node's data are damaged: {what}. Nothing was changed; if the cluster's other nodes are healthy, "
            "start it with --on-damage mend, or move its whole data directory away and start it with --join: it comes "
            "back under a new identity and fetches everything from them"
        )
        self.what = what
        self.group = group


class CheckpointCorrupt(Exception):
    """A checkpoint's bytes are not those that were written."""
