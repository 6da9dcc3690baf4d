"""Drives all Raft groups of this node in *turns*. In one turn they share one disk commit and one write per peer.

A turn runs these steps for the groups that have work:

1. Deliver the received messages, and take the proposals and reads from each group's ``Source``.
2. Tick the replicas.
3. Send the messages that need not wait for the disk (``messages.EARLY``), so that all nodes write to their disks at the
same time.
4. Commit the logs of all groups to disk, once.
5. Send the other messages, and pass the outcomes of requests to their callbacks (*tickets*).

Invariant: no vote and no reply to an append is sent before the disk commit has returned.

Unless the disk is very fast, step 4 runs in a thread. Meanwhile the node keeps serving reads (``Replica.serve_reads``),
and answers the writes of earlier turns as soon as a majority has them (``Replica.advance``). It sends no heartbeats
during that time, so a leader whose disk hangs is replaced by an election.

Reads need no turn, because they write nothing. Between two turns they are served in the same way as during step 4. A
reply to an append needs no turn either, unless it completes a majority.

Turns are triggered by events (``wake``) and by the replicas' timers. At most one turn is scheduled at a time, so all
frames and proposals that arrive before it runs share that turn and its fsync. A full disk *stalls* the node: nothing is
sent or answered until the same commit succeeds. A broken invariant stops the node.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from enum import StrEnum
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Protocol

from dkv.errors import DkvError, ShuttingDown
from dkv.faults.points import Hit, pass_by
from dkv.raft.contracts import DiskFull, GroupId, NodeId, Ticket
from dkv.raft.flush_times import FlushTimes
from dkv.raft.link_rate import LinkRate
from dkv.raft.messages import (
    OF_READS,
    AppendEntries,
    BadMessage,
    Message,
    ReadProbe,
    ReadProbeReply,
    decode,
    encode,
    name_of,
)
from dkv.raft.pacing import Pacing
from dkv.raft.status import OverdueWrite
from dkv.raft.storage.space import Disk, Room, Space, no_space
from dkv.raft.threads import Threads
from dkv.raft.turn_timer import TurnTimer
from dkv.raft.waiters import Waiter, Waiters
from dkv.runtime.clock import NEVER, Clock, thread_ran_s

if TYPE_CHECKING:
    from dkv.faults.state import Faults
    from dkv.raft.replica import Replica
    from dkv.runtime.metrics import Metrics

log = logging.getLogger(__name__)


INBOX_BYTES_MAX = 64 * 1024 * 1024
"""The maximum total size of the received frames that wait for the next iteration of the Raft loop.

Each iteration takes all waiting frames, so the limit is reached only while a disk commit is stalled or slow. It has
room for the largest frames of several peers. A node that exceeds it is seconds behind. Further frames are dropped, and
Raft resends them.
"""

STALL_RETRY_S = 0.1
"""How often a commit that found the disk full is tried again."""

ALL_GROUPS: GroupId = -1
TIMER_COALESCE_S: Final = 0.03
"""When the Raft timer fires, groups whose own timers are due within this time are processed too.

That keeps the groups' timers aligned. An idle node then needs only one iteration of the Raft loop, and one write to
each peer, for all its groups.
"""
LINGER_PASSES = 2
LINGER_PASSES_MAX = 8
"""The maximum number of event loop iterations for which the next Raft turn is delayed to collect more writes.

A *turn* is one iteration of the Raft loop, with one disk commit. Each new write delays the turn by ``LINGER_PASSES``
event loop iterations, up to this total. The node never sleeps for this. ``LINGER_PASSES`` is two, because a request
over TLS is served one iteration after it was read.

The delay pays off because a disk commit costs as much as twenty sets. Clients usually send their next write as soon as
the previous one is answered, and nearly all of those writes arrive within eight iterations.
"""
LINGER_S_MAX: Final = 0.025
"""The maximum time for which the next Raft iteration is delayed to collect more writes: a quarter of a heartbeat.

It applies even if fewer than ``LINGER_PASSES_MAX`` event loop iterations have passed.
"""
AFTER_TURN_INTERVAL_S: Final = 0.08
"""The minimum interval between runs of the ``after_turn`` callbacks while the Raft loop applies no entries.

