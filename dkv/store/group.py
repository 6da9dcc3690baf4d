"""Serves the reads and writes of one Raft group.

The HTTP routes call ``GroupStore``, directly or through the ``ShardedStore``. It collects writes and reads, and hands
them to the replica once per *turn* (an iteration of the Raft loop, see ``dkv.raft.host``). So the writes of one turn
share a log entry, and its reads share one round of messages to a quorum. A request's outcome goes to its *ticket*, a
callback.

Invariants: a request that is refused here was never appended to the log. A request that was handed to the replica ends
either with the result of its log entry, or with the outcome ``unknown``.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Final

from dkv.directory import Directory
from dkv.errors import Busy, DkvError, LeaderHint, LeadershipLost, NoLeader, NotLeader, Outcome
from dkv.kv import features
from dkv.kv.batches import check_values, form_payloads, validate_request
from dkv.kv.commands import SYSTEM_PREFIX, Batch, Command, Op, Result, Row, encode_batch, text_of
from dkv.kv.log_clock import MarkClock
from dkv.kv.properties import FREEING, URGENT
from dkv.kv.state_machine import KeyValue
from dkv.kv.versions.notes import Retentions
from dkv.protocol import invitations, marks
from dkv.protocol.du import SizesPage
from dkv.protocol.levels import Level
from dkv.raft.contracts import GroupId, NodeId, Ticket
from dkv.raft.host import Host, Phase
from dkv.raft.read_index import NO_LEADER_RETRY_S
from dkv.raft.status import OverdueWrite
from dkv.raft.storage.space import Room
from dkv.raft.waiters import Waiter
from dkv.runtime.clock import Clock
from dkv.slots import HOME
from dkv.store.batch_delay import BatchDelay
from dkv.store.contract import Inspector, InspectReply, ReadReply, Scan, ScanReply, View
from dkv.store.freshness import FreshReads
from dkv.store.kept import KeptPrefixes
from dkv.store.locks import LockWaiters
from dkv.store.quota import KEY_OVERHEAD_BYTES, Quota, grows
from dkv.store.scans import Scans
from dkv.store.sizes import SizesQuery
from dkv.store.tickets import (
    EntryTicket,
    LogRead,
    OrderedRead,
    OverruledWrite,
    PostponedWrite,
    Read,
    RecheckedWrite,
    RoundTicket,
    StateRead,
    Write,
)
from dkv.store.timekeeper import Timekeeper
from dkv.store.versions_quota import sets_kept_key

if TYPE_CHECKING:
    from dkv.raft.replica import Replica
    from dkv.runtime.counters import Distribution


_USUAL: Final = features.USUAL
_GET: Final = Op.GET
_IDLE: Final = Phase.IDLE
_NONE: Final = Level.NONE
_LINEARIZABLE: Final = Level.LINEARIZABLE

REQUESTS_MAX = 4096
"""The maximum number of writes in flight, and separately of reads.

It is half a second's work. A longer queue would only add latency.
"""

TURN_COMMANDS_MAX = 2048
"""The maximum number of commands that are proposed in one iteration of the Raft loop.

Further commands wait for the next iteration. A single request with more commands is still proposed. The limit exists
because commands that are proposed together are also applied together, and the node answers no request meanwhile.
"""

WRITE_BYTES_MAX = 64 * 1024 * 1024
"""The size limit of all writes in flight together. Each is in memory three times: as request, as payload and in the
log.
"""

SMALL_WRITE_BYTES_MAX: Final = 32 * 1024
"""If the writes in flight are larger than this on average, the leader expects them to delay its pings.

Slow pings are then blamed on the load, and not on the leader. Sending two copies of this size takes 50 ms at 10 Mbit/s,
no matter which node leads.

Smaller writes can saturate a link too. The leader then looks slow, which causes one needless transfer of leadership.
There is no second transfer (see ``slowness.FOLLOWED_S``).
"""

RETRY_AFTER_S: Final = 1.0
"""The retry delay that is suggested when a queue is full. Draining it takes about this long."""

LEADER_WAIT_S: Final = 0.3
"""How long a write waits for a leader if none is known.

