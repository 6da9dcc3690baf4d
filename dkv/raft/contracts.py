"""What the Raft room asks of its surroundings: the log on disk, the state machine, the checkpoints.

Two implementations stand behind each: the real one (``storage``, ``checkpoint``, ``dkv.kv``) and the simulator's.
Words: an *entry* is one element of the Raft log; a *checkpoint* is the applied state on disk with the index that it
belongs to; a *snapshot* is a checkpoint on its way to another node.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol

import msgspec

from dkv.errors import DkvError, StartupError

NodeId = str
"""A voter's identity, ``name.incarnation`` (``n1.3f9a2c1b``): a wiped disk makes a new incarnation, so no identity
ever votes twice in a term."""

GroupId = int


class Entry(NamedTuple):
    """One log entry, in pysyncobj's order of fields. ``command[:1]`` is its kind (``messages.py``)."""

    command: bytes
    index: int  # type: ignore[assignment]  # hides tuple.index, which nobody needs here
    term: int


NO_OP = b"\x01"
GENESIS: tuple[Entry, Entry] = (Entry(NO_OP, 0, 0), Entry(NO_OP, 1, 0))
"""Every log begins with two agreed entries: pysyncobj wants two base entries, so an empty log is not a special case."""


@dataclass(frozen=True, slots=True)
class LoggedState:
    """What a group's log held when it was opened."""

    entries: list[Entry]
    term: int
    vote: NodeId | None
    commit_index: int
    """A lower bound: the last one that was written along with something else."""
    base_voters: tuple[NodeId, ...]
    """The voters as of the first entry (before any later configuration entry)."""


class GroupState(msgspec.Struct, frozen=True):
    """All of a group's log that is not an entry. Entries ``first_index..last_index`` are the log; others are
    debris."""

    term: int
    vote: NodeId | None
    commit_index: int
    base_voters: tuple[NodeId, ...]
    first_index: int
    last_index: int