An iteration of the loop that only exchanges messages is cheap. Running the callbacks every time would make up a third
of its cost.
"""
TURNLESS_S: Final = 0.3
"""How long an idle follower may go without a full iteration of the Raft loop.

Meanwhile it handles heartbeats that need no reply on a fast path, which saves a fifth of its work. The ``after_turn``
callbacks are delayed by at most this time plus one heartbeat interval.
"""
ARRIVING_INTERVAL_S: Final = 0.02
"""The minimum interval at which the Raft groups are notified that a large message from a peer is still arriving.

It is a fraction of the heartbeat interval.
"""
LARGE_FRAME_BYTES: Final = 4096
"""A received frame of at least this size counts as a sign of life from its sender for all Raft groups.

All groups share one link, so a series of large frames for one group can delay the heartbeats of the others. The same
rule applies to a large frame that has only partly arrived.
"""


class Durable(Disk, Protocol):
    """The storage interface that the Raft loop needs to flush the logs to disk."""

    def has_work(self) -> bool:
        """Whether ``commit`` would touch the disk."""
        ...

    def commit(self) -> object:
        """Flush the Raft groups' buffered log changes to disk.

        Raises ``DiskFull``, after which the call may be retried, or ``FatalError``.
        """
        ...


class Source(Protocol):
    """The supplier of a group's proposals and reads, which is the group's store."""

    def hand_over(self, replica: Replica[Any]) -> None:
        """Pass to ``replica`` the proposals and reads that were collected since the last iteration of the Raft loop."""
        ...

    def hand_over_reads(self, replica: Replica[Any]) -> None:
        """Pass only the collected reads to ``replica``. Called between Raft loop iterations, or during a slow disk
        commit.
        """
        ...

    def has_large_writes(self) -> bool:
        """Whether large writes are in flight."""
        ...

    def overdue_writes(self, proposed_before: float) -> list[OverdueWrite]:
        """Return the unfinished writes that were proposed before the time ``proposed_before``."""
        ...

    def refuse(self, error: DkvError) -> None:
        """Fail the proposals and reads that were collected but not handed over yet."""
        ...

    def next_timer(self, replica: Replica[Any]) -> float:
        """Return the clock time at which the Raft loop must next run for this source, even without new requests.

        Returns ``inf`` if there is no such time.
        """
        ...


class Channel(Protocol):
    """A receiver for the frames of a protocol other than Raft, which uses a reserved group number."""

    def deliver(self, sender: NodeId, body: bytes) -> None: ...

    def lost(self, node: NodeId) -> None: ...


class _HostedGroup:
    """One Raft group on this node: its replica, and the source of its proposals and reads.

    The next iteration of the Raft loop processes the group if ``has_work`` is set, or if the time ``due`` has come.
    """

    __slots__ = ("applied_index", "due", "has_work", "lacking_bytes", "leads", "replica", "source")

    def __init__(self, replica: Replica[Any], source: Source) -> None:
        self.replica = replica
        self.source = source
        self.due = float("-inf")
        self.has_work = True
        self.lacking_bytes = 0
        self.applied_index = -1
        self.leads = False


class _Inbound:
    """A received message that waits for the next turn."""

    __slots__ = ("message", "replica", "sender")

    def __init__(self, replica: Replica[Any], sender: NodeId, message: Message) -> None:
        self.replica = replica
        self.sender = sender
        self.message = message

    @property
    def group(self) -> GroupId:
        return self.replica.group


class _Call:
    """A callback that will run in the next iteration of the Raft loop.

    If the Raft group ``group`` is removed before that, the callback does not run, and ``waiter`` gets an error.
    """

    __slots__ = ("call", "group", "waiter")

    def __init__(self, group: GroupId, call: Callable[[], None], waiter: Waiter | None = None) -> None:
        self.group = group
        self.call = call
        self.waiter = waiter


class Phase(StrEnum):
    """The current phase of the Raft loop."""

    IDLE = "idle"
    WRITING = "writing"
    """The disk is slow, and the commit runs in a thread."""
    STALLED = "stalled"
    ENDED = "ended"


def _is_of_durable_term(probe: ReadProbe, replica: Replica[Any]) -> bool:
    """Return whether the read probe's term is the replica's current term, and that term is already on disk.

    Such a probe may be answered at once, without waiting for an iteration of the Raft loop.
    """
    return probe.term == replica.term and replica.is_term_durable


class Host:
    """Holds this node's Raft replicas, and runs the loop that drives them. One iteration is called a *turn*.

    All methods must be called on the event loop's thread.
    """

    def __init__(
        self,
        *,
        storage: Durable,
        send: Callable[[NodeId, Sequence[tuple[GroupId, bytes]]], None],
        clock: Clock,
        metrics: Metrics,
        die: Callable[[BaseException], object],
        faults: Faults | None = None,
    ) -> None:
        """Create the host. ``die`` is called with a fatal error and must stop the node; the Raft loop does not run
        again.
        """
        self._loop = asyncio.get_running_loop()
        self._storage = storage
        self._send = send
        self._clock = clock
        self.metrics = metrics
        self._die = die
        self.hit: Hit = pass_by if faults is None else faults.points.hit
        self._groups: dict[GroupId, _HostedGroup] = {}
        self._active: list[_HostedGroup] = []
        """The Raft groups that are processed in the current iteration of the Raft loop."""
        self._up: dict[NodeId, LinkRate] = {}
        self._arriving_at: dict[NodeId, float] = {}
        self.channels: dict[GroupId, Channel] = {}
        self._inbox: list[_Inbound | _Call] = []
        self._inbox_bytes = 0
        self._awaiting_end: list[asyncio.Future[None]] = []
        """The futures that are resolved when the current iteration of the Raft loop ends."""
        self._needs_next_turn = False
        self._lingers = 0
        """For how many more event loop iterations the next Raft iteration is delayed, to collect more writes."""
        self._lingers_until = 0.0
        self._phase = Phase.IDLE
        self._turn_handle: asyncio.Handle | None = None
        self._timer = TurnTimer(clock, self._on_timer)
        self._threads = Threads(partial(self._call, ALL_GROUPS), self._end_fatally)
        self.space = Space(storage, clock)
        self.pacing = Pacing()
        self.turns = 0
        self.flush_times = FlushTimes()
        self._reads_handle: asyncio.Handle | None = None
        self._reading: list[_HostedGroup] = []
        """The Raft groups with pending reads, which the next call of ``_serve_reads`` will process."""
        self.waiters = Waiters(clock, self._loop)
        self.refused_frames: dict[str, int] = {}
        """The number of dropped frames, by reason."""
        self.after_turn: list[Callable[[], None]] = []
        """Callbacks that run at the end of an iteration of the Raft loop. They must be cheap.

        They always run if the iteration applied entries, won or lost a leadership, or was requested by ``wake()``.
        Otherwise they run only once every ``AFTER_TURN_INTERVAL_S``.
        """
        self.now_and_then: list[Callable[[], None]] = []
        """Cheap callbacks that run periodically at the end of an iteration of the Raft loop.

        They follow the same rules as ``after_turn``, except that applying entries does not cause an extra run. They run
        after those, which may ask for an extra run (``run_all_observers``).
        """
        self._after_turn_due = -NEVER
        self._has_news = False

    # ---- groups, frames and link events

    def add(self, replica: Replica[Any], source: Source) -> None:
        """Add a group, which takes part from the next turn on."""
        assert replica.group not in self._groups, f"group {replica.group} is already on this node"
        self._groups[replica.group] = _HostedGroup(replica, source)
        self._inbox += [_Call(replica.group, partial(replica.peer_up, node, rate)) for node, rate in self._up.items()]
        self.wake(replica.group)

    def leaders(self) -> list[Replica[Any]]:
        """The replicas that lead their groups."""
        return [hosted.replica for hosted in self._groups.values() if hosted.replica.is_leader]

    def is_filling_links(self) -> bool:
        """Return whether this node is sending large writes or catch-up data, so that its pings may be queued behind
        them.
        """
        led = [hosted for hosted in self._groups.values() if hosted.replica.is_leader]
        return any(hosted.source.has_large_writes() or hosted.replica.leadership.is_filling_link() for hosted in led)

    def overdue_writes(self, group: GroupId, proposed_before: float) -> list[OverdueWrite]:
        return self._groups[group].source.overdue_writes(proposed_before)

    async def between_turns(self) -> None:
        """Wait until no iteration of the Raft loop is running.

        From then until the caller's next ``await``, everything that the groups have written to their logs is on disk.
        """
        while self._phase is not Phase.IDLE:
            await self._end_of_turn()

    def _end_of_turn(self) -> asyncio.Future[None]:
        """Return a future that is resolved when the current iteration of the Raft loop ends.

        The task that awaits it resumes before the next iteration begins. Polling could miss that gap: on a busy node
        with a slow disk, it lasts only one iteration of the event loop.
        """
        ended = self._loop.create_future()
        self._awaiting_end.append(ended)
        return ended

    async def remove(self, group: GroupId, error: DkvError) -> None:
        """Remove a Raft group from this host, and fail its waiting operations with ``error``.

        Once this method returns, nothing accesses the group's files any more.
        """
        while self._phase is not Phase.IDLE or self._threads.has_work(group):
            await self._end_of_turn()
        hosted = self._groups.pop(group)
        self._reading = [each for each in self._reading if each is not hosted]
        ours = [each for each in self._inbox if each.group == group]
        self._inbox = [each for each in self._inbox if each.group != group]
        for each in ours:  # To Raft, the messages among them are simply lost.
            if isinstance(each, _Call) and each.waiter is not None:
                each.waiter.fail(error)
        hosted.source.refuse(error)
        for _ in hosted.replica.close(error):
            await asyncio.sleep(0)

    def deliver(self, sender: NodeId, group: GroupId, body: bytes) -> None:
        """Queue or handle a frame from a peer. An unusable frame is dropped and counted; Raft treats it as lost."""
        if group in self.channels:
            self.channels[group].deliver(sender, body)
            return
        try:
            message = decode(body)
        except BadMessage as error:
            self._refuse_frame("bad_message", f"from {sender}: {error}")
            return
        if len(body) >= LARGE_FRAME_BYTES and len(self._groups) > 1:
            self.arriving(sender, group, body)
        hosted = self._groups.get(group)
        if hosted is None:  # This is normal for a moment while a replica moves between nodes.
            self.refused_frames["unknown_group"] = self.refused_frames.get("unknown_group", 0) + 1
        elif isinstance(message, ReadProbe) and self._serves_reads and _is_of_durable_term(message, hosted.replica):
            self.hit("send.before")
            self._send(sender, [(group, encode(ReadProbeReply(message.term, message.round)))])
            self.hit("send.after")
        elif isinstance(message, AppendEntries) and message.quiet and self._takes_without_turn(hosted, sender, message):
            hosted.due = min(hosted.replica.next_timer(), hosted.source.next_timer(hosted.replica))
            self._timer.set(self._next_timer())
        elif self._has_no_turn and hosted.replica.may_receive_between_turns(sender, message):
            self._receive_between_turns(hosted, sender, message)
        elif self._is_flushing and hosted.replica.may_receive_during_flush(sender, message):
            self._receive_beside_commit(hosted, sender, message)
        elif self._inbox_bytes + len(body) > INBOX_BYTES_MAX:
            self._refuse_frame("inbox_full", f"from {sender}: {self._inbox_bytes} bytes are already queued")
        else:
            self._inbox_bytes += len(body)
            hosted.has_work = True
            self._inbox.append(_Inbound(hosted.replica, sender, message))
            self._schedule()

    def arriving(self, sender: NodeId, group: GroupId, head: bytes) -> None:
        """Record that more bytes of a large frame have arrived from ``sender``. ``head`` is the start of the frame's
        body.

        This counts as contact with the sender for all Raft groups, because their heartbeats may be queued behind that
        frame. Only appends and snapshot chunks count, because only a working Raft loop sends them. A node whose disk
        hangs still sends the other kinds of message.
        """
        if group in self.channels or name_of(head) not in ("AppendEntries", "SnapshotChunk"):
            return
        now = self._clock.now()
        if 0 <= now - self._arriving_at.get(sender, -NEVER) < ARRIVING_INTERVAL_S:
            return
        self._arriving_at[sender] = now
        for hosted in self._groups.values():
            if hosted.replica.awaits_contact(sender):
                self._call(hosted.replica.group, partial(hosted.replica.bytes_arrived, sender))

    def _receive_between_turns(self, hosted: _HostedGroup, sender: NodeId, message: Message) -> None:
        replica = hosted.replica
        try:
            replica.receive(sender, message)
            if replica.needs_turn():
                self.wake(replica.group)
            elif isinstance(message, OF_READS) and not replica.awaits_probes():
                self.wake_reads(replica.group)
        except Exception as error:
            self._end_fatally(error)

    def _receive_beside_commit(self, hosted: _HostedGroup, sender: NodeId, message: Message) -> None:
        try:
            hosted.replica.receive(sender, message)
            self.wake_reads(hosted.replica.group)
        except Exception as error:
            self._end_fatally(error)

    def _takes_without_turn(self, hosted: _HostedGroup, sender: NodeId, heartbeat: AppendEntries) -> bool:
        is_idle = self._has_no_turn and not hosted.has_work and self._clock.now() < self._after_turn_due + TURNLESS_S
        return is_idle and hosted.replica.take_idle_heartbeat(sender, heartbeat)

    def _receive(self, replica: Replica[Any], sender: NodeId, message: Message) -> None:
        try:
            replica.receive(sender, message)
        except BadMessage as error:
            self._refuse_frame("bad_message", f"from {sender}: {error}")

    def _refuse_frame(self, reason: str, what: str) -> None:
        if reason not in self.refused_frames:
            log.warning(
                "Raft message rejected (%s) %s; further ones of this kind are counted, but not logged", reason, what
            )
        self.refused_frames[reason] = self.refused_frames.get(reason, 0) + 1

    def peer_up(self, node: NodeId) -> None:
        """Tell all groups that the sending link to ``node`` is established."""
        rate = self._up[node] = LinkRate()
        for group, hosted in self._groups.items():
            self._call(group, partial(hosted.replica.peer_up, node, rate))

    def peer_down(self, node: NodeId, *, reset: bool) -> None:
        """Tell all Raft groups and channels that the outbound link to ``node`` has been lost.

        ``reset`` is true if the peer closed the connection.
        """
        self._up.pop(node, None)
        self._arriving_at.pop(node, None)
        for group, hosted in self._groups.items():
            self._call(group, partial(hosted.replica.peer_down, node, reset=reset))
        for channel in self.channels.values():
            channel.lost(node)

    def peer_lost(self, node: NodeId) -> None:
        """Tell all Raft groups and channels that ``node`` has closed its link to this node (the inbound link)."""
        for group, hosted in self._groups.items():
            self._call(group, partial(hosted.replica.peer_lost, node))
        for channel in self.channels.values():
            channel.lost(node)

    def background[T](
        self, work: Callable[[], T], done: Callable[[T | Exception], None], group: GroupId = ALL_GROUPS
    ) -> None:
        """Run ``work`` in a thread. ``done`` gets its result or exception at the start of a later Raft loop iteration.

        ``remove`` waits until the background work of the removed ``group`` has finished.
        """
        self._threads.run(work, done, group)

    def _call(self, group: GroupId, call: Callable[[], None], waiter: Waiter | None = None) -> None:
        self._inbox.append(_Call(group, call, waiter))
        self.wake()

    # ---- requests

    def begin_wait_applied(self, group: GroupId, index: int, deadline: float, ticket: Ticket) -> Waiter:
        """Start waiting for the log entry ``index`` to be applied on this node, and call ``ticket`` when it is.

        This lets a client read its own writes.
        """
        call = partial(self._groups[group].replica.wait_applied, index)
        return self._begin(group, f"wait for index {index}", deadline, call, ticket, appends=False)

    async def add_voter(self, group: GroupId, node: NodeId, deadline: float) -> None:
        await self._ask(group, "addition of a voter", deadline, partial(self._groups[group].replica.add_voter, node))

    async def remove_voter(self, group: GroupId, node: NodeId, deadline: float) -> None:
        await self._ask(group, "removal of a voter", deadline, partial(self._groups[group].replica.remove_voter, node))

    async def transfer(self, group: GroupId, target: NodeId | None, deadline: float, *, drains: bool = False) -> None:
        """Transfer the group's leadership, and return when another node is known to lead. That may not be ``target``.

        The transfer first waits for the entries in flight to commit, and holds back all new writes meanwhile. Normally
        it waits for at most one election timeout. With ``drains`` it waits until ``deadline``. Because that can block
        writes for long, only transfers that an operator requests use ``drains``.
        """
        call = partial(self._groups[group].replica.transfer, target, drain_until=deadline if drains else -NEVER)
        await self._ask(group, "transfer of the leadership", deadline, call)

    async def _ask(self, group: GroupId, what: str, deadline: float, ask: Callable[[Ticket], None]) -> Any:
        return await self.waiters.outcome(lambda ticket: self._begin(group, what, deadline, ask, ticket, appends=True))

    def _begin(
        self,
        group: GroupId,
        what: str,
        deadline: float,
        ask: Callable[[Ticket], None],
        ticket: Ticket,
        *,
        appends: bool,
    ) -> Waiter:
        waiter = Waiter(what, deadline, ticket)

        def hand_over() -> None:
            if not waiter.done:
                waiter.appended = appends
                ask(waiter)

        self.waiters.add(waiter)
        self._call(group, hand_over, waiter)
        return waiter

    # ---- the turn

    @property
    def phase(self) -> Phase:
        return self._phase

    @property
    def _is_flushing(self) -> bool:
        """Whether a commit is running in a thread. A retry on a full disk does not count."""
        return self._phase is Phase.WRITING and not self.space.full

    @property
    def _serves_reads(self) -> bool:
        """Whether reads are currently served on their own, instead of as part of the next iteration of the
        Raft loop.
        """
        return self._has_no_turn or self._is_flushing

    def wake(self, group: GroupId = ALL_GROUPS) -> None:
        """Schedule an iteration of the Raft loop that processes ``group``, or by default all groups."""
        if group in self._groups:
            self._groups[group].has_work = True
        elif group == ALL_GROUPS:
            self._after_turn_due = -NEVER
            for hosted in self._groups.values():
                hosted.has_work = True
        self._schedule()

    def wake_reads(self, group: GroupId) -> None:
        """Schedule serving the pending reads of ``group``.

        If an iteration of the Raft loop is about to run anyway, it serves them. Otherwise they are served without one.
        """
        hosted = self._groups.get(group)
        if not self._has_no_turn:
            self.wake(group)
        if hosted is not None and self._serves_reads:
            if hosted not in self._reading:
                self._reading.append(hosted)
            if self._reads_handle is None:
                self._reads_handle = self._loop.call_soon(self._serve_reads)

    def _schedule(self) -> None:
        if self._phase is not Phase.IDLE:
            self._needs_next_turn = True
        elif self._turn_handle is None:
            self._turn_handle = self._loop.call_soon(self._turn_or_linger, 0)

    def linger(self) -> None:
        """Delay the scheduled Raft iteration by a few event loop iterations, so that it can batch more requests."""
        self._lingers = LINGER_PASSES

    def _turn_or_linger(self, passes: int) -> None:
        if self._lingers and self._may_linger(passes):
            self._lingers -= 1
            self._turn_handle = self._loop.call_soon(self._turn_or_linger, passes + 1)
        else:
            self._lingers = 0
            self._turn()

    def _may_linger(self, passes: int) -> bool:
        now = self._clock.now()
        if not passes:
            self._lingers_until = now + LINGER_S_MAX
        return passes < LINGER_PASSES_MAX and now < self._lingers_until

    def wake_by(self, due: float, group: GroupId) -> None:
        """Make sure that the Raft loop processes ``group`` no later than the clock time ``due``."""
        hosted = self._groups.get(group)
        if hosted is not None and due < hosted.due:
            hosted.due = due
        if self._has_no_turn and due < self._timer.due:
            self._timer.set(due)

    @property
    def _has_no_turn(self) -> bool:
        return self._phase is Phase.IDLE and self._turn_handle is None

    def _turn(self) -> None:
        self._turn_handle = None
        if self._phase is not Phase.IDLE:
            return
        try:
            self._gather()
            self._send_all(self._active, early=True)
            self._commit()
        except Exception as error:
            self._end_fatally(error)

    def _gather(self) -> None:
        inbox = self._inbox
        self._inbox = []
        self._inbox_bytes = 0
        for each in inbox:
            if isinstance(each, _Inbound):
                self._receive(each.replica, each.sender, each.message)
            else:
                each.call()
        now = self._clock.now()
        self._active = [hosted for hosted in self._groups.values() if hosted.has_work or hosted.due <= now]
        for hosted in self._active:
            hosted.has_work = False
            hosted.source.hand_over(hosted.replica)
            hosted.replica.tick()

    def _commit(self) -> None:
        # A very quick commit runs on the loop's thread, because handing it over costs 6 to 10 % of the sets per second.
        started = self._clock.now()
        # This measures the free disk space when that is due. Followers do so too, so that their replicas learn early
        # that the disk is nearly full.
        self.space.room()
        if (
            self.flush_times.is_slow(started)
            and not self.flush_times.is_check_due(started)
            and self._storage.has_work()
        ):
            self._phase = Phase.WRITING
            self._threads.commit(self._storage.commit, partial(self._written, started, thread_ran_s()))
            if self._is_flushing:
                self.hit("answer.before")
                for hosted in self._active:
                    hosted.replica.deliver_outcomes()
                self._after_turn(self._active)
        else:
            self._end_commit(started, self._storage.commit)

    def _serve_reads(self) -> None:
        asking = self._reading
        self._reading = []
        self._reads_handle = None
        reading: list[_HostedGroup] = []
        for hosted in asking:
            if self._serves_reads and hosted.replica.is_term_durable:
                reading.append(hosted)
            else:
                self.wake(hosted.replica.group)
        is_flushing = self._is_flushing
        try:
            for hosted in reading:
                if is_flushing:
                    hosted.replica.advance()
                hosted.source.hand_over_reads(hosted.replica)
                hosted.replica.serve_reads()
            self._send_all(reading, early=True)
            for hosted in reading:
                hosted.replica.deliver_outcomes()
                self.wake_by(hosted.replica.reads_timer(), hosted.replica.group)
            if is_flushing and any(hosted.applied_index != hosted.replica.applied_index for hosted in reading):
                self._after_turn(reading)
        except Exception as error:
            self._end_fatally(error)

    def _written(self, started: float, ran_before_s: float, future: Future[object]) -> None:
        if self._phase is Phase.WRITING:
            try:
                self._end_commit(started, future.result, thread_ran_s() - ran_before_s)
            except Exception as error:
                self._end_fatally(error)

    def _end_commit(self, started: float, commit: Callable[[], object], loop_ran_s: float = 0.0) -> None:
        try:
            wrote = commit() is not None
        except DiskFull as error:
            self._stall(error)
        else:
            self._finish(self._clock.now() - started if wrote else None, loop_ran_s)

    def _finish(self, commit_s: float | None, loop_ran_s: float) -> None:
        # The commit has returned. Only from here on may peers and clients learn of what it recorded.
        if self.space.full:
            log.warning("there is room on the disk again: resuming")
        self._phase = Phase.IDLE
        self.space.full = False
        self.turns += 1
        while self._awaiting_end:  # Resolved first, so that the awaiters run before any turn scheduled below.
            ended = self._awaiting_end.pop()
            if not ended.cancelled():
                ended.set_result(None)
        if commit_s is not None:
            self.metrics.fsync_duration.observe(commit_s)
            self.flush_times.record(commit_s, self._clock.now(), loop_ran_s)
        self._send_all(self._active, early=False)
        self.hit("answer.before")
        short_of_room = self.space.room() is not Room.ALL
        for hosted in self._active:
            replica = hosted.replica
            replica.after_commit(short_of_room=short_of_room)
            hosted.lacking_bytes = replica.state.lacking_bytes
        self.space.checkpoint_bytes = sum([hosted.lacking_bytes for hosted in self._groups.values()])
        self._after_turn(self._active)
        for hosted in self._active:
            if hosted.has_work or hosted.replica.has_more_work():
                hosted.has_work = self._needs_next_turn = True
            else:
                hosted.due = min(hosted.replica.next_timer(), hosted.source.next_timer(hosted.replica))
        if self._needs_next_turn:
            self._needs_next_turn = False
            self._schedule()
        elif self._turn_handle is None:
            self._timer.set(self._next_timer())

    def _after_turn(self, groups: list[_HostedGroup]) -> None:
        has_applied = False
        for hosted in groups:
            replica = hosted.replica
            if hosted.applied_index != replica.applied_index:
                hosted.applied_index = replica.applied_index
                has_applied = True
            if hosted.leads != replica.is_leader:
                hosted.leads = replica.is_leader
                self._after_turn_due = -NEVER
        now = self._clock.now()
        if is_due := now >= self._after_turn_due:
            self._after_turn_due = now + AFTER_TURN_INTERVAL_S
        if is_due or has_applied:
            for follow in self.after_turn:
                follow()
        if is_due or self._has_news:
            self._has_news = False
            for follow in self.now_and_then:
                follow()

    def run_all_observers(self) -> None:
        """Have the callbacks ``now_and_then`` run at the end of this turn. Call it from one of ``after_turn``."""
        self._has_news = True

    def _send_all(self, groups: list[_HostedGroup], *, early: bool) -> None:
        # One write per peer: a system call costs more than all the rest of a small message.
        frames: dict[NodeId, list[tuple[GroupId, bytes]]] = {}
        for hosted in groups:
            replica = hosted.replica
            previous: Message | None = None
            body = b""
            for node, message in replica.take_early_messages() if early else replica.take_messages():
                if message != previous:  # The followers mostly get the same append, which may have megabytes.
                    previous = message
                    body = encode(message)
                frames.setdefault(node, []).append((replica.group, body))
        for node, batch in frames.items():
            self.hit("send.before")
            self._send(node, batch)
        if frames:
            self.hit("send.after")

    # ---- a full disk, and fatal errors

    def _stall(self, error: DiskFull) -> None:
        if not self.space.full:
            log.error("the disk is full: this node stops taking part in Raft until space is freed (%s)", error)
        self._phase = Phase.STALLED
        self.space.full = True
        for hosted in self._groups.values():
            hosted.replica.state.make_room()
            hosted.source.refuse(no_space(Room.NONE))
        self._loop.call_later(STALL_RETRY_S, self._retry)

    def _retry(self) -> None:
        if self._phase is not Phase.STALLED:
            return
        try:
            self._commit()
        except Exception as error:
            self._end_fatally(error)

    def _end_fatally(self, error: BaseException) -> None:
        self._phase = Phase.ENDED
        self._die(error)

    # ---- timers

    def _next_timer(self) -> float:
        due = NEVER
        for hosted in self._groups.values():
            due = min(due, hosted.due)
        return due

    def clock_changed(self) -> None:
        """React to a jump or a speed change of the clock: cancel the Raft timer, and run the Raft loop once to reset
        it.
        """
        self._timer.cancel()
        self.waiters.clock_changed()
        self.wake()

    def _on_timer(self, set_for: float) -> None:
        now = self._clock.now()
        self.metrics.eventloop_lag.observe(max(0.0, now - set_for))
        due = self._next_timer()
        if due > now:
            self._timer.set(due)
            return
        for hosted in self._groups.values():
            hosted.has_work = hosted.has_work or hosted.due <= now + TIMER_COALESCE_S
        self._schedule()

    # ---- shutdown

    def halt(self) -> None:
        """Stop all turns, so that nothing more is sent, and fail the waiting operations with ``ShuttingDown``."""
        self._phase = Phase.ENDED
        self._timer.cancel()
        if self._turn_handle is not None:
            self._turn_handle.cancel()
        stopping = ShuttingDown("This node is stopping; try another node.")
        for hosted in self._groups.values():
            hosted.source.refuse(stopping)
        self.waiters.fail_all(stopping)

    async def stop(self) -> None:
        """Call ``halt``, and wait for the background work that is running."""
        self.halt()
        await self._threads.stop()
