"""The protocol ``Keys``, by which the HTTP routes read and write, and the values that it takes and returns.

Every method may raise the errors of ``dkv.errors``; no other exception is expected from them. A ``deadline`` is in the
clock's time (``time.monotonic``); a method that is given one answers or raises ``Timeout`` by then.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Protocol

import msgspec

from dkv.errors import Compacted, LeaderHint, SlotMoved
from dkv.kv.commands import Command, Result, Row
from dkv.kv.state_machine import KeyValue
from dkv.kv.structs import Page
from dkv.protocol.levels import Level
from dkv.raft.contracts import GroupId, Ticket
from dkv.raft.waiters import Waiter
from dkv.store.locks import LockWaiters


class View(msgspec.Struct, frozen=True, gc=False):
    """This node at this instant, for the headers of each reply. ``node`` is its name.

    A struct, since one is made for each reply: 0.2 µs, a frozen dataclass takes 1.5.
    """

    node: str
    leader: LeaderHint | None
    term: int
    applied_index: int
    shards: int = 0
    """The version of its table of slots; 0 if the cluster is not sharded."""


class ReadReply(msgspec.Struct, frozen=True, gc=False):
    """``rows`` in the order of the keys; ``index``: the state's that was read; ``level``: the effective one."""

    rows: list[Row | None]
    index: int
    level: Level


class Looked(msgspec.Struct, frozen=True, gc=False):
    """``value``: what the look returned; ``index`` and ``level`` as of ``ReadReply``."""

    value: Any
    index: int
    level: Level


Look = Callable[[KeyValue], Any]
"""Whatever can be learnt from the state at once. It may raise the errors of ``dkv.errors``."""


class Scan(msgspec.Struct, frozen=True):
    """What one page is asked for: up to ``limit`` keys that begin with ``prefix``, behind ``after`` ("": from the
    first). ``token``: goes on where the page that told it ended. ``held``: all pages are of one state.
    ``closes``: the reader wants no page after this one, so that such a state can be let go."""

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


class HeldElsewhere(Compacted):
    """The state that a scan reads is kept by another member, which the HTTP edge asks for the page."""

    def __init__(self, message: str, holder: LeaderHint) -> None:
        super().__init__(message)
        self.holder = holder


class ScanReply(msgspec.Struct, frozen=True):
    """``next``: the token of the next page, None where there is none. ``token``: from here a watch misses nothing that
    came after the scan's first page. ``time_ms``: from when times to live are counted. ``index`` and ``level`` as of
    ``ReadReply``. ``prefix``: the scan's, which a token may have told."""

    page: Page
    next: str | None
    token: str
    time_ms: int
    index: int
    level: Level
    prefix: str


def elsewhere() -> SlotMoved:
    """The error of a group that cannot serve a key just now. The node mostly tries again, and no client hears of it."""
    text = "A key is on its way to another group, or a transaction holds it. Nothing was changed; try again."
    return SlotMoved(text, retry_after_s=0.05)


class Queue(Protocol):
    """One group's store at this node, for the requests of a pipeline. Writes and reads of the log take effect in the
    order of the calls, or not at all: what the group refuses is not tried again."""

    @property
    def group(self) -> GroupId: ...

    @property
    def applied_index(self) -> int: ...

    def value_length(self, key: str) -> int:
        """By the state as it is; 0 for a key without a value."""
        ...

    def take_write(self, commands: Sequence[Command], ticket: Ticket, deadline: float) -> Waiter: ...

    def take_log_read(self, key: str, level: Level, ticket: Ticket, deadline: float) -> Waiter:
        """The ticket gets a ``ReadReply`` with the value and revision that the key had at this place of the log."""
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
    """Keys, locks and dkv's own rows, wherever they live: ``NotReadyStore``, ``GroupStore`` or ``ShardedStore``."""

    @property
    def cluster(self) -> str:
        """The cluster's label (``dkv.protocol.cluster_header``), empty as long as this node belongs to none."""
        ...

    def system(self) -> Mapping[str, Row]:
        """dkv's own rows as this node has them; the same object as long as none changes."""
        ...

    def view(self) -> View:
        """Cheap: called for each reply."""
        ...

    def time_ms(self) -> int:
        """Now, on the clock by which keys expire."""
        ...

    def mark(self, floor: int = 0) -> int | None:
        """The mark for a call that begins now (``dkv.protocol.marks``); None if this node has no state yet. This one
        and all later ones are above ``floor``, which a group at another node may have told."""
        ...

    async def write(self, commands: Sequence[Command], *, deadline: float) -> list[Result]:
        """In order, in one entry of the log. One result a command."""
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
        """All keys as of one state whose index is at least ``min_index``.

        ``freshness_s``: with ``Level.NONE``, how old this node's last word from the leader may be.
        """
        ...

    async def look(
        self, look: Look, level: Level, *, deadline: float, min_index: int = 0, freshness_s: float | None = None
    ) -> Looked:
        """As ``read``, for whatever can be learnt from the state at once."""
        ...

    def locks(self) -> LockWaiters:
        """Who waits for locks at this node."""
        ...

    async def scan(self, scan: Scan, *, deadline: float) -> ScanReply:
        """A page of keys in order, as of one state."""
        ...

    def check_leader(self) -> None:
        """Raises ``NotLeader`` if any write would be sent on at this moment."""
        ...

    def write_queue(self, commands: Sequence[Command], group: GroupId) -> Queue | None:
        """What would take these commands into its log at once. None if there is none at this node, or if it is not
        that of ``group`` (0: of any)."""
        ...

    def read_queue(self, keys: Sequence[str], group: GroupId) -> Queue | None:
        """The same for a read that needs no leader."""
        ...

    def begin_split_write(self, commands: Sequence[Command], ticket: Ticket, *, deadline: float) -> Waiter | None:
        """As ``begin_write``, but each group's commands take effect by themselves. The ticket gets a ``Result`` for
        each command, or the ``DkvError`` of its group."""
        ...

    def begin_write(self, commands: Sequence[Command], ticket: Ticket, *, deadline: float) -> Waiter | None:
        """``write`` without a coroutine: the ticket hears of the results. Raises what is refused at once."""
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
        """``read`` without a coroutine; the ticket may hear before this returns. Raises what is refused at once."""
        ...
