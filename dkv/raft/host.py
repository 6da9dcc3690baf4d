"""The turn: everything that Raft does on this node, for those of its groups that have work, in one order.

deliver what came in → take what the sources hold → tick → send what promises nothing → *one* commit → send the rest →
settle → again if need be. Invariant: no promise leaves before the commit returned; a leader's appends promise nothing,
so all disks write at once. Turns are driven by events (``wake``) and by the replicas' own timers; at most one is
scheduled, so frames and proposals that arrive before it share it, and its fsync. A full disk *stalls* the node: nothing
is sent or answered until the very same commit succeeds. A broken invariant ends it.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from enum import StrEnum
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Protocol, TypeVar

from dkv.errors import DkvError, ShuttingDown
from dkv.faults.points import Hit, pass_by
from dkv.raft.contracts import DiskFull, GroupId, NodeId, Ticket
from dkv.raft.messages import BadMessage, Message, ReadProbe, ReadProbeReply, decode, encode
from dkv.raft.pacing import Pacing
from dkv.raft.space import Disk, Room, Space, no_space
from dkv.raft.waiters import Waiter, Waiters
from dkv.runtime.clock import NEVER, Clock

if TYPE_CHECKING:
    from dkv.faults.state import Faults
    from dkv.raft.replica import Replica
    from dkv.runtime.metrics import Metrics

log = logging.getLogger(__name__)

T = TypeVar("T")

INBOX_BYTES_MAX = 64 * 1024 * 1024
"""What may wait for a turn. A turn takes it all, so only a stalled or slow commit fills it: room for the
largest frames of several peers; beyond that the node is seconds behind, and Raft sends again what was dropped."""

STALL_RETRY_S = 0.1
"""How often a commit that found the disk full is tried again."""

COMMIT_S_MAX, SLOW_FOR_S = 0.1, 5.0
"""A disk whose commit took longer counts as slow for a while."""

BACKGROUND_THREADS: Final = 2
"""One checkpoint being written and one snapshot being verified; more would only fight for the disk."""

ALL_GROUPS: GroupId = -1
COMPANY_S: Final = 0.03
"""When a timer rings, the groups that would be due within this time take part too, and so stay in step: an idle node
then makes one turn, and one write to each peer, for all of them."""
TIMER_STEP_S: Final = 0.001
"""uvloop's timers count in milliseconds. A shorter one would ring at once, again and again until its time has come."""
LINGER_PASSES, LINGER_PASSES_MAX = 2, 8
"""A turn waits only while passes of the loop bring more writes, so the node never sleeps for it. It allows them two,
because what comes by TLS is served a pass after it was read. A commit costs as much as twenty sets; eight passes bring
back nearly all clients that the last one has answered."""
FOLLOW_S: Final = 0.08
"""Turns that only pass messages on call ``after_turn`` no more often. It would be a third of their cost."""


class Durable(Disk, Protocol):
    """What the turn needs of the node's storage."""

    def commit(self) -> object:
        """Make durable what the groups recorded. Raises ``DiskFull`` (try again) or ``FatalError``."""
        ...


class Source(Protocol):
    """Who brings a group's proposals and reads (the store)."""

    def hand_over(self, replica: Replica[Any]) -> None:
        """Propose and read what was collected since the last turn."""
        ...

    def refuse(self, error: DkvError) -> None:
        """Fail what was collected and not handed over yet."""
        ...

    def next_timer(self, replica: Replica[Any]) -> float:
        """When it wants a turn though nothing arrived: clock seconds, ``inf`` for never."""
        ...


class Channel(Protocol):
    """Who gets the frames of a number that is no Raft group's."""

    def deliver(self, sender: NodeId, body: bytes) -> None: ...

    def lost(self, node: NodeId) -> None: ...


class _Seat:
    """A group in the turn. It takes part in the next one if it ``has_work``, or its timer is ``due``."""

    __slots__ = ("applied_index", "due", "has_work", "lacking_bytes", "leads", "replica", "source")

    def __init__(self, replica: Replica[Any], source: Source) -> None:
        self.replica, self.source = replica, source
        self.due, self.has_work, self.lacking_bytes = float("-inf"), True, 0
        self.applied_index, self.leads = -1, False


