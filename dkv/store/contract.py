"""The protocol ``Keys``, through which the HTTP routes read and write, and the values that it takes and returns.

Every method may raise the errors of ``dkv.errors``, and no other exception is expected. A ``deadline`` is in monotonic
seconds. A method that is given one answers or raises ``Timeout`` by then.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

import msgspec

from dkv.errors import Compacted, LeaderHint, SlotMoved
from dkv.kv.commands import Command, Result, Row
from dkv.kv.state_machine import KeyValue
from dkv.kv.stored_page import StoredPage
from dkv.kv.structs import Page
from dkv.kv.versions.notes import Retentions
from dkv.protocol.du import SizesPage
from dkv.protocol.levels import Level
from dkv.raft.contracts import GroupId, Ticket
from dkv.raft.waiters import Waiter
from dkv.store.locks import LockWaiters
from dkv.store.sizes import SizesQuery


class View(msgspec.Struct, frozen=True, gc=False):
    """This node's current view of the cluster, for the headers of each reply. ``node`` is the node's name.

    This is a msgspec Struct for speed, because an instance may be created for each reply. That takes 0.2 µs, against
    1.5 µs for a frozen dataclass.
    """

    node: str
    leader: LeaderHint | None
    term: int
    applied_index: int
    shards: int = 0
    """The version of the node's placement table (``dkv.placement.table``), or 0 if the cluster is not sharded."""


class ReadReply(msgspec.Struct, frozen=True, gc=False):
    """The result of a read: the ``rows`` in the order of the keys, the state's ``index``, and the ``level`` used."""

    rows: list[Row | None]
    index: int
    level: Level
    invites: bool = False
    """Whether the reply asks the client to send its next linearizable gets to this node, a lightly loaded leader.

    See ``dkv.protocol.invitations``.
    """


class InspectReply(msgspec.Struct, frozen=True, gc=False):
    """The result of ``Keys.inspect``: what the function returned, with ``index`` and ``level`` as in ``ReadReply``."""

    value: Any
    index: int
    level: Level


Inspector = Callable[[KeyValue], Any]
"""A function that reads anything from the state, without waiting. It may raise the errors of ``dkv.errors``."""


class Scan(msgspec.Struct, frozen=True):
    """A request for one page of a scan: up to ``limit`` keys with ``prefix``, after the key ``after``.

    An empty ``after`` starts at the first key. ``token`` is the continuation token that the previous page returned. If
    ``held`` is set, all pages are read from one snapshot of the state. ``closes`` means that the client wants no
    further page, so the snapshot can be released. ``of_versions`` is as in ``Query``, and does not work with a token.
    """

    prefix: str | None
    after: str
    limit: int
    keys_only: bool
    held: bool
    token: str | None
    level: Level
    min_index: int = 0
    freshness_s: float | None = None
    closes: bool = False
    delimiter: str = ""
    of_versions: bool = False


class HeldElsewhere(Compacted):
    """The snapshot that this scan reads is kept by another member. The HTTP layer then gets the page from
    that member.
    """

    def __init__(self, message: str, holder: LeaderHint) -> None:
        super().__init__(message)
        self.holder = holder


@dataclass(slots=True)
class ScanReply:
    """One page of a scan, with its tokens.

    - ``next``: the token of the next page, or None on the last page.
    - ``token``: a token for a watch, which then gets every change that came after the scan's first page.
    - ``time_ms``: the time from which the rows' times to live are counted.
    - ``index`` and ``level``: as in ``ReadReply``.
    - ``prefix`` and ``delimiter``: the values that the scan used, from the request or from its token.
    """

    page: Page | StoredPage
    next: str | None
    token: str
    time_ms: int
    index: int
    level: Level
    prefix: str
    delimiter: str = ""


def elsewhere() -> SlotMoved:
    """Return the error for a key that is moving to another group, or that a transaction has locked.

    The node usually retries the request, so that no client sees this error.
    """
    text = "A key is on its way to another group, or a transaction holds it. Nothing was changed; try again."
    return SlotMoved(text, retry_after_s=0.05)


class Queue(Protocol):
    """The interface through which the pipelined requests of an HTTP connection use one Raft group's store on this node.

    Writes, and reads that go through the log, take effect in the order of the calls or not at all. A request that the
    group refuses is not retried. Each outcome goes to ``ticket``, the request's callback.
    """

    @property
    def group(self) -> GroupId: ...

    @property
    def applied_index(self) -> int: ...

    def value_length(self, key: str) -> int:
        """The length of the key's value in the local state, or 0 if it has none."""
        ...

    def take_write(self, commands: Sequence[Command], ticket: Ticket, deadline: float) -> Waiter: ...

    def take_log_read(self, key: str, level: Level, ticket: Ticket, deadline: float) -> Waiter:
        """Read a key by way of a Raft log entry, so that the read is ordered with the writes.

        The callback ``ticket`` gets a ``ReadReply`` with the key's value and revision as of that entry.
        """
        ...

    def begin_read(
        self,
        keys: Sequence[str],
        level: Level,
        ticket: Ticket,
        *,
        deadline: float,
        min_index: int = 0,
        freshness_s: float | None = None,
    ) -> Waiter | None: ...