When a leader's process dies, a new leader is elected within about 50 ms. Waiting for it is faster than refusing the
write, because a client follows a redirect at once, but pauses before it retries after an error.
"""


class GroupStore:
    """The store of one Raft group.

    It implements ``Keys`` and ``Queue`` of ``dkv.store.contract`` for its callers, and ``Source`` of ``dkv.raft.host``,
    through which each turn takes its requests.
    """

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
        """Create the store of the group that ``replica`` belongs to.

        ``cluster`` is the cluster's id. ``wall_ms`` reads the wall clock, from which a new cluster's time starts.
        """
        self.cluster = cluster
        """The label that identifies the cluster in replies.

        For a cluster that was restored from a backup, the node adds the cluster's origin to the label.
        """
        self.scans = Scans(
            self, clock, cluster=cluster, group=replica.group, node=directory.me.name, first_number=wall_ms()
        )
        self._locks = LockWaiters(lambda: replica.machine, lambda: replica.is_leader)
        self._host = host
        self._replica = replica
        self._directory = directory
        self._clock = clock
        self._commit_duration = commit_duration
        self._timekeeper = Timekeeper(clock, wall_ms)
        self._mark_clock = MarkClock()
        self._fresh = FreshReads(replica, clock, self._await_index)
        self._group: GroupId = replica.group
        self._writes: list[Write] = []
        self._entries: dict[EntryTicket, None] = {}
        """The entries in flight, as an ordered set: the oldest first."""
        self._readers: list[Waiter] = []
        self._leaderless: list[Waiter] = []
        self._seen = View(directory.me.name, None, 0, 0)
        self._seen_turn = -1
        self._system: Mapping[str, Row] | None = None
        self._level = 0
        self._leader: NodeId | None = None
        """The leader that ``follow`` last saw. ``_system`` and ``_level`` are the rows and the feature level."""
        self.quota = Quota()
        self.kept = KeptPrefixes(replica)
        self._invites_reads = False
        """Whether replies ask clients to send their next linearizable reads to this node.

        It is true if this node was the leader and had little load when the last linearizable reads began.
        """
        self.reading = 0
        """The number of reads that the replica has taken and not answered."""
        self.committed_count = 0
        self.failed_count = 0
        self._writing = 0
        self._writing_bytes = 0
        self._writing_commands = 0
        self._batch_delay = BatchDelay()
        self._is_urgent = False
        """Whether a queued write must bypass the pacing of proposals (``dkv.raft.pacing``).

        That is the case if other requests may be waiting for the write's keys or locks.
        """

    # ---- status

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
        """The number of writes that were accepted and are not answered yet."""
        return self._writing

    def view(self) -> View:
        """Return this node's view of the cluster as of the last turn (a pass of the node's Raft work).

        The view is cached, so that all replies of that turn share it.
        """
        # The cache is bypassed while a turn is stalled, because the leader may fall silent meanwhile.
        if self._seen_turn != self._host.turns or self._host.phase is not _IDLE:
            replica = self._replica
            seen = self._seen
            self._seen_turn = self._host.turns
            term = replica.term
            index = replica.applied_index
            leader = self._directory.hint(replica.leader)
            if seen.applied_index != index or seen.leader is not leader or seen.term != term:
                self._seen = View(self._directory.me.name, leader, term, index)
        return self._seen

    def member(self, name: str) -> LeaderHint | None:
        """The address of the member with this name, or None if there is no such member."""
        return next((LeaderHint(name, each.rest) for each in self._directory.named(name)), None)

    def not_leader(self) -> DkvError:
        """Make the error for a write at a node that does not lead: ``NotLeader``, or ``NoLeader`` if none is known."""
        identity = self._replica.leader
        leader = self._directory.hint(identity)
        if leader is None or identity == self._replica.me:
            text = "No leader is known at the moment: an election is running, or a majority is out of reach."
            return NoLeader(f"{text} Nothing was changed; try again shortly.", retry_after_s=NO_LEADER_RETRY_S)
        text = f"This node is not the leader; {leader.id} at {leader.rest} is. Nothing was changed."
        return NotLeader(text, leader=leader)

    def explained(self, error: DkvError) -> DkvError:
        """Return a copy of the replica's ``error``, so that each request that fails with it has its own exception
        object.

        If the error says that this node is not the leader, the copy includes the current leader's address.
        """
        if isinstance(error, NotLeader | NoLeader) and error.outcome is Outcome.NOT_APPLIED:
            return self.not_leader()
        return type(error)(error.message, outcome=error.outcome, leader=error.leader, retry_after_s=error.retry_after_s)

    # ---- Keys

    def system(self) -> Mapping[str, Row]:
        return self._replica.machine.system

    def retentions(self) -> Retentions:
        return self.kept.retentions

    def locks(self) -> LockWaiters:
        return self._locks

    async def sizes(self, query: SizesQuery, *, deadline: float) -> SizesPage:
        return await self.scans.sizes(query, deadline=deadline)

    async def count(self, scan: Scan, *, deadline: float) -> InspectReply:
        return await self.scans.count(scan, deadline=deadline)

    async def scan(self, scan: Scan, *, deadline: float) -> ScanReply:
        return await self.scans.scan(scan, deadline=deadline)

    def follow(self) -> None:
        """Update the kept prefixes, the scans and the requests that wait for locks after each turn.

        Only the store of the home group (group 1) needs this. If the system rows, the feature level or the leader have
        changed, the host's observers of these run too. They need not run for other entries.
        """
        self.kept.follow()
        self.scans.follow()
        self._locks.follow()
        machine = self._replica.machine
        leader = self._replica.leader
        if machine.system is not self._system or machine.feature_level != self._level or leader != self._leader:
            self._system = machine.system
            self._level = machine.feature_level
            self._leader = leader
            self._host.run_all_observers()

    def time_ms(self) -> int:
        """The current time on the clock by which keys expire, extrapolated from the last entry."""
        return self._timekeeper.time_ms(self._replica, self._clock.now())

    def mark(self, floor: int = 0) -> int:
        ids = self._replica.machine.ids
        return self.mark_above(max(floor, ids.highest_floor), ids.newest_mark)

    def mark_above(self, floor: int, newest: int) -> int:
        """Return the current *mark*, the timestamp that clients send along with idempotency ids (see ``Keys.mark``).

        Only the store of the home group (group 1) issues marks. The arguments cover all Raft groups that this node
        knows. ``floor`` is the greatest mark of any idempotency id that a group has already discarded. ``newest`` is
        the greatest mark that a group has recorded.
        """
        if self._replica.machine.feature_level < features.MARKED_CALLS:
            return marks.EARLIEST
        return self._mark_clock.mark(max(self.time_ms(), newest), floor, self._clock.now())

    async def write(self, commands: Sequence[Command], *, deadline: float) -> list[Result]:
        """Call ``begin_write`` and await its results. The commands may have got their notes at another node."""
        self.kept.check(commands)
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
        """Call ``begin_read`` and await its result."""
        reply: ReadReply = await self._host.waiters.outcome(
            lambda ticket: self.begin_read(
                keys, level, ticket, deadline=deadline, min_index=min_index, freshness_s=freshness_s
            )
        )
        return reply

    def check_leader(self) -> None:
        """Raise ``NotLeader`` if every write would be redirected at this moment."""
        if not self._replica.is_leader and self._knows_leader():
            raise self.not_leader()

    def check_leader_for(self, commands: Sequence[Command]) -> None:
        self.check_leader()

    def stored_bytes(self, key: str) -> int:
        return self._replica.machine.stored_bytes(key)

    def page_bytes(self, scan: Scan) -> int:
        return self.scans.page_bytes(scan, [self.machine])

    def leader_of(self, group: GroupId) -> str | None:
        leader = self.view().leader
        return None if leader is None else leader.id

    def expects_leader(self) -> bool:
        return self._replica.freshness.expects_leader

    def write_queue(self, commands: Sequence[Command], group: GroupId) -> GroupStore | None:
        """Return this store if it would append the commands to its log at once, and otherwise None.

        See ``Keys.write_queue``. The result is also None when memory, disk or the write queue is nearly full. Pipelined
        gets use this method too, when they go through the log, and a get must not be refused or delayed for lack of
        space.
        """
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
        """Begin a write of one log entry, waiting briefly for a leader if none is known.

        If the write is refused immediately, the error is raised and not passed to ``ticket``.
        """
        if self._replica.is_leader:
            return self.take_write(commands, ticket, deadline)
        if self._knows_leader() or len(self._leaderless) >= REQUESTS_MAX:
            ticket.fail(self.not_leader())  # Each forwarded write comes here, and raising would cost more.
            return None
        return self._await_leader(PostponedWrite(self, commands, deadline, ticket), deadline)

    def _await_leader(self, ticket: Ticket, deadline: float) -> Waiter:
        waiter = Waiter("write", min(deadline, self._clock.now() + LEADER_WAIT_S), ticket)
        self._leaderless.append(waiter)
        self._host.waiters.add(waiter)
        return waiter

    def take_write(self, commands: Sequence[Command], ticket: Ticket, deadline: float) -> Waiter:
        """Queue a write for the next iteration of the Raft loop. Raises if this node is not the leader or refuses the
        write.
        """
        if not self._replica.is_leader:
            raise self.not_leader()
        size_bytes = validate_request(commands)
        machine = self._replica.machine
        if machine.feature_level < _USUAL and self._group == HOME:
            features.require(commands, machine.feature_level)
        if size_bytes > machine.value_bytes_max:
            check_values(commands, machine.value_bytes_max)
        if self._host.space.room(size_bytes) is not Room.ALL:
            self._host.space.check(size_bytes, _room_needed(commands))
        if self._writing >= REQUESTS_MAX or self._writing_bytes + size_bytes > WRITE_BYTES_MAX:
            text = f"{self._writing} writes are already queued at this node. Nothing was changed; try again shortly."
            raise Busy(text, retry_after_s=RETRY_AFTER_S)
        if self._is_near_quota:
            commands, ticket = self._within_quota(commands, ticket, deadline)
        versions = self.quota.versions
        if versions.is_full and any(sets_kept_key(command, machine) for command in commands):
            commands, ticket = self._refuse_unless_retry(commands, ticket, deadline, sets_kept_key, versions.refusal())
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
        """The time until which writes are held back, or 0 if they may be proposed now."""
        pacing = self._host.pacing
        if not self._is_urgent and pacing.holds(now, self._host.turns):
            return pacing.until
        return self._batch_delay.held_until(now, len(self._writes), is_urgent=self._is_urgent)

    @property
    def _is_near_quota(self) -> bool:
        return self._writing_bytes + KEY_OVERHEAD_BYTES * self._writing_commands >= self.quota.room_bytes

    def _within_quota(
        self, commands: Sequence[Command], ticket: Ticket, deadline: float
    ) -> tuple[Sequence[Command], Ticket]:
        """Check a write against the memory quota when memory is short. Raises if the write is refused.

        Returns the commands to propose, and the callback for their result.
        """
        if not any(grows(command, self.machine) for command in commands):
            return commands, ticket
        if not self.quota.is_full:
            text = "The writes queued at this node may fill the store. Nothing was changed; try again shortly."
            raise Busy(text, retry_after_s=RETRY_AFTER_S)
        return self._refuse_unless_retry(commands, ticket, deadline, grows, self.quota.refusal())

    def _refuse_unless_retry(
        self,
        commands: Sequence[Command],
        ticket: Ticket,
        deadline: float,
        is_refused: Callable[[Command, KeyValue], bool],
        refusal: DkvError,
    ) -> tuple[Sequence[Command], Ticket]:
        """Raise ``refusal`` for a write without an idempotency id. For any other, return what to propose in its place.

        An earlier attempt of such a write may still succeed. So an empty log entry is proposed, and the write is
        checked again once that entry is applied (see ``RecheckedWrite``).
        """
        # A lock request has an id in its value.
        if not any(text_of(command.id) or command.op is Op.LOCK for command in commands):
            raise refusal
        return [Command(Op.CLOCK)], RecheckedWrite(self, commands, deadline, ticket, is_refused, refusal)

    def _knows_leader(self) -> bool:
        """Whether this node leads, or can redirect to the leader."""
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
        """Begin a read of ``keys`` from one state. The callback ``ticket`` receives a ``ReadReply``.

        If the read is refused immediately, the error is raised instead.
        """
        if level is Level.STRONG:
            commands = [Command(Op.GET, key) for key in keys]
            return self.begin_write(commands, LogRead(self, keys, ticket), deadline=deadline)
        return self._begin(Read(self, keys, level, ticket, deadline, min_index, freshness_s))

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

        def begin(ticket: Ticket) -> Waiter | None:
            read = StateRead(self, inspector, level, ticket, deadline, min_index, freshness_s)
            if level is Level.STRONG:  # Once this empty entry is applied, the state is new enough.
                return self.begin_write([Command(Op.CLOCK)], read, deadline=deadline)
            return self._begin(read)

        inspected: InspectReply = await self._host.waiters.outcome(begin)
        return inspected

    def _begin(self, read: Read) -> Waiter | None:
        if read.level is _LINEARIZABLE:
            return self._await_index(read, read.deadline)
        if read.level is Level.WEAK and self._replica.leader != self._replica.me:
            raise self.not_leader()
        self.finish_read(read)
        return None

    def note_local_reader(self) -> None:
        """Have the leader keep this replica up to date from now on, because a request here needs the next entries."""
        if self._replica.follower.note_local_reader():
            self._host.wake(self._group)

    def begin_index(self, ticket: Ticket, *, deadline: float) -> Waiter:
        """Get a read index for a watch, and pass it to the callback ``ticket`` once this node has applied that index.

        The index covers every write that was acknowledged before this call. The leader is also asked to keep this
        replica up to date from now on, because the watch needs new entries promptly.
        """
        self.note_local_reader()
        return self._await_index(ticket, deadline)

    def _await_index(self, ticket: Ticket, deadline: float) -> Waiter:
        if len(self._readers) >= REQUESTS_MAX:
            raise Busy("Too many reads are queued at this node; try again shortly.", retry_after_s=RETRY_AFTER_S)
        reader = Waiter("read", deadline, ticket)
        self._readers.append(reader)
        self._host.waiters.add(reader)
        self._host.wake_reads(self._group)
        return reader

    def finish_read(self, read: Read) -> None:
        """Answer a read whose consistency level is satisfied, once its ``min_index`` is applied here. May raise
        ``DkvError``.
        """
        if read.level is not _LINEARIZABLE:
            self.note_local_reader()
        applied_index = self._replica.applied_index
        needed = read.min_index
        if read.level is _NONE and self._host.phase is _IDLE:  # A stalled turn would apply nothing.
            needed = max(needed, self._replica.follower.deferred_index)
        if needed > applied_index:
            self._host.begin_wait_applied(self._group, needed, read.deadline, read)
            return
        if read.level is _NONE and read.freshness_s is not None and not self._fresh.admit(read, read.freshness_s):
            return
        read.answer(self._replica.machine, applied_index, self._invites_reads)

    # ---- Source: called once per turn

    def hand_over(self, replica: Replica[KeyValue]) -> None:
        self._timekeeper.follow(replica)
        if self._leaderless:
            self._release_leaderless()
        if self._writes and not self._held_until(self._clock.now()):
            self._hand_over_writes(replica)
        self.hand_over_reads(replica)
        self._timekeeper.propose_if_due(replica)

    def hand_over_reads(self, replica: Replica[KeyValue]) -> None:
        if self._readers:
            readers = [reader for reader in self._readers if not reader.done]
            self._readers = []
            if readers:
                self.reading += len(readers)
                self._invites_reads = replica.is_leader and self.reading + self._writing <= invitations.REQUESTS_MAX
                replica.read(RoundTicket(self, readers))

    def _release_leaderless(self) -> None:
        known = self._knows_leader()
        waiting, self._leaderless = self._leaderless, []
        for waiter in waiting if known else ():
            waiter.complete(None)
        self._leaderless += [waiter for waiter in waiting if not waiter.done]

    def _hand_over_writes(self, replica: Replica[KeyValue]) -> None:
        # Leave out writes that timed out or whose client hung up while they waited, so that "not applied" is true for
        # them.
        waiting = [write for write in self._writes if not write.done]
        if len(waiting) < len(self._writes):
            self._ended([write for write in self._writes if write.done])
        count = total = 0
        for write in waiting:
            total += len(write.commands)
            if count and total > TURN_COMMANDS_MAX:
                break
            count += 1
        writes = waiting[:count]
        self._writes = waiting[count:]
        if self._writes:
            self._host.wake(self._group)
        else:
            self._is_urgent = False
        start = 0
        now = self._clock.now()
        self._host.pacing.proposed(now, self._host.turns, self._writing)
        for payload in form_payloads([(write.commands, write.size_bytes) for write in writes]):
            sharing = writes[start : start + len(payload.lengths)]
            start += len(sharing)
            for write in sharing:
                write.appended = True
            flush_s = self._host.flush_times.quickest_s
            self._batch_delay.proposed(now, len(replica.voters), flush_s, self._writing, self._writing_bytes)
            lengths = None if replica.machine.shard is None else payload.lengths
            batch = Batch(self._timekeeper.time_ms(replica, now), payload.commands, lengths)
            entry = EntryTicket(self, sharing, now)
            self._entries[entry] = None
            replica.propose(encode_batch(batch), entry)

    def overdue_writes(self, proposed_before: float) -> list[OverdueWrite]:
        overdue: list[OverdueWrite] = []
        for entry in self._entries:
            if entry.began >= proposed_before:
                break
            overdue += [write.as_overdue(entry.began) for write in entry.writes]
        return overdue

    def has_large_writes(self) -> bool:
        return self._writing_bytes > SMALL_WRITE_BYTES_MAX * self._writing

    def refuse(self, error: DkvError) -> None:
        writes, self._writes = self._writes, []
        self.failed(writes, error)
        leaderless, self._leaderless = self._leaderless, []
        for waiter in leaderless:
            waiter.fail(self.explained(error))

    def entry_ended(self, entry: EntryTicket) -> None:
        """Record that a log entry was applied or has failed. Writes that were held back behind it may now be
        proposed.
        """
        del self._entries[entry]
        self._batch_delay.ended()
        if self._writes:
            self._host.wake(self._group)
            self._host.linger()  # Let the replies go out first, so that their clients' next writes can join.

    def committed(self, writes: list[Write], began: float) -> None:
        """Update the statistics after a log entry with these ``writes`` was applied. ``began`` is when it was
        proposed.
        """
        self.committed_count += len(writes)
        now = self._clock.now()
        self._commit_duration.observe(now - began)
        self._batch_delay.applied(now - began, now, self._writing)
        self._ended(writes)

    def failed(self, writes: list[Write], error: DkvError) -> None:
        """Fail the writes. Each gets its own copy of the error, because raising an error adds a traceback to it."""
        is_overruled = isinstance(error, LeadershipLost) and error.outcome is Outcome.NOT_APPLIED
        for write in writes:
            if not is_overruled:
                write.fail(self.explained(error))
                continue
            write.appended = False
            overruled = OverruledWrite(self, write, self.explained(error))
            if self._knows_leader():
                overruled.complete(None)
            else:
                self._await_leader(overruled, write.deadline)
        self.failed_count += len(writes)
        self._ended(writes)

    def _ended(self, writes: list[Write]) -> None:
        self._writing -= len(writes)
        for write in writes:
            self._writing_bytes -= write.size_bytes
            self._writing_commands -= len(write.commands)

    def next_timer(self, replica: Replica[KeyValue]) -> float:
        """Return the monotonic time at which the Raft loop must next run for this store, even if no request arrives.

        That is when delayed writes must be proposed, or when a key expires.
        """
        due = self._timekeeper.due(replica)
        return min(due, self._held_until(self._clock.now())) if self._writes else due


def _room_needed(commands: Sequence[Command]) -> Room:
    """Return the level of free disk space that the request needs.

    Deletes need less than other writes, because they free space. Writes to dkv's own keys, such as the list of members,
    need the least.
    """
    if all(command.key.startswith(SYSTEM_PREFIX) for command in commands):
        return Room.UPKEEP
    return Room.DELETES if all(command.op in FREEING for command in commands) else Room.ALL
