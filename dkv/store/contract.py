"""What the HTTP edge asks of the node behind it, and of the group that a request is for.

Every method may raise the errors of ``dkv.errors``; no other exception is expected from them. A ``deadline`` is in the
clock's time (``time.monotonic``); whoever is given one answers or raises ``Timeout`` by then.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Protocol

import msgspec

from dkv.directory import JoinAnswer, JoinRequest
from dkv.errors import Compacted, LeaderHint
from dkv.kv.commands import Command, Result, Row
from dkv.kv.state_machine import KeyValue
from dkv.kv.structs import Page
from dkv.placement.orders import MoveOrder, SettingsOrder
from dkv.protocol.levels import Level
from dkv.raft.contracts import Ticket
from dkv.store.locks import LockDesk

if TYPE_CHECKING:
    from dkv.watch.feed import Feed

# What the node's inside tells the HTTP edge: values that both sides name.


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


class Backup(msgspec.Struct, frozen=True):
    """The state at ``index``, ready to be sent. Each of the ``chunks`` waits for the disk, and ``close`` is owed."""

    index: int
    size_bytes: int
    chunks: AsyncIterator[bytes]
    close: Callable[[], None]


class Store(Protocol):
    """Keys and values, wherever they live."""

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

    def locks(self) -> LockDesk:
        """Who waits for locks at this node."""
        ...

    async def scan(self, scan: Scan, *, deadline: float) -> ScanReply:
        """A page of keys in order, as of one state."""
        ...

    def check_leader(self) -> None:
        """Raises ``NotLeader`` if any write would be sent on at this moment."""
        ...

    def begin_write(self, commands: Sequence[Command], ticket: Ticket, *, deadline: float) -> object:
        """``write`` without a coroutine: the ticket hears of the results. Raises what is refused at once."""
        ...

    def feed(self) -> Feed:
        """The changes of this node's state, for those who watch them."""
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
    ) -> object:
        """``read`` without a coroutine; the ticket may hear before this returns. Raises what is refused at once."""
        ...


class Operations(Protocol):
    """The node and its cluster, for people and their tools."""

    def status(self) -> dict[str, Any]: ...
    def nodes(self) -> dict[str, Any]: ...
    def leader(self) -> LeaderHint | None: ...
    def hashkv(self) -> dict[str, Any]:
        """At least ``index`` and ``digest``: equal index must mean equal digest on all nodes."""
        ...

    async def readiness(self, deadline: float) -> dict[str, str]:
        """Name of a check → "ok", or the reason why not."""
        ...

    async def transfer(self, target: str | None, deadline: float) -> LeaderHint: ...
    async def join(self, request: JoinRequest, deadline: float) -> JoinAnswer: ...
    async def leave(self, deadline: float) -> None:
        """This node leaves the cluster."""
        ...

    async def remove(self, name: str, deadline: float) -> None: ...
    async def shards(self, *, figures: bool) -> dict[str, Any]: ...

    async def place(self, order: SettingsOrder | MoveOrder, deadline: float) -> None:
        """Change the number of groups or replicas, or move something by hand."""
        ...

    async def backup(self, deadline: float) -> Backup:
        """The whole state of the cluster, as of now or later. Writing it down may take beyond ``deadline``."""
        ...

    async def find_history(self, index: int, deadline: float) -> LeaderHint | None:
        """Another node that still knows what came behind the entry at ``index``."""
        ...
