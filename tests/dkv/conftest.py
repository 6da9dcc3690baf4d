"""A node's inside with one group in memory: the real host, store and state machine over a replica that is none."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest
import pytest_asyncio

from dkv.cluster import autopilot_runner
from dkv.cluster import membership as membership_module
from dkv.directory import Directory
from dkv.errors import DkvError, MembershipRefused, NotLeader
from dkv.faults.clock import FaultyClock
from dkv.kv.state_machine import KeyValue
from dkv.leadership import low_disk
from dkv.raft.contracts import Entry, NodeId
from dkv.raft.host import Host
from dkv.raft.messages import Message
from dkv.raft.status import PeerProgress, ReplicaStatus, Role
from dkv.runtime.clock import MonotonicClock
from dkv.runtime.counters import Distribution
from dkv.runtime.metrics import Metrics
from dkv.store.group import GroupStore
from tests.dkv.membership_stage import N2, N3, Cluster, member


class MemoryReplica:
    """Commits and applies in ``after_commit`` whatever was proposed, unless it is told to hold or refuse it."""

    def __init__(self, me: NodeId) -> None:
        self.group = 1
        self.state = self.log = self.follower = self.freshness = self.voter_changes = self  # It is all its parts too.
        self.me = me
        self.machine = KeyValue()
        self.role = Role.LEADER
        self.leader: NodeId | None = me
        self.voters: list[NodeId] = [me]
        self.learners: list[NodeId] = []
        self.last_index = 1
        self.contact_s: dict[NodeId, float] = {}
        self.match_index: dict[NodeId, int] = {}
        self.leader_contact_s = self.state_age_s = 0.0
        self.current_at = self.heard_at = float("-inf")
        self.confirmation_s_max = 1.5
        self.hold = False
        self.refusal: DkvError | None = None
        self.entries: list[tuple[bytes, Any]] = []
        self.readers: list[Any] = []
        self.tickets: list[tuple[Any, Any]] = []
        self.changes: list[str] = []
        self.adding: list[tuple[NodeId, Any]] = []
        self.catching_up: set[NodeId] = set()
        self.waiting: list[tuple[int, Any]] = []
        self.rounds = 0
        self.payloads: list[bytes] = []
        self.unapplied: list[Entry] = []
        self.term = 3

    def follow(self, leader: NodeId | None) -> None:
        """Become a follower."""
        self.role, self.leader = Role.FOLLOWER, leader

    deferred_index = 0
    is_pending = False

    def note_local_reader(self) -> None:
        pass

    def propose(self, payload: bytes, ticket: Any) -> None:
        self.entries.append((payload, ticket))

    def read(self, ticket: Any) -> None:
        self.rounds += 1
        self.readers.append(ticket)

    def wait_applied(self, index: int, ticket: Any) -> None:
        self.waiting.append((index, ticket))

    def add_voter(self, node: NodeId, ticket: Any) -> None:
        self.changes.append(f"add {node}")
        self.adding.append((node, ticket))

    def remove_voter(self, node: NodeId, ticket: Any) -> None:
        for joiner, joining in self.adding:
            if joiner == node:
                joining.fail(MembershipRefused("It was still catching up."))
        self.adding = [each for each in self.adding if each[0] != node]
        if node in self.voters:
            self.changes.append(f"remove {node}")
            self.voters.remove(node)
        self.tickets.append((ticket, None))

    def transfer(self, target: NodeId | None, ticket: Any, drain_until: float) -> None:
        self.changes.append(f"transfer {target}")
        self.follow(target or self.voters[-1])
        self.tickets.append((ticket, None))

    @property
    def is_leader(self) -> bool:
        return self.role is Role.LEADER

    @property
    def applied_index(self) -> int:
        return self.last_index

    def peer_up(self, node: NodeId) -> None: ...
    def peer_lost(self, node: NodeId) -> None: ...
    def peer_down(self, node: NodeId, *, reset: bool) -> None: ...
    def receive(self, sender: NodeId, message: Message) -> None: ...
    def tick(self) -> None: ...

    is_term_durable = True

    def serve_reads(self) -> None: ...

    def reads_timer(self) -> float:
        return float("inf")

    def deliver_outcomes(self) -> None:
        if not self.hold:
            readers, self.readers = self.readers, []
            for reader in readers:
                reader.complete(self.last_index)

    def has_large_base(self, applied_index: int) -> bool:
        return False

    def between(self, after_index: int, last_index: int) -> list[Entry]:
        return self.unapplied

    def last_payload_after(self, index: int) -> bytes | None:
        return None

    def led_until(self, now: float) -> float:
        return now if self.leader is None else float("inf")

    def take_early_messages(self) -> list[tuple[NodeId, Message]]:
        return []

    def take_messages(self) -> list[tuple[NodeId, Message]]:
        return []

    lacking_bytes = 0

    def make_room(self) -> None: ...
    def after_commit(self, *, short_of_room: bool = False) -> None:
        if self.hold:
            return
        entries, self.entries = self.entries, []
        for payload, ticket in entries:
            if self.refusal is not None or self.role is not Role.LEADER:
                ticket.fail(self.refusal or NotLeader("not the leader"))
                continue
            self.last_index += 1
            self.payloads.append(payload)
            ticket.complete(self.machine.apply(self.last_index, payload))
        for node, ticket in [(node, ticket) for node, ticket in self.adding if node not in self.catching_up]:
            self.adding.remove((node, ticket))
            self.voters.append(node)
            self.tickets.append((ticket, None))
        self.tickets += [(ticket, None) for index, ticket in self.waiting if index <= self.last_index]
        self.waiting = [(index, ticket) for index, ticket in self.waiting if index > self.last_index]
        readers, self.readers = self.readers, []
        tickets, self.tickets = self.tickets, []
        for ticket, value in [*tickets, *((reader, self.last_index) for reader in readers)]:
            ticket.complete(value)

    def has_more_work(self) -> bool:
        return False

    def next_timer(self) -> float:
        return float("inf")

    def status(self) -> ReplicaStatus:
        index = self.last_index
        return ReplicaStatus(
            group=self.group,
            me=self.me,
            role=self.role,
            term=3,
            leader=self.leader,
            vote=None,
            first_index=0,
            last_index=index,
            commit_index=index,
            applied_index=index,
            log_bytes=0,
            checkpoint_index=0,
            voters=tuple(self.voters),
            learners=tuple(self.learners),
            peers={
                node: PeerProgress(self.match_index.get(node, index), contact)
                for node, contact in self.contact_s.items()
            },
            can_serve_reads=self.role is Role.LEADER,
            leader_contact_s=self.leader_contact_s,
        )


class MemoryStorage:
    reserve_bytes = 1000

    def __init__(self) -> None:
        self.free = 1 << 30

    def commit(self) -> None: ...
    def free_bytes(self) -> int:
        return self.free

    def be_sparing(self, sparing: bool) -> None: ...


class Inside:
    """Host, store and directory of ``n1``; the wall clock is a number, and the monotonic one can be set forward."""

    def __init__(self) -> None:
        self.deaths: list[BaseException] = []
        self.storage = MemoryStorage()
        self.clock = FaultyClock(MonotonicClock())
        self.wall_ms = 1_000_000
        self.host = Host(
            storage=self.storage,
            send=lambda node, frames: None,
            clock=self.clock,
            metrics=Metrics("0"),
            die=self.deaths.append,  # type: ignore[arg-type]
        )
        self.directory = Directory(member(1))
        self.directory.follow([member(1), member(2), member(3)], complete=True)
        self.replica = MemoryReplica(member(1).identity)
        self.store = GroupStore(
            self.host,
            self.replica,  # type: ignore[arg-type]
            self.directory,
            cluster="c1",
            clock=self.clock,
            commit_duration=Distribution(),
            wall_ms=lambda: self.wall_ms,
        )
        self.scans = self.store.scans
        self.host.after_turn.append(self.store.follow)
        self.host.add(self.replica, self.store)  # type: ignore[arg-type]

    def soon(self, seconds: float = 10.0) -> float:
        return self.clock.now() + seconds

    def pass_time(self, seconds: float) -> None:
        """So much later, at once."""
        self.clock.drift(seconds, 1.0)

    async def turn(self) -> None:
        """Wait until another turn has ended."""
        turns = self.host.turns
        self.host.wake()
        for _ in range(1000):
            if self.host.turns > turns:
                return
            await asyncio.sleep(0)
        raise AssertionError(f"no turn came: {self.deaths}")


@pytest_asyncio.fixture
async def inside() -> AsyncIterator[Inside]:
    inside = Inside()
    await inside.turn()
    yield inside
    await inside.host.stop()
    assert not inside.deaths


@pytest_asyncio.fixture
async def cluster(inside: Inside, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Cluster]:
    monkeypatch.setattr(membership_module, "RETRY_S", 0.01)
    monkeypatch.setattr(autopilot_runner, "POLL_INTERVAL_S", 0.001)
    monkeypatch.setattr(autopilot_runner, "IDLE_INTERVAL_S", 0.001)
    monkeypatch.setattr(low_disk, "POLL_INTERVAL_S", 0.001)
    cluster = Cluster(inside)
    await cluster.membership.write_me(inside.soon())
    cluster.membership.caught_up()
    for info in (N2, N3):
        cluster.alive(info)
        await cluster.join(info)
    await cluster.admitted(N2, N3)
    cluster.replica.changes.clear()
    yield cluster
    cluster.piloting.cancel()
    await asyncio.gather(cluster.piloting, return_exceptions=True)