class _Letter:
    """A message that waits for the turn."""

    __slots__ = ("message", "replica", "sender")

    def __init__(self, replica: Replica[Any], sender: NodeId, message: Message) -> None:
        self.replica, self.sender, self.message = replica, sender, message

    @property
    def group(self) -> GroupId:
        return self.replica.group


class _Call:
    """Anything else that waits for the turn. It goes with its ``group``, and then its ``waiter`` is told."""

    __slots__ = ("call", "group", "waiter")

    def __init__(self, group: GroupId, call: Callable[[], None], waiter: Waiter | None = None) -> None:
        self.group, self.call, self.waiter = group, call, waiter


class Phase(StrEnum):
    """Where the turn stands."""

    IDLE = "idle"
    WRITING = "writing"
    """A slow disk: its commit runs beside the loop."""
    STALLED = "stalled"
    ENDED = "ended"


class Host:
    """The groups of this node and their turn. Every method is called on the loop's thread."""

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
        """``die`` gets the diagnosis after which no turn follows, and ends the node."""
        self._loop = asyncio.get_running_loop()
        self._storage = storage
        self._send = send
        self._clock = clock
        self._metrics = metrics
        self._die = die
        self._hit: Hit = pass_by if faults is None else faults.points.hit
        self._seats: dict[GroupId, _Seat] = {}
        self._active: list[_Seat] = []
        """Those that take part in the present turn."""
        self._up: dict[NodeId, None] = {}
        self._working: dict[GroupId, int] = {}
        self.channels: dict[GroupId, Channel] = {}
        self._inbox: list[_Letter | _Call] = []
        self._inbox_bytes = 0
        self._awaiting_end: list[asyncio.Future[None]] = []
        """Those who wait for the end of a turn."""
        self._again = False
        self._lingers = 0
        """For how many more passes of the loop."""
        self._phase = Phase.IDLE
        self._turn_handle: asyncio.Handle | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._timer_due = float("inf")
        self._threads = ThreadPoolExecutor(BACKGROUND_THREADS, thread_name_prefix="dkv-background")
        self._writer = ThreadPoolExecutor(1, thread_name_prefix="dkv-writer")
        self.space = Space(storage, clock)
        self.pacing = Pacing()
        self.turns = 0
        self._slow_commit_s, self._slow_until = 0.0, float("-inf")
        self.waiters = Waiters(clock, self._loop)
        self.refused_frames: dict[str, int] = {}
        """Reason → how many."""
        self.after_turn: list[Callable[[], None]] = []
        """Called at the end of a turn that applied entries, changed who leads, or was asked for by ``wake()``, and
        else every ``FOLLOW_S`` that has turns. They must be cheap."""
        self.now_and_then: list[Callable[[], None]] = []
        """The same for those that need not hear of each entry: applying alone does not call them."""
        self._follow_due = -NEVER

    # ---- what comes in, at any time

    def add(self, replica: Replica[Any], source: Source) -> None:
        """Take a group into the turn."""
        assert replica.group not in self._seats, f"group {replica.group} is already on this node"
        self._seats[replica.group] = _Seat(replica, source)
        self._inbox += [_Call(replica.group, partial(replica.peer_up, node)) for node in self._up]
        self.wake(replica.group)

    async def between_turns(self) -> None:
        """Until the caller awaits anything else, all that the groups have recorded is on disk."""
        while self._phase is not Phase.IDLE:
            await self._end_of_turn()

    def _end_of_turn(self) -> asyncio.Future[None]:
        """Whoever awaits it goes on before the next turn. Polling would not do: on a slow disk a busy node is between
        two turns for a single pass of the loop."""
        ended = self._loop.create_future()
        self._awaiting_end.append(ended)
        return ended

    async def remove(self, group: GroupId, error: DkvError) -> None:
        """Take a group out, and give ``error`` to all who wait for it. On return nothing touches its files any more."""
        while self._phase is not Phase.IDLE or self._working.get(group):
            await self._end_of_turn()
        seat = self._seats.pop(group)
        ours = [each for each in self._inbox if each.group == group]
        self._inbox = [each for each in self._inbox if each.group != group]
        for each in ours:  # To Raft, the letters among them are lost messages.
            if isinstance(each, _Call) and each.waiter is not None:
                each.waiter.fail(error)
        seat.source.refuse(error)
        for _ in seat.replica.close(error):
            await asyncio.sleep(0)

    def deliver(self, sender: NodeId, group: GroupId, body: bytes) -> None:
        """A frame from a peer. What cannot be taken is dropped and counted: to Raft it is a lost message."""
        if group in self.channels:
            self.channels[group].deliver(sender, body)
            return
        try:
            message = decode(body)
        except BadMessage as error:
            self._refuse_frame("bad_message", f"from {sender}: {error}")
            return
        seat = self._seats.get(group)
        if seat is None:  # That is usual for a moment, while a replica moves.
            self.refused_frames["unknown_group"] = self.refused_frames.get("unknown_group", 0) + 1
        elif isinstance(message, ReadProbe) and self._is_resting and seat.replica.confirms(message):
            self._hit("send.before")
            self._send(sender, [(group, encode(ReadProbeReply(message.term, message.round)))])
            self._hit("send.after")
        elif self._inbox_bytes + len(body) > INBOX_BYTES_MAX:
            self._refuse_frame("inbox_full", f"from {sender}: {self._inbox_bytes} bytes wait for a turn")
        else:
            self._inbox_bytes += len(body)
            replica, seat.has_work = seat.replica, True
            self._inbox.append(_Letter(replica, sender, message))
            if not replica.can_wait(sender, message):
                self._schedule()

    def _receive(self, replica: Replica[Any], sender: NodeId, message: Message) -> None:
        try:
            replica.receive(sender, message)
        except BadMessage as error:
            self._refuse_frame("bad_message", f"from {sender}: {error}")

    def _refuse_frame(self, reason: str, what: str) -> None:
        if reason not in self.refused_frames:
            log.warning("frame refused (%s) %s; further ones are only counted", reason, what)
        self.refused_frames[reason] = self.refused_frames.get(reason, 0) + 1

    def peer_up(self, node: NodeId) -> None:
        """Our sending link to ``node`` is established."""
        self._up[node] = None
        for group, seat in self._seats.items():
            self._call(group, partial(seat.replica.peer_up, node))

    def peer_down(self, node: NodeId, *, reset: bool) -> None:
        """Our sending link to ``node`` ended; ``reset``: its process closed it."""
        self._up.pop(node, None)
        for group, seat in self._seats.items():
            self._call(group, partial(seat.replica.peer_down, node, reset=reset))
        for channel in self.channels.values():
            channel.lost(node)

    def peer_lost(self, node: NodeId) -> None:
        """The process of ``node`` closed the link by which it sent to us."""
        for group, seat in self._seats.items():
            self._call(group, partial(seat.replica.peer_lost, node))
        for channel in self.channels.values():
            channel.lost(node)

    def background(
        self, work: Callable[[], T], done: Callable[[T | Exception], None], group: GroupId = ALL_GROUPS
    ) -> None:
        """Run ``work`` in a thread, then ``done`` with its result, or its exception, between two turns. The ``group``
        whose work it is stays until then."""
        self._working[group] = self._working.get(group, 0) + 1
        future = self._threads.submit(work)
        future.add_done_callback(partial(self._worked, partial(self._done, group, done)))

    def _done(self, group: GroupId, done: Callable[[Any], None], outcome: Any) -> None:
        self._working[group] -= 1
        done(outcome)

    def _worked(self, done: Callable[[Any], None], future: Future[Any]) -> None:
        # Runs in the worker's thread.
        if future.cancelled():
            return  # the node stops
        error = future.exception()
        if isinstance(error, Exception) or error is None:
            outcome = error if error is not None else future.result()
            self._threadsafe(self._call, ALL_GROUPS, partial(done, outcome))
        else:
            self._threadsafe(self._broken, error)

    def _threadsafe(self, function: Callable[..., None], *arguments: Any) -> None:
        if not self._loop.is_closed():
            self._loop.call_soon_threadsafe(function, *arguments)

    def _call(self, group: GroupId, call: Callable[[], None], waiter: Waiter | None = None) -> None:
        self._inbox.append(_Call(group, call, waiter))
        self.wake()

    # ---- what callers ask for

    def begin_wait_applied(self, group: GroupId, index: int, deadline: float, ticket: Ticket) -> Waiter:
        """Read your writes: the ticket completes once ``index`` is applied here."""
        call = partial(self._seats[group].replica.wait_applied, index)
        return self._begin(group, f"wait for index {index}", deadline, call, ticket, appends=False)

    async def add_voter(self, group: GroupId, node: NodeId, deadline: float) -> None:
        await self._ask(group, "addition of a voter", deadline, partial(self._seats[group].replica.add_voter, node))

    async def remove_voter(self, group: GroupId, node: NodeId, deadline: float) -> None:
        await self._ask(group, "removal of a voter", deadline, partial(self._seats[group].replica.remove_voter, node))

    async def transfer(self, group: GroupId, target: NodeId | None, deadline: float) -> None:
        """Completes when another leader is known."""
        call = partial(self._seats[group].replica.transfer, target)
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
    def slow_commit_s(self) -> float:
        """How long the last slow commit took, if that was lately; else 0."""
        return self._slow_commit_s if self._clock.now() < self._slow_until else 0.0

    def wake(self, group: GroupId = ALL_GROUPS) -> None:
        """Let a turn follow soon, in which ``group`` takes part."""
        if group in self._seats:
            self._seats[group].has_work = True
        elif group == ALL_GROUPS:
            self._follow_due = -NEVER
            for seat in self._seats.values():
                seat.has_work = True
        self._schedule()

    def _schedule(self) -> None:
        if self._phase is not Phase.IDLE:
            self._again = True
        elif self._turn_handle is None:
            self._turn_handle = self._loop.call_soon(self._turn_or_linger, 0)

    def linger(self) -> None:
        """More requests are likely with the next passes of the loop, and the turn that is due should take them too."""
        self._lingers = LINGER_PASSES

    def _turn_or_linger(self, passes: int) -> None:
        if self._lingers and passes < LINGER_PASSES_MAX:
            self._lingers -= 1
            self._turn_handle = self._loop.call_soon(self._turn_or_linger, passes + 1)
        else:
            self._lingers = 0
            self._turn()

    def wake_by(self, due: float, group: GroupId) -> None:
        """Let a turn follow at ``due`` (clock seconds), unless one comes earlier."""
        seat = self._seats.get(group)
        if seat is not None and due < seat.due:
            seat.due = due
        if self._is_resting:
            self._arm(due)

    @property
    def _is_resting(self) -> bool:
        return self._phase is Phase.IDLE and self._turn_handle is None

    def _turn(self) -> None:
        self._turn_handle = None
        if self._phase is not Phase.IDLE:
            return
        try:
            self._gather()
            self._send_all(early=True)
            self._commit()
        except Exception as error:
            self._broken(error)

    def _gather(self) -> None:
        inbox, self._inbox, self._inbox_bytes = self._inbox, [], 0
        for each in inbox:
            if isinstance(each, _Letter):
                self._receive(each.replica, each.sender, each.message)
            else:
                each.call()
        now = self._clock.now()
        self._active = [seat for seat in self._seats.values() if seat.has_work or seat.due <= now]
        for seat in self._active:
            seat.has_work = False
            seat.source.hand_over(seat.replica)
            seat.replica.tick()

    def _commit(self) -> None:
        # On the loop's thread: handing it to another one and waking up again costs 6 to 10 % of the sets a second. Not
        # so while the disk is slow: whoever asks how this node is must not wait for it.
        started = self._clock.now()
        self.space.room()  # looks now and then, on followers too: their logs have to become sparing in time
        if started < self._slow_until:
            self._phase = Phase.WRITING
            future = self._writer.submit(self._storage.commit)
            future.add_done_callback(partial(self._threadsafe, self._written, started))
        else:
            self._end_commit(started, self._storage.commit)

    def _written(self, started: float, future: Future[object]) -> None:
        if self._phase is Phase.WRITING:
            try:
                self._end_commit(started, future.result)
            except Exception as error:
                self._broken(error)

    def _end_commit(self, started: float, commit: Callable[[], object]) -> None:
        try:
            wrote = commit() is not None
        except DiskFull as error:
            self._stall(error)
        else:
            self._finish(self._clock.now() - started if wrote else None)

    def _finish(self, commit_s: float | None) -> None:
        # The commit has returned: from here on, and only from here on, others may learn of it.
        if self.space.full:
            log.warning("there is room on the disk again: this node goes on")
        self._phase, self.space.full = Phase.IDLE, False
        self.turns += 1
        while self._awaiting_end:  # They come first in the loop's queue, before anything here schedules a turn.
            ended = self._awaiting_end.pop()
            if not ended.cancelled():
                ended.set_result(None)
        if commit_s is not None:
            self._metrics.fsync_duration.observe(commit_s)
            if commit_s > COMMIT_S_MAX:
                self._slow_commit_s, self._slow_until = commit_s, self._clock.now() + SLOW_FOR_S
        self._send_all(early=False)
        self._hit("answer.before")
        short_of_room, has_applied = self.space.room() is not Room.ALL, False
        for seat in self._active:
            replica = seat.replica
            replica.settle(short_of_room=short_of_room)
            seat.lacking_bytes = replica.lacking_bytes
            if seat.applied_index != replica.applied_index:
                seat.applied_index, has_applied = replica.applied_index, True
            if seat.leads != replica.is_leader:
                seat.leads, self._follow_due = replica.is_leader, -NEVER
        self.space.checkpoint_bytes = sum([seat.lacking_bytes for seat in self._seats.values()])
        now = self._clock.now()
        if is_due := now >= self._follow_due:
            self._follow_due = now + FOLLOW_S
        if is_due or has_applied:
            for follow in self.after_turn:
                follow()
        if is_due:
            for follow in self.now_and_then:
                follow()
        for seat in self._active:
            if seat.has_work or seat.replica.more_to_do():
                seat.has_work = self._again = True
            else:
                seat.due = min(seat.replica.next_timer(), seat.source.next_timer(seat.replica))
        if self._again:
            self._again = False
            self._schedule()
        elif self._turn_handle is None:
            self._arm(self._next_timer())

    def _send_all(self, *, early: bool) -> None:
        # One write per peer: a system call costs more than all the rest of a small message.
        frames: dict[NodeId, list[tuple[GroupId, bytes]]] = {}
        for seat in self._active:
            replica = seat.replica
            for node, message in replica.take_early_messages() if early else replica.take_messages():
                frames.setdefault(node, []).append((replica.group, encode(message)))
        for node, batch in frames.items():
            self._hit("send.before")
            self._send(node, batch)
        if frames:
            self._hit("send.after")

    # ---- a full disk, a broken node

    def _stall(self, error: DiskFull) -> None:
        if not self.space.full:
            log.error("the disk is full: this node neither sends nor answers until there is room (%s)", error)
        self._phase, self.space.full = Phase.STALLED, True
        for seat in self._seats.values():
            seat.replica.make_room()
            seat.source.refuse(no_space(Room.NONE))
        self._loop.call_later(STALL_RETRY_S, self._retry)

    def _retry(self) -> None:
        if self._phase is not Phase.STALLED:
            return
        try:
            self._commit()
        except Exception as error:
            self._broken(error)

    def _broken(self, error: BaseException) -> None:
        self._phase = Phase.ENDED
        self._die(error)

    # ---- timers

    def _next_timer(self) -> float:
        due = NEVER
        for seat in self._seats.values():
            due = min(due, seat.due)
        return due

    def _arm(self, due: float) -> None:
        # A timer that rings too early costs less than one that is set anew after every turn.
        if due >= self._timer_due:
            return
        if self._timer is not None:
            self._timer.cancel()
        self._timer_due = due
        self._timer = self._loop.call_later(max(self._clock.until(due), TIMER_STEP_S), self._ring)

    def clock_changed(self) -> None:
        """The clock jumped or runs at another rate: what the timer was set for may be due already, or later."""
        if self._timer is not None:
            self._timer.cancel()
        self._timer, self._timer_due = None, float("inf")
        self.wake()

    def _ring(self) -> None:
        now = self._clock.now()
        self._metrics.eventloop_lag.observe(max(0.0, now - self._timer_due))
        self._timer, self._timer_due = None, float("inf")
        due = self._next_timer()
        if due > now:
            self._arm(due)
            return
        for seat in self._seats.values():
            seat.has_work = seat.has_work or seat.due <= now + COMPANY_S
        self._schedule()

    # ---- the end

    def halt(self) -> None:
        """No turn follows, so nothing more is sent. Whoever still waits is told."""
        self._phase = Phase.ENDED
        for handle in (self._turn_handle, self._timer):
            if handle is not None:
                handle.cancel()
        stopping = ShuttingDown("This node is stopping; another one serves.")
        for seat in self._seats.values():
            seat.source.refuse(stopping)
        self.waiters.fail_all(stopping)

    async def stop(self) -> None:
        """``halt``, and wait for the work of the background that is under way."""
        self.halt()
        for threads in (self._threads, self._writer):
            await asyncio.to_thread(threads.shutdown, cancel_futures=True)
