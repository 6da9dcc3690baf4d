"""A simulated process: the production ``Replica`` with the production turn order, on a simulated disk."""

from __future__ import annotations

import random
import sys
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Any

from dkv.kv.commands import Batch, Command, encode_batch
from dkv.kv.log_clock import MarkClock
from dkv.kv.state_machine import KeyValue
from dkv.raft.contracts import NodeId, Ticket
from dkv.raft.flush_times import FlushTimes
from dkv.raft.messages import Message, decode
from dkv.raft.options import LOG_SHARE, Options
from dkv.raft.replica import Replica
from dkv.store.scans import HeldStates
from dkv.store.timekeeper import Timekeeper
from tests.sim.disk import Disk

if TYPE_CHECKING:
    from tests.sim.world import World

CLUSTER = "sim"
GROUP = 1


class WatchedMachine(KeyValue):
    """The production state machine; ``watch(index, payload, results)`` sees everything that it applies."""

    __slots__ = ("watch",)
    watch: Callable[[int, bytes, list[Any]], None]
    cleared_rows_max = 2

    def apply(self, index: int, payload: bytes) -> list[Any]:
        results = super().apply(index, payload)
        self.watch(index, payload, results)
        return results


class Node:
    """One life of a process, from its start to its crash."""

    def __init__(self, world: World, me: NodeId, disk: Disk) -> None:
        self.world, self.me, self.disk = world, me, disk
        self.alive = True
        self._busy = False
        self._scheduled = self._needs_turn = False
        self._inbox: list[tuple[NodeId, bytes]] = []
        self._arriving: list[NodeId] = []
        self._proposals: list[tuple[Sequence[Command], Ticket]] = []
        self._timekeeper, self._mark_clock = Timekeeper(world.clock, self.wall_ms), MarkClock()
        self.flush_times = FlushTimes()
        self.slow_disk = False
        self._last_index = 0
        self.held = HeldStates(1)
        self.replica = Replica[WatchedMachine](
            cluster=CLUSTER,
            group=GROUP,
            me=me,
            log=disk,
            checkpoints=disk.start(),
            new_machine=self._new_machine,
            load_machine=self._load_machine,
            clock=world.clock,
            rng=random.Random(world.rng.random()),
            options=world.options,
            background=self._background,
        )
        self.replica.state.limit_log(LOG_SHARE, sys.maxsize, is_short=world.seed % 4 == 3)

    # ---- what a host does

    def wake(self) -> None:
        """Have a turn soon."""
        if not self._scheduled and not self._busy and self.alive:
            self._scheduled = True
            self.world.clock.after(self.world.rng.random() * 0.001, self._turn)
        elif self._serves_reads:
            self._needs_turn = True
            self.world.clock.after(0.0, self._serve_reads)

    def deliver(self, sender: NodeId, data: bytes) -> None:
        if not self.alive:
            return
        message = decode(data)
        if self._has_no_turn and self.replica.may_receive_between_turns(sender, message):
            self.replica.receive(sender, message)
            if self.replica.needs_turn():
                self.wake()
            elif not self.replica.awaits_probes():
                self.wake_reads()
            return
        if self._serves_reads and self.replica.may_receive_during_flush(sender, message):
            self.replica.receive(sender, message)
        else:
            self._inbox.append((sender, data))
        self.wake()

    def arriving(self, sender: NodeId) -> None:
        if self.alive and self.replica.awaits_contact(sender):
            self._arriving.append(sender)
            self._needs_turn = True
            self.wake()

    def wake_reads(self) -> None:
        """Go on with the reads: without a turn, unless one is coming anyway."""
        if self._has_no_turn and self.replica.is_term_durable:
            self.replica.serve_reads()
            self._leave_early()
            self.replica.deliver_outcomes()
        else:
            self.wake()

    @property
    def _has_no_turn(self) -> bool:
        return self.alive and not (self._busy or self._scheduled or self._inbox or self.me in self.world.paused)

    @property
    def _commits_in_thread(self) -> bool:
        """A slow disk's commits do, and in every other world all of them."""
        return self.slow_disk or self.world.seed % 2 == 1

    @property
    def _serves_reads(self) -> bool:
        """Whether a slow commit runs, beside which the host goes on with reads."""
        is_running = self.alive and self.me not in self.world.paused
        return self._busy and self._commits_in_thread and is_running and self.replica.is_term_durable

    def _serve_reads(self) -> None:
        if self._serves_reads:
            self.replica.advance()
            self.replica.serve_reads()
            self._leave_early()
            self.replica.deliver_outcomes()

    def propose(self, commands: Sequence[Command], ticket: Ticket) -> None:
        self._proposals.append((commands, ticket))
        self.wake()

    def wall_ms(self) -> int:
        """Of this machine, right or wrong."""
        return int((self.world.clock.time + self.world.walls.get(self.me, 0.0)) * 1000)

    def time_ms(self) -> int:
        """As the store tells it to an entry."""
        return self._timekeeper.time_ms(self.replica, self.world.clock.time)

    def mark(self) -> int:
        """As the store tells it to a client."""
        machine = self.replica.machine
        least = max(machine.clock_ms, machine.ids.newest_mark)
        return self._mark_clock.mark(least, machine.ids.floor, self.world.clock.time)

    def _turn(self) -> None:
        self._scheduled = self._needs_turn = False
        if not self.alive or self._busy or self.me in self.world.paused:
            return
        while self._arriving:
            self.replica.bytes_arrived(self._arriving.pop())
        inbox, self._inbox = self._inbox, []
        for sender, data in inbox:
            self.replica.receive(sender, decode(data))
        now = self.world.clock.time
        self._timekeeper.follow(self.replica)
        proposals, self._proposals = self._proposals, []
        for commands, ticket in proposals:
            payload = encode_batch(Batch(self.time_ms(), list(commands)))
            if self.replica.is_leader:
                self.world.truth.times.proposed(payload, now)
            self.replica.propose(payload, ticket)
        self.replica.tick()
        self._leave_early()
        self._busy = True
        flush_s = self.world.fsync_s(self.slow_disk)
        self.flush_times.record(flush_s, now)
        self.world.clock.after(flush_s, self._commit)
        if self._commits_in_thread:
            self.replica.deliver_outcomes()

    def _commit(self) -> None:
        if not self.alive:
            return
        if self.me in self.world.paused:
            self.world.clock.after(0.01, self._commit)
            return
        if not self.world.turn_order(self):
            return
        self.disk.commit()
        if self.world.crashes_now():
            self.world.crash(self.me)
            return
        self._leave()
        if not self.alive:
            return
        self._busy = False
        self.world.looked_at(self)
        if self._inbox or self._proposals or self._needs_turn or self.replica.has_more_work():
            self.wake()

    def _leave_early(self) -> None:
        """While the disk writes: what promises nothing."""
        self._send(self.replica.take_early_messages())

    def _leave(self) -> None:
        self._send(self.replica.take_messages())
        self.replica.after_commit()
        self.held.tidy(self.world.clock.time)

    def _send(self, messages: list[tuple[NodeId, Message]]) -> None:
        for receiver, message in messages:
            self.world.network.send(self.me, receiver, message)

    def log_shrank(self) -> bool:
        """Since this was asked last."""
        before, self._last_index = self._last_index, self.disk.durable.entries[-1].index
        return self._last_index < before

    def heartbeat(self) -> None:
        """The timer of this life."""
        if self.alive:
            self.wake()
            due = self.replica.next_timer() - self.world.clock.time
            self.world.clock.after(max(0.005, due), self.heartbeat)

    def _background(self, work: Callable[[], object], done: Callable[[object], None]) -> None:
        def run() -> None:
            if not self.alive:
                return
            try:
                outcome: object = work()
            except Exception as error:
                outcome = error
            self.world.clock.after(self.world.rng.random() * 0.02, lambda: finish(outcome))

        def finish(outcome: object) -> None:
            if self.alive and not self._busy:
                done(outcome)
                self.wake()
            elif self.alive:
                self.world.clock.after(0.0005, lambda: finish(outcome))

        self.world.clock.after(self.world.rng.random() * 0.05, run)

    # ---- the machine

    def _watched(self, machine: WatchedMachine) -> WatchedMachine:
        machine.watch = lambda index, payload, results: self.world.applied(self.me, index, payload, results)
        return machine

    def _new_machine(self) -> WatchedMachine:
        return self._watched(WatchedMachine())

    def _load_machine(self, blocks: Iterator[bytes]) -> WatchedMachine:
        return self._watched(WatchedMachine.load(blocks))


def fast_options(append_bytes: int) -> Options:
    """Production's times, shortened; small limits, so that every mechanism is at work all the time."""
    return Options(
        heartbeat_s=0.04,
        election_timeout_min_s=0.15,
        election_timeout_max_s=0.3,
        check_quorum_s=0.8,
        leader_lost_jitter_s=0.03,
        append_bytes=append_bytes,
        window_bytes=4 * append_bytes,
        busy_rounds=1,
        read_patience_s=0.3,
        checkpoint_bytes=1 << 30,
        checkpoint_entries=30,
        checkpoint_scaling=0,
        keep_entries=8,
        keep_bytes=1 << 20,
        snapshot_chunk_bytes=2000,
        snapshot_retry_s=0.2,
        snapshot_idle_s=1.0,
        learner_patience_s=3.0,
        farewell_s=1.0,
    )
