"""``GroupStore`` serves the reads and writes of one Raft group. The HTTP routes call it, or in a sharded cluster the
``ShardedStore``.

Writes and reads are collected and handed over once a turn, so a turn's writes share one log entry and its reads one
quorum round. Invariant: a request that was refused here was never appended; what was handed over ends with the log's
result, or as ``unknown``.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

from dkv.directory import Directory
from dkv.errors import Busy, DkvError, LeaderHint, NoLeader, NotLeader, Outcome, Timeout, UpgradePending
from dkv.kv import features
from dkv.kv.batches import check_values, form_payloads, validate_request
from dkv.kv.commands import SYSTEM_PREFIX, Batch, Code, Command, Op, Result, Row, encode_batch
from dkv.kv.log_clock import MarkClock
from dkv.kv.properties import FREEING, LEVEL_OF_ALL, LEVEL_OF_BATCHES, PROPERTIES, URGENT
from dkv.kv.state_machine import KeyValue
from dkv.protocol import marks
from dkv.protocol.levels import Level
from dkv.raft.contracts import GroupId, Ticket
from dkv.raft.host import Host, Phase
from dkv.raft.space import Room
from dkv.raft.waiters import Waiter
from dkv.runtime.clock import Clock
from dkv.store.batch_delay import BatchDelay
from dkv.store.contract import Look, Looked, ReadReply, Scan, ScanReply, View, elsewhere
from dkv.store.locks import LockWaiters
from dkv.store.quota import KEY_OVERHEAD_BYTES, Quota, grows
from dkv.store.scans import Scans
from dkv.store.timekeeper import Timekeeper

if TYPE_CHECKING:
    from dkv.raft.replica import Replica
    from dkv.runtime.counters import Distribution


# Requests under way in a store, as the tickets that they are: each is told of the next stage, or of its failure.
#
# Invariant: every ticket ends its request once, in the word of the log or in an error that says what became of it.


_ELSEWHERE: Final = Code.ELSEWHERE
_GET: Final = Op.GET
_NONE: Final = Level.NONE


class Write(Waiter):
    """One request's commands, on their way into the log."""

    __slots__ = ("commands", "size_bytes")

    def __init__(self, commands: Sequence[Command], size_bytes: int, deadline: float, ticket: Ticket) -> None:
        super().__init__("write", deadline, ticket)
        self.commands = commands
        self.size_bytes = size_bytes


class PostponedWrite:
    """A write that waits for a leader: tried again once there is one, or patience is at its end."""

    __slots__ = ("_commands", "_deadline", "_store", "_ticket")

    def __init__(self, store: GroupStore, commands: Sequence[Command], deadline: float, ticket: Ticket) -> None:
        self._store, self._commands, self._deadline, self._ticket = store, commands, deadline, ticket

    def complete(self, value: Any) -> None:
        try:
            self._store.take_write(self._commands, self._ticket, self._deadline)
        except DkvError as error:
            self._ticket.fail(error)

    def fail(self, error: DkvError) -> None:
        if isinstance(error, Timeout):
            self.complete(None)
        else:
            self._ticket.fail(error)


class DoubtedWrite:
    """A write with an idempotency id that met a full store. An earlier attempt may still be on its way, here or in the
    log of the last leader, and then "not applied" would be false. So it is judged behind an entry that changes nothing.
    """

    __slots__ = ("_commands", "_refusal", "_retry", "_store", "_ticket")

    def __init__(self, store: GroupStore, commands: Sequence[Command], deadline: float, ticket: Ticket) -> None:
        self._store, self._commands, self._ticket = store, commands, ticket
        self._refusal = store.quota.refusal()
        self._retry = PostponedWrite(store, commands, deadline, ticket)

    def complete(self, value: Any) -> None:
        if any(grows(command, self._store.machine) for command in self._commands):
            self._ticket.fail(self._refusal)
        else:
            self._retry.complete(None)

    def fail(self, error: DkvError) -> None:
        self._ticket.fail(error)