class Keys(Protocol):
    """Access to keys, locks and system rows (dkv's own keys). Implemented by ``NotReadyStore``, ``GroupStore`` and
    ``ShardedStore``.
    """

    @property
    def cluster(self) -> str:
        """The cluster's label (``dkv.protocol.cluster_header``), or "" while this node belongs to none."""
        ...

    def system(self) -> Mapping[str, Row]:
        """This node's copy of dkv's internal keys (*system rows*). The same object is returned until one of them
        changes.
        """
        ...

    def retentions(self) -> Retentions:
        """The prefixes whose history is kept. Writes under them need notes. It is called for each write."""
        ...

    def view(self) -> View:
        """This node's view of the cluster. It must be cheap, since it is called for each reply."""
        ...

    def time_ms(self) -> int:
        """The current time on the clock by which keys expire."""
        ...

    def mark(self, floor: int = 0) -> int | None:
        """Return the current *mark*, or None if this node has no state yet.

        A mark is a timestamp that a client receives in replies and sends along with an idempotency id. It lets the
        cluster tell whether a retry is too old to be recognised as a duplicate (``dkv.protocol.marks``). This mark and
        all later ones are greater than ``floor``, which may come from a Raft group on another node.
        """
        ...

    async def write(self, commands: Sequence[Command], *, deadline: float) -> list[Result]:
        """Apply the commands in order, in one log entry, and return a result for each."""
        ...

    async def read(
        self,
        keys: Sequence[str],
        level: Level,
        *,
        deadline: float,
        min_index: int = 0,
        freshness_s: float | None = None,
    ) -> ReadReply:
        """Read all keys from one state, whose index is at least ``min_index``.

        With ``Level.NONE``, ``freshness_s`` limits the age of this node's state (``dkv.store.freshness``).
        """
        ...

    async def inspect(
        self,
        inspector: Inspector,
        level: Level,
        *,
        deadline: float,
        min_index: int = 0,
        freshness_s: float | None = None,
    ) -> InspectReply:
        """Like ``read``, but call the function ``inspector`` on the state instead of reading keys."""
        ...

    def locks(self) -> LockWaiters:
        """The requests that wait for locks at this node."""
        ...

    async def scan(self, scan: Scan, *, deadline: float) -> ScanReply:
        """Read a page of keys in order, from one state."""
        ...

    async def sizes(self, query: SizesQuery, *, deadline: float) -> SizesPage:
        """Read one page of the sizes of the folders in one Raft group."""
        ...

    async def count(self, scan: Scan, *, deadline: float) -> InspectReply:
        """Count the keys with the scan's prefix, at the scan's level."""
        ...

    def check_leader(self) -> None:
        """Raise ``NotLeader`` if every write would be redirected at this moment."""
        ...

    def check_leader_for(self, commands: Sequence[Command]) -> None:
        """Raise ``NotLeader`` if a write of these commands would be redirected at this moment."""
        ...

    def stored_bytes(self, key: str) -> int:
        """Return the approximate size of the key's value, or 0 if this node does not have the key."""
        ...

    def page_bytes(self, scan: Scan) -> int:
        """Return the approximate size of the values in a scan's page, counting only this node's replicas.

        Raises ``BadRequest``.
        """
        ...

    def leader_of(self, group: GroupId) -> str | None:
        """The name of the group's leader, as far as this node knows."""
        ...

    def expects_leader(self) -> bool:
        """Whether this node has a leader, or is likely to have one in a moment."""
        ...

    def write_queue(self, commands: Sequence[Command], group: GroupId) -> Queue | None:
        """Return the store on this node that can append a pipelined write to its Raft log at once, or None.

        The store must be that of the Raft group ``group``. A ``group`` of 0 matches any group.
        """
        ...

    def read_queue(self, keys: Sequence[str], group: GroupId) -> Queue | None:
        """Return the store on this node that can serve a pipelined read that needs no leader, or None.

        ``group`` is as in ``write_queue``.
        """
        ...

    def begin_split_write(self, commands: Sequence[Command], ticket: Ticket, *, deadline: float) -> Waiter | None:
        """Like ``begin_write``, but not atomic across Raft groups: each group's commands take effect independently.

        For each command the ticket gets a ``Result``, or the ``DkvError`` of its group.
        """
        ...

    def begin_write(self, commands: Sequence[Command], ticket: Ticket, *, deadline: float) -> Waiter | None:
        """Like ``write``, but without a coroutine: the callback ``ticket`` receives the results.

        If the write is refused immediately, the error is raised instead.
        """
        ...

    def begin_read(
        self,
        keys: Sequence[str],
        level: Level,
        ticket: Ticket,
        *,
        deadline: float,
        min_index: int = 0,
        freshness_s: float | None = None,
    ) -> Waiter | None:
        """Like ``read``, but without a coroutine: the callback ``ticket`` receives the result.

        If the read is refused immediately, the error is raised instead. The ticket may be called before this method
        returns.
        """
        ...
