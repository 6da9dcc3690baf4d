"""The tickets (callbacks) that carry a request of ``GroupStore`` from one stage to the next.

Invariant: every ticket ends its request exactly once, either with a result or with an error that says whether the
request may have been applied.
"""

from collections.abc import Callable, Sequence
from typing import Any, Final, Protocol

from dkv.errors import DkvError, NotLeader, Timeout
from dkv.kv.commands import Code, Command, Result, Row, text_of
from dkv.kv.state_machine import KeyValue
from dkv.protocol.levels import Level
from dkv.raft.contracts import Ticket
from dkv.raft.status import OverdueWrite
from dkv.raft.waiters import Waiter
from dkv.store.contract import Inspector, InspectReply, ReadReply, elsewhere
from dkv.store.kept import KeptPrefixes

_ELSEWHERE: Final = Code.ELSEWHERE
_LINEARIZABLE: Final = Level.LINEARIZABLE


class Owner(Protocol):
    """The part of ``GroupStore`` that its tickets call."""

    kept: KeptPrefixes
    reading: int

    @property
    def machine(self) -> KeyValue: ...

    @property
    def applied_index(self) -> int: ...

    def take_write(self, commands: Sequence[Command], ticket: Ticket, deadline: float) -> Waiter: ...
    def finish_read(self, read: Read) -> None: ...
    def not_leader(self) -> DkvError: ...
    def explained(self, error: DkvError) -> DkvError: ...
    def committed(self, writes: list[Write], began: float) -> None: ...
    def failed(self, writes: list[Write], error: DkvError) -> None: ...
    def entry_ended(self, entry: EntryTicket) -> None: ...


class Write(Waiter):
    """One write request, waiting to be proposed or to be applied."""

    __slots__ = ("commands", "size_bytes")

    def __init__(self, commands: Sequence[Command], size_bytes: int, deadline: float, ticket: Ticket) -> None:
        super().__init__("write", deadline, ticket)
        self.commands = commands
        self.size_bytes = size_bytes

    def as_overdue(self, proposed_at: float) -> OverdueWrite:
        ids = [text_of(command.id) for command in self.commands if text_of(command.id)]
        return OverdueWrite(proposed_at, self.size_bytes, self.done, ids[0] if ids else "", self.commands[0].key)


class PostponedWrite:
    """The callback of a write that waits for a leader. It retries the write when a leader is known or the wait ends."""

    __slots__ = ("_commands", "_deadline", "_store", "_ticket")

    def __init__(self, store: Owner, commands: Sequence[Command], deadline: float, ticket: Ticket) -> None:
        self._store = store
        self._commands = commands
        self._deadline = deadline
        self._ticket = ticket

    def complete(self, value: Any) -> None:
        try:
            self._store.kept.check(self._commands)
            self._store.take_write(self._commands, self._ticket, self._deadline)
        except DkvError as error:
            self._ticket.fail(error)

    def fail(self, error: DkvError) -> None:
        if isinstance(error, Timeout):
            self.complete(None)
        else:
            self._ticket.fail(error)


class OverruledWrite:
    """The callback of a write that was not applied because this node lost the leadership, usually by a transfer.

    It waits until the new leader is known, and then fails the write with a redirect to that node. The write is not
    retried here, because it could then overtake or be overtaken by other writes of the same pipelined connection.
    """

    __slots__ = ("_error", "_store", "_write")

    def __init__(self, store: Owner, write: Write, error: DkvError) -> None:
        self._store = store
        self._write = write
        self._error = error

    def complete(self, value: Any) -> None:
        refusal = self._store.not_leader()
        self._write.fail(refusal if isinstance(refusal, NotLeader) else self._error)

    def fail(self, error: DkvError) -> None:
        self._write.fail(self._error)


class RecheckedWrite:
    """The callback of a write that has an idempotency id and arrived while the store was full.

    Such a write cannot simply be refused as "not applied". It may be a retry whose earlier attempt is still in flight,
    on this node or in the previous leader's log. So a no-op entry is committed first, which settles any earlier
    attempt. The write is then checked again, and fails with ``refusal`` if ``grows`` is still true of a command.
    """

    __slots__ = ("_commands", "_grows", "_refusal", "_retry", "_store", "_ticket")

    def __init__(
        self,
        store: Owner,
        commands: Sequence[Command],
        deadline: float,
        ticket: Ticket,
        grows: Callable[[Command, KeyValue], bool],
        refusal: DkvError,
    ) -> None:
        self._store = store
        self._commands = commands
        self._ticket = ticket
        self._grows = grows
        self._refusal = refusal
        self._retry = PostponedWrite(store, commands, deadline, ticket)

    def complete(self, value: Any) -> None:
        if any(self._grows(command, self._store.machine) for command in self._commands):
            self._ticket.fail(self._refusal)
        else:
            self._retry.complete(None)

    def fail(self, error: DkvError) -> None:
        self._ticket.fail(error)


