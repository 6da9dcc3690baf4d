"""The one object through which the HTTP routes reach the node's keys, for the whole life of the process.

The HTTP server already listens while the node recovers or waits to join a cluster, when no keys are available yet. So
``Store`` delegates to an implementation that the node replaces: first a ``NotReadyStore``, then the ``GroupStore`` of
the home group (group 1), and a ``ShardedStore`` once the cluster is sharded.
"""

from collections.abc import Mapping, Sequence
from typing import Final, NoReturn

from dkv.errors import NotReady
from dkv.kv.commands import Command, Result, Row
from dkv.kv.versions.notes import Retentions
from dkv.protocol.du import SizesPage
from dkv.protocol.levels import Level
from dkv.raft.contracts import GroupId, Ticket
from dkv.store.contract import Inspector, InspectReply, Keys, ReadReply, Scan, ScanReply, View
from dkv.store.locks import LockWaiters
from dkv.store.sizes import SizesQuery

_NO_ROWS: Final[Mapping[str, Row]] = {}


class Store:
    """Holds the node's current ``Keys``. The routes read the attribute ``keys`` anew for each request."""

    def __init__(self, keys: Keys) -> None:
        self.keys = keys
        self._opened = keys
        self._suspended_for = ""
        self._is_closed = False

    def open(self, keys: Keys) -> None:
        """Serve ``keys`` from now on, unless the store was closed, which is final."""
        self._opened = keys
        self.suspend(self._suspended_for)

    def suspend(self, why: str) -> None:
        """Refuse new requests with the message ``why``, or serve them again if ``why`` is empty.

        The refusals omit the header that identifies this node's cluster. A new client remembers the first cluster that
        it sees, and would then reject the nodes of any other cluster.
        """
        self._suspended_for = why
        if self._is_closed:
            return
        if why:
            refusing = NotReadyStore(self._opened.view().node, why, self._opened)
            refusing.cluster = ""
            self.keys = refusing
        else:
            self.keys = self._opened

    def close(self, why: str) -> None:
        """Refuse new requests, with ``why`` as the error's message. Requests already accepted are still answered."""
        self._is_closed = True
        self.keys = NotReadyStore(self.keys.view().node, why, self.keys)

    def check_open(self) -> None:
        """Raise ``NotReady`` if the node is starting or was closed."""
        if isinstance(self.keys, NotReadyStore):
            self.keys.check_leader()


class NotReadyStore:
    """The implementation of ``Keys`` for a node that is starting or was closed. It refuses every request as not
    applied.

    For a closed node, ``before`` is the previous implementation. It is still used to check access tokens, and for the
    replies in flight.
    """

    def __init__(self, node: str, why: str = "", before: Keys | None = None) -> None:
        self.why = why
        self._before = before
        self._view = View(node, None, 0, 0)
        self.cluster = "" if before is None else before.cluster

    def system(self) -> Mapping[str, Row]:
        return _NO_ROWS if self._before is None else self._before.system()

    def retentions(self) -> Retentions:
        return Retentions()

    def view(self) -> View:
        return self._view if self._before is None else self._before.view()

    def time_ms(self) -> int:
        return (self._before or self._refuse()).time_ms()

    def mark(self, floor: int = 0) -> int | None:
        return None if self._before is None else self._before.mark(floor)

    def locks(self) -> LockWaiters:
        return (self._before or self._refuse()).locks()

    def check_leader(self) -> None:
        self._refuse()

    def check_leader_for(self, commands: Sequence[Command]) -> None:
        self._refuse()

    def stored_bytes(self, key: str) -> int:
        return 0

    def page_bytes(self, scan: Scan) -> int:
        return 0

    def leader_of(self, group: GroupId) -> None:
        return None

    def expects_leader(self) -> bool:
        return False

    async def write(self, commands: Sequence[Command], *, deadline: float) -> list[Result]:
        self._refuse()

    async def read(
        self,
        keys: Sequence[str],
        level: Level,
        *,
        deadline: float,
        min_index: int = 0,
        freshness_s: float | None = None,
    ) -> ReadReply:
        self._refuse()

    async def inspect(
        self,
        inspector: Inspector,
        level: Level,
        *,
        deadline: float,
        min_index: int = 0,
        freshness_s: float | None = None,
    ) -> InspectReply:
        self._refuse()

    async def sizes(self, query: SizesQuery, *, deadline: float) -> SizesPage:
        self._refuse()

    async def count(self, scan: Scan, *, deadline: float) -> InspectReply:
        self._refuse()

    async def scan(self, scan: Scan, *, deadline: float) -> ScanReply:
        self._refuse()

    def write_queue(self, commands: Sequence[Command], group: GroupId) -> None:
        self._refuse()

    def read_queue(self, keys: Sequence[str], group: GroupId) -> None:
        self._refuse()

    def begin_split_write(self, commands: Sequence[Command], ticket: Ticket, *, deadline: float) -> None:
        self._refuse()

    def begin_write(self, commands: Sequence[Command], ticket: Ticket, *, deadline: float) -> None:
        self._refuse()

    def begin_read(self, keys: Sequence[str], level: Level, ticket: Ticket, **options: float | None) -> None:
        self._refuse()

    def _refuse(self) -> NoReturn:
        if self.why:
            raise NotReady(f"{self.why} Nothing was done; retry in a moment, or try another node.", retry_after_s=1.0)
        raise NotReady("This node is still starting. Nothing was done; retry in a moment.", retry_after_s=1.0)