class Change(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What one commit does to one group's log: it gets this state, and these entries in the place of any others from
    their index on."""

    group: GroupId
    state: GroupState
    entries: list[Entry]

    @property
    def kept_index(self) -> int:
        """The log's former entries behind this one go."""
        return self.entries[0].index - 1 if self.entries else self.state.last_index


class LogStore(Protocol):
    """The files beneath ``Storage``. What writes is durable on return, or raises ``DiskFull`` or ``FatalError``."""

    @property
    def identity(self) -> bytes | None: ...

    @property
    def states(self) -> Mapping[GroupId, GroupState]: ...

    @property
    def has_work(self) -> bool:
        """The next turn should ``write`` though it has no changes: there is something to delete or to repair."""
        ...

    @property
    def owed_bytes(self) -> int:
        """Room on the disk that the commits so far have yet to take."""
        ...

    def be_sparing(self, sparing: bool) -> None: ...

    def raise_format(self, to: int) -> None:
        """Versions that know only lower formats refuse the files from now on. The format never falls."""
        ...

    def read(self, group: GroupId) -> list[Entry]:
        """The whole log. Raises ``Damaged``."""
        ...

    def write(self, changes: Sequence[Change]) -> None:
        """All or none of them. The first change of a group founds it."""
        ...

    def write_identity(self, identity: bytes) -> None: ...

    def replace(self, identity: bytes, change: Change) -> None:
        """Forget all groups and found one, under another identity, in one step."""
        ...

    def close(self) -> None: ...


class GroupLog(Protocol):
    """One group's view of the node's log file. Calls are buffered; ``Storage.commit`` makes all durable at once.

    Order duty: nothing that these calls record may be promised to anybody before that commit has returned.
    """

    def load(self) -> LoggedState: ...
    def append(self, entry: Entry) -> None: ...
    def truncate_from(self, index: int) -> None: ...
    def trim_to(self, index: int, base_voters: Sequence[NodeId]) -> None: ...
    def reset(self, base: Sequence[Entry], base_voters: Sequence[NodeId]) -> None: ...
    def set_hard_state(self, term: int, vote: NodeId | None) -> None: ...
    def set_commit_index(self, index: int) -> None: ...


class StateMachine(Protocol):
    """Deterministic and total: the same entries give the same state and results on every node, and none raises."""

    @property
    def size_bytes(self) -> int:
        """About as many as a checkpoint takes."""
        ...

    def apply(self, index: int, payload: bytes) -> Sequence[Any]:
        """The entry at ``index`` → a result for each of its commands."""
        ...

    def tidy(self) -> bool:
        """After each turn: a step of some milliseconds of what nobody waits for. False: call again, a turn later."""
        ...

    def prepare(self) -> bool:
        """A step of a few milliseconds towards a ``freeze`` that costs nothing. False: call again, a turn later."""
        ...

    def freeze(self) -> Iterator[bytes]:
        """The state as of now, as blocks of about 128 KiB; ``apply`` may go on between two blocks.

        One iterator at a time. Each ``next`` takes a few milliseconds at most, whatever the size of the state.
        """
        ...

    def retire(self) -> Iterator[None]:
        """Take a machine apart that a snapshot replaced, in small steps: freeing 1e6 rows at once stalls the loop."""
        ...


@dataclass(frozen=True, slots=True)
class CheckpointHeader:
    """What a checkpoint is the state *of*: everything up to and including ``last``."""

    cluster: str
    group: GroupId
    previous: Entry
    last: Entry
    voters: tuple[NodeId, ...]
    """The voters as of ``last``."""


class CheckpointFile(Protocol):
    """A durable checkpoint, readable by offset, for sending. Reading stays possible after it was superseded."""

    header: CheckpointHeader
    size_bytes: int

    def read(self, offset: int, size_bytes: int) -> bytes: ...
    def blocks(self) -> Iterator[bytes]:
        """The blocks of ``StateMachine.freeze``, each verified; raises ``CheckpointCorrupt``."""
        ...

    def close(self) -> None: ...


class CheckpointWriter(Protocol):
    """A checkpoint in the making. Invisible until ``finish`` returned; a crash before that leaves a stray file."""

    def add(self, block: bytes) -> None: ...

    def finish(self) -> None:
        """Flush, fsync, give the file its name, fsync the directory. Slow: runs in a thread."""
        ...

    def abort(self) -> None: ...


class SnapshotSink(Protocol):
    """A checkpoint that arrives from another node, chunk by chunk, in order."""

    @property
    def received_bytes(self) -> int: ...

    def write(self, data: bytes) -> None: ...

    def finish(self) -> CheckpointFile:
        """Verify everything, fsync, name it. Slow: runs in a thread. Raises ``CheckpointCorrupt``."""
        ...

    def abort(self) -> None: ...


class CheckpointStore(Protocol):
    """The checkpoints of one group on this node's disk."""

    def headers(self) -> list[CheckpointHeader]:
        """Of all complete ones, newest first."""
        ...

    def open(self, index: int) -> CheckpointFile:
        """``DiskFull``: not now, for want of a file descriptor."""
        ...

    def create(self, header: CheckpointHeader) -> CheckpointWriter: ...
    def receive(self) -> SnapshotSink: ...

    def discard(self, indexes: Collection[int]) -> None:
        """Delete these. Order duty: only once a newer one, and the log that goes with it, are durable."""
        ...


class Ticket(Protocol):
    """Whoever waits for the end of an operation. Called at most once, and only after the turn's commit."""

    def complete(self, value: Any) -> None: ...
    def fail(self, error: DkvError) -> None: ...


class DiskFull(Exception):
    """There is no room for what should be written, or no descriptor for its file. Nothing that was written before is
    harmed; try again later."""


class Damaged(StartupError):
    """This node has lost something that it had flushed, or holds a wrong state. It may have forgotten a vote or an
    acknowledged entry, so it must never take part under its identity again (``dkv.node.mending``).

    ``group`` is given where a start has lost entries or the checkpoint of that group, but no term and no vote. If the
    group has moved to other nodes meanwhile, the node may go on.
    """

    def __init__(self, what: str, group: GroupId | None = None) -> None:
        super().__init__(
            f"this node's data are damaged: {what}. Nothing was changed; if the other nodes of the cluster are well, "
            "start it with --on-damage mend, or move its whole data directory away and start it with --join: it comes "
            "back under a new identity and fetches everything from them"
        )
        self.what, self.group = what, group


class CheckpointCorrupt(Exception):
    """A checkpoint's bytes are not those that were written."""