class Read:
    """One request's keys, on their way to a state that is new enough: ``complete`` is called at each stage of it."""

    __slots__ = ("_store", "deadline", "freshness_s", "keys", "level", "min_index", "ticket")

    def __init__(
        self,
        store: GroupStore,
        keys: Sequence[str],
        level: Level,
        ticket: Ticket,
        deadline: float,
        min_index: int,
        freshness_s: float | None,
    ) -> None:
        self._store = store
        self.keys, self.level, self.ticket, self.deadline = keys, level, ticket, deadline
        self.min_index, self.freshness_s = min_index, freshness_s

    def complete(self, value: Any) -> None:
        try:
            self._store.go_on(self)
        except DkvError as error:
            self.ticket.fail(error)

    def fail(self, error: DkvError) -> None:
        self.ticket.fail(error)

    def answer(self, machine: KeyValue, index: int) -> None:
        """``machine`` has applied ``index``, and is new enough."""
        shard = machine.shard
        if shard is not None and not (shard.owns(self.keys) if self.level is Level.NONE else shard.shows(self.keys)):
            raise elsewhere()
        self.ticket.complete(ReadReply([machine.get(key) for key in self.keys], index, self.level))


class StateRead(Read):
    """A look at the state, instead of some of its keys."""

    __slots__ = ("_look",)

    def __init__(
        self,
        store: GroupStore,
        look: Look,
        level: Level,
        ticket: Ticket,
        deadline: float,
        min_index: int,
        freshness_s: float | None,
    ) -> None:
        super().__init__(store, (), level, ticket, deadline, min_index, freshness_s)
        self._look = look

    def answer(self, machine: KeyValue, index: int) -> None:
        self.ticket.complete(Looked(self._look(machine), index, self.level))


class LogRead:
    """A read that went through the log as commands: it reads what its entry left."""

    __slots__ = ("_keys", "_store", "_ticket")

    def __init__(self, store: GroupStore, keys: Sequence[str], ticket: Ticket) -> None:
        self._store, self._keys, self._ticket = store, keys, ticket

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
    """A get that went through the log between the writes of a pipeline. It tells what the command found, since later
    writes may have been applied by now."""

    __slots__ = ("_level", "_store", "_ticket")

    def __init__(self, store: GroupStore, level: Level, ticket: Ticket) -> None:
        self._store, self._level, self._ticket = store, level, ticket

    def complete(self, value: list[Result]) -> None:
        result = value[0]
        row = Row(result.value, result.revision) if result.found else None
        self._ticket.complete(ReadReply([row], self._store.applied_index, self._level))

    def fail(self, error: DkvError) -> None:
        self._ticket.fail(error)


class EntryTicket:
    """One log entry: its results go back to the requests that share it."""

    __slots__ = ("_began", "_store", "_writes")

    def __init__(self, store: GroupStore, writes: list[Write], began: float) -> None:
        self._store = store
        self._writes = writes
        self._began = began

    def complete(self, value: list[Result]) -> None:
        start = 0
        for write in self._writes:
            end = start + len(write.commands)
            if end > start and value[start].code is _ELSEWHERE:
                write.fail(elsewhere())
            else:
                write.complete(value[start:end])
            start = end
        assert start == len(value), f"{len(value)} results for {start} commands of one entry"
        self._store.committed(self._writes, self._began)
        self._store.entry_ended()

    def fail(self, error: DkvError) -> None:
        self._store.failed(self._writes, error)
        self._store.entry_ended()


class RoundTicket:
    """The reads of one turn, served by one read index."""

    __slots__ = ("_readers", "_store")

    def __init__(self, store: GroupStore, readers: list[Waiter]) -> None:
        self._store = store
        self._readers = readers

    def complete(self, value: int) -> None:
        for reader in self._readers:
            reader.complete(value)

    def fail(self, error: DkvError) -> None:
        for reader in self._readers:
            reader.fail(self._store.explained(error))


REQUESTS_MAX = 4096
"""Writes, and likewise reads, that may be under way: about half a second's work; a longer queue only adds latency."""

TURN_COMMANDS_MAX = 2048
"""Handed over in one turn (or one request's, if that alone has more): what a turn appends, a later one applies, and
meanwhile nobody is answered. The rest goes with the next turn."""

WRITE_BYTES_MAX = 64 * 1024 * 1024
"""Of all writes under way: they are in memory three times (request, payload, log)."""

RETRY_AFTER_S: Final = 1.0
"""An election takes about that long, and so does a full queue to drain."""

ELECTION_PATIENCE_S: Final = 0.3
"""A write that meets no leader waits so long for one. Where a leader's process died, its successor leads within some
50 ms: whoever is told who it is goes there at once; whoever is told to come back loses ``RETRY_AFTER_S``."""