class Read:
    """A read request that waits until the local state is recent enough to answer it.

    This object is also the callback for those waits, such as the wait for a read index.
    """

    __slots__ = ("_store", "deadline", "freshness_s", "keys", "level", "min_index", "ticket")

    def __init__(
        self,
        store: Owner,
        keys: Sequence[str],
        level: Level,
        ticket: Ticket,
        deadline: float,
        min_index: int,
        freshness_s: float | None,
    ) -> None:
        self._store = store
        self.keys = keys
        self.level = level
        self.ticket = ticket
        self.deadline = deadline
        self.min_index = min_index
        self.freshness_s = freshness_s

    def complete(self, value: Any) -> None:
        try:
            self._store.finish_read(self)
        except DkvError as error:
            self.ticket.fail(error)

    def fail(self, error: DkvError) -> None:
        self.ticket.fail(error)

    def answer(self, machine: KeyValue, index: int, invites: bool) -> None:
        """Read the keys and complete the request. ``machine`` has applied ``index``, and is new enough."""
        shard = machine.shard
        if shard is not None and not (shard.owns(self.keys) if self.level is Level.NONE else shard.shows(self.keys)):
            raise elsewhere()
        # The leaders of a sharded cluster are spread over its nodes, so no node can speak for all keys.
        invites = invites and self.level is _LINEARIZABLE and shard is None
        self.ticket.complete(ReadReply([machine.get(key) for key in self.keys], index, self.level, invites))


class StateRead(Read):
    """A read that calls a function on the state instead of reading keys."""

    __slots__ = ("_inspector",)

    def __init__(
        self,
        store: Owner,
        inspector: Inspector,
        level: Level,
        ticket: Ticket,
        deadline: float,
        min_index: int,
        freshness_s: float | None,
    ) -> None:
        super().__init__(store, (), level, ticket, deadline, min_index, freshness_s)
        self._inspector = inspector

    def answer(self, machine: KeyValue, index: int, invites: bool) -> None:
        self.ticket.complete(InspectReply(self._inspector(machine), index, self.level))


class LogRead:
    """The ticket of a ``strong`` read, which goes through the log. It reads the state after its entry is applied."""

    __slots__ = ("_keys", "_store", "_ticket")

    def __init__(self, store: Owner, keys: Sequence[str], ticket: Ticket) -> None:
        self._store = store
        self._keys = keys
        self._ticket = ticket

    def complete(self, value: list[Result]) -> None:
        shard = self._store.machine.shard
        if shard is not None and not shard.shows(self._keys):
            self._ticket.fail(elsewhere())
            return
        rows = [self._store.machine.get(key) for key in self._keys]
        self._ticket.complete(ReadReply(rows, self._store.applied_index, Level.STRONG))

    def fail(self, error: DkvError) -> None:
        self._ticket.fail(error)


class OrderedRead:
    """The callback of a get that goes through the log, to keep its order among a connection's pipelined writes.

    It returns the result of the logged command. It does not read the state, since later writes may have been applied by
    now.
    """

    __slots__ = ("_level", "_store", "_ticket")

    def __init__(self, store: Owner, level: Level, ticket: Ticket) -> None:
        self._store = store
        self._level = level
        self._ticket = ticket

    def complete(self, value: list[Result]) -> None:
        result = value[0]
        row = Row(result.value, result.revision) if result.found else None
        self._ticket.complete(ReadReply([row], self._store.applied_index, self._level))

    def fail(self, error: DkvError) -> None:
        self._ticket.fail(error)


class EntryTicket:
    """The ticket of one log entry, which distributes the results among the requests that share the entry."""

    __slots__ = ("_store", "began", "writes")

    def __init__(self, store: Owner, writes: list[Write], began: float) -> None:
        self._store = store
        self.writes = writes
        self.began = began

    def complete(self, value: list[Result]) -> None:
        start = 0
        for write in self.writes:
            end = start + len(write.commands)
            if end > start and value[start].code is _ELSEWHERE:
                write.fail(elsewhere())
            else:
                write.complete(value[start:end])
            start = end
        assert start == len(value), f"{len(value)} results for {start} commands of one entry"
        self._store.committed(self.writes, self.began)
        self._store.entry_ended(self)

    def fail(self, error: DkvError) -> None:
        self._store.failed(self.writes, error)
        self._store.entry_ended(self)


class RoundTicket:
    """The callback of one read index, which serves all linearizable reads that were handed to the replica together."""

    __slots__ = ("_readers", "_store")

    def __init__(self, store: Owner, readers: list[Waiter]) -> None:
        self._store = store
        self._readers = readers

    def complete(self, value: int) -> None:
        self._store.reading -= len(self._readers)
        for reader in self._readers:
            reader.complete(value)

    def fail(self, error: DkvError) -> None:
        self._store.reading -= len(self._readers)
        for reader in self._readers:
            reader.fail(self._store.explained(error))