class GroupStore:
    """One group's ``Keys`` and ``Queue`` (``dkv.store.contract``), and the ``Source`` of its turn
    (``dkv.raft.host``)."""

    def __init__(
        self,
        host: Host,
        replica: Replica[KeyValue],
        directory: Directory,
        *,
        cluster: str,
        clock: Clock,
        commit_duration: Distribution,
        wall_ms: Callable[[], int],
    ) -> None:
        """``cluster`` is the cluster's id. ``wall_ms``: milliseconds since the epoch, where a new cluster's time
        begins."""
        self.cluster = cluster
        """The label that replies carry. The node adds the origin of a restored cluster to it."""
        self.scans = Scans(
            self, clock, cluster=cluster, group=replica.group, node=directory.me.name, first_number=wall_ms()
        )
        self._locks = LockWaiters(lambda: replica.machine, lambda: replica.is_leader, host.waiters)
        self._host = host
        self._replica = replica
        self._directory = directory
        self._clock = clock
        self._commit_duration = commit_duration
        self._timekeeper = Timekeeper(clock, wall_ms)
        self._mark_clock = MarkClock()
        self._group: GroupId = replica.group
        self._writes: list[Write] = []
        self._readers: list[Waiter] = []
        self._leaderless: list[Waiter] = []
        self._seen = View(directory.me.name, None, 0, 0)
        self._seen_turn = -1
        self.quota = Quota()
        self.committed_count = 0
        self.failed_count = 0
        self._writing = 0
        self._writing_bytes = 0
        self._writing_commands = 0
        self._batch_delay = BatchDelay()
        self._is_urgent = False
        """A write waits that holds keys or locks up, and is not paced."""

    # ---- what is known

    @property
    def machine(self) -> KeyValue:
        return self._replica.machine

    @property
    def group(self) -> GroupId:
        return self._group

    @property
    def applied_index(self) -> int:
        return self._replica.applied_index

    @property
    def pending(self) -> int:
        """Writes that were accepted and are not answered yet."""
        return self._writing

    def view(self) -> View:
        """As of the last turn, which is what its replies may tell; they share the answer."""
        # While a turn stands still, a leader may fall silent all the same.
        if self._seen_turn != self._host.turns or self._host.phase is not Phase.IDLE:
            replica, seen = self._replica, self._seen
            self._seen_turn = self._host.turns
            term, index, leader = replica.term, replica.applied_index, self._directory.hint(replica.leader)
            if seen.applied_index != index or seen.leader is not leader or seen.term != term:
                self._seen = View(self._directory.me.name, leader, term, index)
        return self._seen

    def member(self, name: str) -> LeaderHint | None:
        """Where the member of this name is asked; None if there is none."""
        return next((LeaderHint(name, each.rest) for each in self._directory.named(name)), None)

    def not_leader(self) -> DkvError:
        """Why this node cannot take a write, and who can."""
        identity = self._replica.leader
        leader = self._directory.hint(identity)
        if leader is None or identity == self._replica.me:
            text = "No leader is known at the moment: an election is running, or a majority is out of reach."
            return NoLeader(f"{text} Nothing was changed; try again shortly.", retry_after_s=RETRY_AFTER_S)
        text = f"This node is not the leader; {leader.id} at {leader.rest} is. Nothing was changed."
        return NotLeader(text, leader=leader)

    def explained(self, error: DkvError) -> DkvError:
        """A replica's refusal, for one of several who get it: with the leader's name and address."""
        if isinstance(error, NotLeader | NoLeader) and error.outcome is Outcome.NOT_APPLIED:
            return self.not_leader()
        return type(error)(error.message, outcome=error.outcome, leader=error.leader, retry_after_s=error.retry_after_s)

    # ---- Keys

    def system(self) -> Mapping[str, Row]:
        return self._replica.machine.system

    def locks(self) -> LockWaiters:
        return self._locks

    async def scan(self, scan: Scan, *, deadline: float) -> ScanReply:
        return await self.scans.scan(scan, deadline=deadline)

    def follow(self) -> None:
        """After each turn; only home's store needs it."""
        self.scans.follow()
        self._locks.follow()

    def time_ms(self) -> int:
        """By which keys expire, carried on since the last entry."""
        return self._timekeeper.time_ms(self._replica, self._clock.now())

    def mark(self, floor: int = 0) -> int:
        ids = self._replica.machine.ids
        return self.mark_above(max(floor, ids.floor), ids.newest_mark)

    def mark_above(self, floor: int, newest: int) -> int:
        """Only home's store gives out marks. The arguments are the greatest of all groups that this node knows of."""
        if self._replica.machine.feature_level < features.MARKED_CALLS:
            return marks.EARLIEST
        return self._mark_clock.mark(max(self.time_ms(), newest), floor, self._clock.now())

    async def write(self, commands: Sequence[Command], *, deadline: float) -> list[Result]:
        """``begin_write``, awaited."""
        results: list[Result] = await self._host.waiters.outcome(
            lambda ticket: self.begin_write(commands, ticket, deadline=deadline)
        )
        return results

    async def read(
        self,
        keys: Sequence[str],
        level: Level,
        *,
        deadline: float,
        min_index: int = 0,
        freshness_s: float | None = None,
    ) -> ReadReply:
        """``begin_read``, awaited."""
        reply: ReadReply = await self._host.waiters.outcome(
            lambda ticket: self.begin_read(
                keys, level, ticket, deadline=deadline, min_index=min_index, freshness_s=freshness_s
            )
        )
        return reply

    def check_leader(self) -> None:
        """Raises ``NotLeader`` if any write would be sent on at this moment."""
        if not self._replica.is_leader and self._knows_leader():
            raise self.not_leader()

    def write_queue(self, commands: Sequence[Command], group: GroupId) -> GroupStore | None:
        """None also where a write might be refused or put off for want of room, which a get must not be."""
        if (group and group != self._group) or not self._replica.is_leader or self._is_near_quota:
            return None
        is_full = self._writing >= REQUESTS_MAX or self._writing_bytes > WRITE_BYTES_MAX // 2
        return None if is_full or self._host.space.room() is not Room.ALL else self

    def read_queue(self, keys: Sequence[str], group: GroupId) -> GroupStore | None:
        return None if group and group != self._group else self

    def value_length(self, key: str) -> int:
        row = self._replica.machine.get(key)
        return 0 if row is None else len(row.value)

    def take_log_read(self, key: str, level: Level, ticket: Ticket, deadline: float) -> Waiter:
        return self.take_write((Command(_GET, key),), OrderedRead(self, level, ticket), deadline)

    def begin_split_write(self, commands: Sequence[Command], ticket: Ticket, *, deadline: float) -> Waiter | None:
        return self.begin_write(commands, ticket, deadline=deadline)

    def begin_write(self, commands: Sequence[Command], ticket: Ticket, *, deadline: float) -> Waiter | None:
        """The ticket gets one result a command; all are in one log entry. Raises what is refused at once."""
        if self._replica.is_leader or self._knows_leader() or len(self._leaderless) >= REQUESTS_MAX:
            return self.take_write(commands, ticket, deadline)
        patience_s = min(deadline, self._clock.now() + ELECTION_PATIENCE_S)
        waiter = Waiter("write", patience_s, PostponedWrite(self, commands, deadline, ticket))
        self._leaderless.append(waiter)
        self._host.waiters.add(waiter)
        return waiter

    def take_write(self, commands: Sequence[Command], ticket: Ticket, deadline: float) -> Waiter:
        """Into the next turn, if this node leads; raises what is refused."""
        if not self._replica.is_leader:
            raise self.not_leader()
        size_bytes = validate_request(commands)
        machine = self._replica.machine
        if machine.feature_level < LEVEL_OF_ALL and _may_need_more(commands, machine.feature_level):
            self._require_features(commands)
        if size_bytes > machine.value_bytes_max:
            check_values(commands, machine.value_bytes_max)
        if self._host.space.room(size_bytes) is not Room.ALL:
            self._host.space.check(size_bytes, _room_needed(commands))
        if self._writing >= REQUESTS_MAX or self._writing_bytes + size_bytes > WRITE_BYTES_MAX:
            text = f"{self._writing} writes wait at this node already. Nothing was changed; try again shortly."
            raise Busy(text, retry_after_s=RETRY_AFTER_S)
        if self._is_near_quota:
            commands, ticket = self._within_quota(commands, ticket, deadline)
        write = Write(commands, size_bytes, deadline, ticket)
        self._writing += 1
        self._writing_commands += len(commands)
        self._writing_bytes += size_bytes
        self._writes.append(write)
        self._host.waiters.add(write)
        if commands[0].op in URGENT:
            self._is_urgent = True
        if held_until := self._held_until(self._clock.now()):
            self._host.wake_by(held_until, self._group)
        else:
            self._host.wake(self._group)
            if len(self._writes) > 1:
                self._host.linger()
        return write

    def _held_until(self, now: float) -> float:
        """For how long writes gather; 0 if they may be proposed now."""
        pacing = self._host.pacing
        if not self._is_urgent and pacing.holds(now, self._host.turns):
            return pacing.until
        return self._batch_delay.until if self._batch_delay.holds(now) else 0.0

    @property
    def _is_near_quota(self) -> bool:
        return self._writing_bytes + KEY_OVERHEAD_BYTES * self._writing_commands >= self.quota.room_bytes

    def _within_quota(
        self, commands: Sequence[Command], ticket: Ticket, deadline: float
    ) -> tuple[Sequence[Command], Ticket]:
        """What goes into the log for a request when memory is short, and who hears of it. Raises what is refused."""
        if not any(grows(command, self.machine) for command in commands):
            return commands, ticket
        if not self.quota.is_full:
            text = "The writes that wait at this node may fill the store. Nothing was changed; try again shortly."
            raise Busy(text, retry_after_s=RETRY_AFTER_S)
        if not any(command.id or command.op is Op.LOCK for command in commands):  # A claim has an id of its own.
            raise self.quota.refusal()
        return [Command(Op.CLOCK)], DoubtedWrite(self, commands, deadline, ticket)

    def _require_features(self, commands: Sequence[Command]) -> None:
        if max(map(features.needed_by, commands), default=features.FIRST) > self._replica.machine.feature_level:
            raise UpgradePending(
                "Some member of the cluster runs an older version, which could not read this (a transaction, a lock or "
                "its revocation, a renewal, bytes as a value, or the deletion of a prefix). Nothing was changed; GET "
                "/status says who holds it back."
            )

    def _knows_leader(self) -> bool:
        """Whether a write can be taken here, or sent on."""
        replica = self._replica
        if replica.is_leader:
            return True
        return replica.leader != replica.me and self._directory.hint(replica.leader) is not None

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
        """The ticket gets a ``ReadReply``: all keys as of one state. Raises what is refused at once."""
        if level is Level.STRONG:
            commands = [Command(Op.GET, key) for key in keys]
            return self.begin_write(commands, LogRead(self, keys, ticket), deadline=deadline)
        return self._begin(Read(self, keys, level, ticket, deadline, min_index, freshness_s))

    async def look(
        self, look: Look, level: Level, *, deadline: float, min_index: int = 0, freshness_s: float | None = None
    ) -> Looked:
        """As ``read``, for whatever can be learnt from the state at once."""

        def begin(ticket: Ticket) -> Waiter | None:
            read = StateRead(self, look, level, ticket, deadline, min_index, freshness_s)
            if level is Level.STRONG:  # an entry that changes nothing: once it is applied the state is new enough
                return self.begin_write([Command(Op.CLOCK)], read, deadline=deadline)
            return self._begin(read)

        looked: Looked = await self._host.waiters.outcome(begin)
        return looked

    def _begin(self, read: Read) -> Waiter | None:
        if read.level is Level.LINEARIZABLE:
            return self.begin_index(read, deadline=read.deadline)
        if read.level is Level.WEAK and self._replica.leader != self._replica.me:
            raise self.not_leader()
        self.go_on(read)
        return None

    def begin_index(self, ticket: Ticket, *, deadline: float) -> Waiter:
        """The ticket gets an index that is applied here, with everything that was acknowledged before this call."""
        if len(self._readers) >= REQUESTS_MAX:
            raise Busy("Too many reads wait at this node already; try again shortly.", retry_after_s=RETRY_AFTER_S)
        reader = Waiter("read", deadline, ticket)
        self._readers.append(reader)
        self._host.waiters.add(reader)
        self._host.wake(self._group)
        return reader

    def go_on(self, read: Read) -> None:
        """Its level's promise is kept: answer it, once what its session has seen is applied here. May raise."""
        self._replica.attend()
        applied_index = self._replica.applied_index
        needed = read.min_index
        if read.level is _NONE and self._host.phase is Phase.IDLE:  # A turn that stands still would apply nothing.
            needed = max(needed, self._replica.deferred_index)
        if needed > applied_index:
            self._host.begin_wait_applied(self._group, needed, read.deadline, read)
            return
        if read.level is Level.NONE and read.freshness_s is not None:
            self._require_fresh(read.freshness_s)
        read.answer(self._replica.machine, applied_index)

    def _require_fresh(self, freshness_s: float) -> None:
        age_s = self._replica.status().leader_contact_s
        if age_s > freshness_s:
            since = f"{age_s:.3f} s ago" if age_s < float("inf") else "too long ago"
            text = f"This node last heard of a leader {since}; its state may be older than the {freshness_s} s"
            raise Timeout(f"{text} that the read allows. Ask another node, or for less.", outcome=Outcome.NOT_APPLIED)

    # ---- Source: once a turn

    def hand_over(self, replica: Replica[KeyValue]) -> None:
        self._timekeeper.follow(replica)
        if self._leaderless:
            self._release_leaderless()
        if self._writes and not self._held_until(self._clock.now()):
            self._hand_over_writes(replica)
        if self._readers:
            readers = [reader for reader in self._readers if not reader.done]
            self._readers = []
            if readers:
                replica.read(RoundTicket(self, readers))
        self._timekeeper.let_expire(replica)

    def _release_leaderless(self) -> None:
        known = self._knows_leader()
        waiting, self._leaderless = self._leaderless, []
        for waiter in waiting if known else ():
            waiter.complete(None)
        self._leaderless += [waiter for waiter in waiting if not waiter.done]

    def _hand_over_writes(self, replica: Replica[KeyValue]) -> None:
        # Whoever timed out or hung up while waiting is left out: that is what makes "not applied" true.
        waiting = [write for write in self._writes if not write.done]
        if len(waiting) < len(self._writes):
            self._ended([write for write in self._writes if write.done])
        count = total = 0
        for write in waiting:
            total += len(write.commands)
            if count and total > TURN_COMMANDS_MAX:
                break
            count += 1
        writes, self._writes = waiting[:count], waiting[count:]
        if self._writes:
            self._host.wake(self._group)
        else:
            self._is_urgent = False
        start, now = 0, self._clock.now()
        self._host.pacing.proposed(now, self._host.turns, self._writing)
        for payload in form_payloads([(write.commands, write.size_bytes) for write in writes]):
            sharing = writes[start : start + len(payload.lengths)]
            start += len(sharing)
            for write in sharing:
                write.appended = True
            self._batch_delay.proposed(now)
            lengths = None if replica.machine.shard is None else payload.lengths
            batch = Batch(self._timekeeper.time_ms(replica, now), payload.commands, lengths)
            replica.propose(encode_batch(batch), EntryTicket(self, sharing, now))

    def refuse(self, error: DkvError) -> None:
        writes, self._writes = self._writes, []
        self.failed(writes, error)
        leaderless, self._leaderless = self._leaderless, []
        for waiter in leaderless:
            waiter.fail(self.explained(error))

    def entry_ended(self) -> None:
        """One of those under way was applied, or is lost to us: whoever gathered meanwhile may go."""
        self._batch_delay.ended()
        if self._writes:
            self._host.wake(self._group)
            self._host.linger()  # The replies have yet to leave.

    def committed(self, writes: list[Write], began: float) -> None:
        """One entry's writes were applied; ``began``: when it was proposed."""
        self.committed_count += len(writes)
        now = self._clock.now()
        self._commit_duration.observe(now - began)
        self._batch_delay.applied(now - began, now)
        self._ended(writes)

    def failed(self, writes: list[Write], error: DkvError) -> None:
        """Each gets an error of its own: who raises one adds its own traceback."""
        for write in writes:
            write.fail(self.explained(error))
        self.failed_count += len(writes)
        self._ended(writes)

    def _ended(self, writes: list[Write]) -> None:
        self._writing -= len(writes)
        for write in writes:
            self._writing_bytes -= write.size_bytes
            self._writing_commands -= len(write.commands)

    def next_timer(self, replica: Replica[KeyValue]) -> float:
        """When a turn is due though nothing arrives: for writes that gathered, or keys that expire. Clock seconds."""
        due = self._timekeeper.due(replica)
        return min(due, self._held_until(self._clock.now())) if self._writes else due


def _may_need_more(commands: Sequence[Command], level: int) -> bool:
    """Whether the request needs the full check of ``features.needed_by``. Groups beside home stay at the level
    ``SHARDED``, so all their writes come here."""
    return level < LEVEL_OF_BATCHES or PROPERTIES[commands[0].op].level > level


def _room_needed(commands: Sequence[Command]) -> Room:
    """Deletes bring room back, and who belongs to the cluster has to be written whatever the disk says."""
    if all(command.key.startswith(SYSTEM_PREFIX) for command in commands):
        return Room.UPKEEP
    return Room.DELETES if all(command.op in FREEING for command in commands) else Room.ALL
