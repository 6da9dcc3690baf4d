"""The turn: its order, what shares it, and what happens when the disk does not play along."""

import asyncio
import threading
import time
from collections.abc import AsyncIterator
from itertools import count
from types import SimpleNamespace
from typing import Any

import pytest
import pytest_asyncio

from dkv.errors import DkvError, FatalError, NoSpace, Outcome, ShuttingDown, Timeout
from dkv.raft import flush_times
from dkv.raft import host as host_module
from dkv.raft.contracts import DiskFull, NodeId
from dkv.raft.host import LINGER_PASSES_MAX, Host, Phase
from dkv.raft.messages import (
    OF_READS,
    AppendEntries,
    AppendReply,
    HigherTerm,
    Message,
    ReadProbe,
    ReadProbeReply,
    SnapshotChunk,
    Vote,
    encode,
)
from dkv.raft.storage import space as disk_space
from dkv.raft.storage.space import Room, room_on
from dkv.raft.waiters import FutureTicket
from dkv.runtime.clock import MonotonicClock
from dkv.runtime.metrics import Metrics
from tests.waiting import until

pytestmark = pytest.mark.plain

GROUP = 1


class FakeReplica:
    """One group whose every call is written down; proposals succeed in the turn that takes them."""

    def __init__(self, diary: list[str]) -> None:
        self.group = GROUP
        self.me = "n1.aa"
        self.state = self
        self.diary = diary
        self.outbox: list[tuple[NodeId, Message]] = []
        self.early: list[tuple[NodeId, Message]] = []
        self.tickets: list[tuple[Any, Any]] = []
        self.busy_turns = 0
        self.answers = True
        self.broken: BaseException | None = None

    def peer_up(self, node: NodeId, rate: object) -> None:
        self.diary.append(f"up {node}")

    def peer_down(self, node: NodeId, *, reset: bool) -> None:
        self.diary.append(f"down {node} {reset}")

    def awaits_contact(self, node: NodeId) -> bool:
        return True

    def bytes_arrived(self, node: NodeId) -> None:
        self.diary.append(f"bytes {node}")

    def peer_lost(self, node: NodeId) -> None:
        self.diary.append(f"lost {node}")

    def receive(self, sender: NodeId, message: Message) -> None:
        self.diary.append(f"receive {sender}")
        self.outbox.append((sender, Vote(term=1)))

    def may_receive_between_turns(self, sender: NodeId, message: Message) -> bool:
        return isinstance(message, (AppendReply, *OF_READS))

    def may_receive_during_flush(self, sender: NodeId, message: Message) -> bool:
        return self.may_receive_between_turns(sender, message)

    def advance(self) -> None:
        pass

    def awaits_probes(self) -> bool:
        return False

    def needs_turn(self) -> bool:
        return False

    def reads_timer(self) -> float:
        return float("inf")

    def add_voter(self, node: NodeId, ticket: Any) -> None:
        self.diary.append(f"add {node}")
        self.tickets.append((ticket, None))

    def wait_applied(self, index: int, ticket: Any) -> None:
        self.tickets.append((ticket, index))

    def tick(self) -> None:
        self.diary.append("tick")
        if self.broken is not None:
            raise self.broken

    def take_early_messages(self) -> list[tuple[NodeId, Message]]:
        early, self.early = self.early, []
        return early

    def take_messages(self) -> list[tuple[NodeId, Message]]:
        outbox, self.outbox = self.outbox, []
        return outbox

    lacking_bytes = applied_index = 0
    is_leader = False
    term = 0

    is_term_durable = True

    def deliver_outcomes(self) -> None:
        pass

    def serve_reads(self) -> None:
        pass

    def make_room(self) -> None:
        self.diary.append("make room")

    def after_commit(self, *, short_of_room: bool = False) -> None:
        self.diary.append("settle")
        if self.answers:
            tickets, self.tickets = self.tickets, []
            for ticket, value in tickets:
                ticket.complete(value)

    def has_more_work(self) -> bool:
        self.busy_turns -= 1
        return self.busy_turns >= 0

    def next_timer(self) -> float:
        return float("inf")


class FakeStorage:
    """A disk that can be full, or break its word."""

    reserve_bytes = 1000

    def __init__(self, diary: list[str]) -> None:
        self.diary = diary
        self.errors: list[BaseException] = []
        self.free = 1 << 30
        self.sparing = False
        self.wrote = False
        self.may_end = threading.Event()
        self.may_end.set()

    def has_work(self) -> bool:
        return True

    def commit(self) -> object:
        self.diary.append("commit")
        assert self.may_end.wait(60)
        if self.errors:
            raise self.errors.pop(0)
        return "something" if self.wrote else None

    def free_bytes(self) -> int:
        return self.free

    def be_sparing(self, sparing: bool) -> None:
        self.sparing = sparing


class FakeSource:
    """A store with nothing of its own."""

    def __init__(self) -> None:
        self.refused: list[DkvError] = []

    def hand_over_reads(self, replica: FakeReplica) -> None:
        pass

    def hand_over(self, replica: FakeReplica) -> None:
        replica.diary.append("hand over")

    def refuse(self, error: DkvError) -> None:
        self.refused.append(error)

    def next_timer(self, replica: FakeReplica) -> float:
        return float("inf")


class Scene:
    """A host with one fake group, and the diary of all that was called."""

    def __init__(self, *, with_points: bool = False) -> None:
        self.diary: list[str] = []
        points = SimpleNamespace(hit=lambda name: self.diary.append(f"point {name}"))
        self.replica = FakeReplica(self.diary)
        self.storage = FakeStorage(self.diary)
        self.source = FakeSource()
        self.metrics = Metrics("0")
        self.dead: list[BaseException] = []
        self.host = Host(
            storage=self.storage,
            send=lambda node, frames: self.diary.append(f"send {node} {len(frames)}"),
            clock=MonotonicClock(),
            metrics=self.metrics,
            die=self.dead.append,  # type: ignore[arg-type]
            faults=SimpleNamespace(points=points) if with_points else None,  # type: ignore[arg-type]
        )
        self.host.add(self.replica, self.source)  # type: ignore[arg-type]

    async def fresh(self) -> None:
        """Wait for the first turn and forget it."""
        await until(lambda: self.host.turns == 1)
        self.diary.clear()


@pytest_asyncio.fixture
async def scene() -> AsyncIterator[Scene]:
    scene = Scene()
    await scene.fresh()
    yield scene
    await scene.host.stop()


def soon() -> float:
    return MonotonicClock().now() + 10.0


TURN = ["hand over", "tick", "commit"]


@pytest.mark.asyncio
async def test_replies_are_sent_only_after_the_disk_commit(scene: Scene) -> None:
    scene.host.deliver("n2.bb", GROUP, encode(HigherTerm(term=3)))
    await until(lambda: scene.host.turns == 2)
    assert scene.diary == ["receive n2.bb", *TURN, "send n2.bb 1", "settle"]


@pytest.mark.asyncio
async def test_messages_that_do_not_depend_on_saved_state_are_sent_before_the_disk_commit(scene: Scene) -> None:
    scene.replica.early.append(("n3.cc", HigherTerm(term=3)))
    scene.host.deliver("n2.bb", GROUP, encode(HigherTerm(term=3)))
    await until(lambda: scene.host.turns == 2)
    assert scene.diary == ["receive n2.bb", "hand over", "tick", "send n3.cc 1", "commit", "send n2.bb 1", "settle"]


@pytest.mark.asyncio
async def test_fault_injection_points_for_sending_and_answering_are_reached_in_order() -> None:
    scene = Scene(with_points=True)
    await scene.fresh()
    scene.host.deliver("n2.bb", GROUP, encode(HigherTerm(term=3)))
    await until(lambda: scene.host.turns == 2)
    send = ["point send.before", "send n2.bb 1", "point send.after"]
    assert scene.diary == ["receive n2.bb", *TURN, *send, "point answer.before", "settle"]
    await scene.host.stop()


@pytest.mark.asyncio
async def test_queued_events_are_handled_in_order_and_share_one_disk_commit(scene: Scene) -> None:
    async def links() -> None:
        scene.host.peer_up("n2.bb")
        scene.host.deliver("n2.bb", GROUP, encode(HigherTerm(term=3)))
        scene.host.peer_down("n2.bb", reset=True)
        scene.host.peer_lost("n2.bb")

    changes = [scene.host.add_voter(GROUP, node, soon()) for node in ("n3.cc", "n4.dd")]
    await asyncio.gather(links(), *changes)
    assert scene.diary[:4] == ["up n2.bb", "receive n2.bb", "down n2.bb True", "lost n2.bb"]
    assert scene.diary[4:6] == ["add n3.cc", "add n4.dd"]
    assert scene.diary.count("commit") == 1


@pytest.mark.asyncio
async def test_the_raft_loop_keeps_running_only_while_a_replica_has_work(scene: Scene) -> None:
    scene.replica.busy_turns = 3
    scene.host.wake()
    await until(lambda: scene.host.turns == 5)
    await asyncio.sleep(0.01)
    assert scene.host.turns == 5


@pytest.mark.asyncio
async def test_the_raft_loop_skips_groups_that_have_no_work(scene: Scene) -> None:
    other = FakeReplica([])
    other.group = 2
    scene.host.add(other, FakeSource())
    scene.host.deliver("n2.bb", 2, encode(Vote(term=1)))
    await until(lambda: "settle" in other.diary)
    assert scene.diary == ["commit", "send n2.bb 1"]


@pytest.mark.asyncio
async def test_a_group_is_removed_only_after_background_file_work_has_finished(scene: Scene) -> None:
    may_end = threading.Event()
    scene.replica.close = lambda error: scene.diary.append("close") or ()
    scene.host.background(may_end.wait, lambda outcome: scene.diary.append("flushed"), GROUP)
    removal = asyncio.ensure_future(scene.host.remove(GROUP, ShuttingDown("It moves.")))
    scene.host.wake()
    await until(lambda: "settle" in scene.diary)
    may_end.set()
    await removal
    assert [each for each in scene.diary if each in ("flushed", "close")] == ["flushed", "close"]
    scene.host.deliver("n2.bb", GROUP, encode(Vote(term=1)))
    assert scene.host.refused_frames == {"unknown_group": 1}


@pytest.mark.asyncio
async def test_removing_a_group_fails_only_the_queued_requests_of_that_group(scene: Scene) -> None:
    other, moved = FakeReplica([]), ShuttingDown("It moves.")
    other.group, scene.replica.close = 2, lambda error: ()
    scene.host.add(other, FakeSource())
    scene.host.peer_up("n2.bb")
    for group in (GROUP, 2):
        scene.host.deliver("n2.bb", group, encode(Vote(term=1)))
    ticket = FutureTicket(asyncio.get_running_loop())
    scene.host.begin_wait_applied(GROUP, 7, float("inf"), ticket)
    await scene.host.remove(GROUP, moved)
    assert ticket.future.exception() is moved
    await until(lambda: "settle" in other.diary)
    assert other.diary[:2] == ["up n2.bb", "receive n2.bb"]
    assert (scene.diary, scene.replica.tickets) == (["commit", "send n2.bb 1"], [])


@pytest.mark.asyncio
async def test_groups_can_be_added_and_removed_while_a_slow_disk_is_always_busy(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(flush_times, "COMMIT_S_MAX", -1.0)
    scene.storage.wrote, scene.replica.busy_turns = True, 10**9
    scene.replica.close = lambda error: scene.diary.append("close") or ()
    scene.host.wake()
    for waiting in (scene.host.between_turns, lambda: scene.host.remove(GROUP, ShuttingDown("It moves."))):
        await until(lambda: scene.host.phase is Phase.WRITING)
        turns = scene.host.turns
        async with asyncio.timeout(60):
            await waiting()
        assert (scene.host.phase, scene.host.turns) == (Phase.IDLE, turns + 1)
    assert scene.diary[-2:] == ["settle", "close"]


@pytest.mark.asyncio
async def test_an_expired_replica_timer_wakes_the_raft_loop(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    timers = iter([MonotonicClock().now() + 0.02])
    monkeypatch.setattr(scene.replica, "next_timer", lambda: next(timers, float("inf")))
    scene.host.wake()
    await until(lambda: scene.host.turns == 3)
    assert scene.diary == [*TURN, "settle"] * 2


@pytest.mark.asyncio
async def test_malformed_frames_and_frames_for_unknown_groups_are_refused_and_counted(scene: Scene) -> None:
    for _ in range(2):
        scene.host.deliver("n2.bb", GROUP, b"\x80\x04K\x01.")
    scene.host.deliver("n2.bb", 99, encode(HigherTerm(term=3)))
    assert scene.host.refused_frames == {"bad_message": 2, "unknown_group": 1}
    assert scene.host.turns == 1


@pytest.mark.asyncio
async def test_a_full_inbox_drops_frames(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    frame = encode(HigherTerm(term=3))
    monkeypatch.setattr(host_module, "INBOX_BYTES_MAX", 2 * len(frame))
    for _ in range(3):
        scene.host.deliver("n2.bb", GROUP, frame)
    await until(lambda: scene.host.turns == 2)
    assert scene.diary.count("receive n2.bb") == 2
    assert scene.host.refused_frames == {"inbox_full": 1}
    scene.host.deliver("n2.bb", GROUP, frame)
    assert scene.host.refused_frames == {"inbox_full": 1}


@pytest.mark.asyncio
async def test_a_full_disk_stalls_the_raft_loop_until_a_retried_commit_succeeds(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(host_module, "STALL_RETRY_S", 0.02)
    scene.storage.errors = [DiskFull("full")] * 3
    write = asyncio.ensure_future(scene.host.add_voter(GROUP, "n3.cc", soon()))
    await until(lambda: scene.host.phase is Phase.STALLED)
    assert {error.code for error in scene.source.refused} == {"NO_SPACE"}
    with pytest.raises(NoSpace) as refusal:
        scene.host.space.check()
    assert refusal.value.outcome is Outcome.NOT_APPLIED
    scene.host.deliver("n2.bb", GROUP, encode(HigherTerm(term=3)))
    assert not write.done()
    await write
    await until(lambda: "send n2.bb 1" in scene.diary)
    again = ["make room", "commit"]
    assert scene.diary[:10] == ["add n3.cc", "hand over", "tick", "commit", *again, *again, *again]
    assert scene.diary[10:] == ["settle", "receive n2.bb", *TURN, "send n2.bb 1", "settle"]


@pytest.mark.asyncio
async def test_the_event_loop_is_not_blocked_by_commits_to_a_disk_known_to_be_slow(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(flush_times, "COMMIT_S_MAX", -1.0)
    scene.storage.wrote = True
    scene.host.wake()
    await until(lambda: scene.host.turns == 2)
    scene.diary.clear()
    scene.storage.errors = [DiskFull("full")]
    scene.storage.may_end.clear()
    scene.host.deliver("n2.bb", GROUP, encode(HigherTerm(term=3)))
    await until(lambda: scene.host.phase is Phase.WRITING)
    scene.host.deliver("n3.cc", GROUP, encode(HigherTerm(term=3)))
    await asyncio.sleep(0.01)
    assert scene.diary == ["receive n2.bb", *TURN], "no other turn, and no word to anybody"
    scene.storage.may_end.set()
    await until(lambda: scene.host.turns == 4)
    first = ["make room", "commit", "send n2.bb 1", "settle"]
    assert scene.diary == ["receive n2.bb", *TURN, *first, "receive n3.cc", *TURN, "send n3.cc 1", "settle"]


@pytest.mark.asyncio
async def test_disk_speed_is_measured_again_on_the_event_loop_if_cpu_load_slowed_the_commit_thread(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    at_once = {"COMMIT_S_MAX": -1.0, "CONTENDED_SHARE": 1e-6, "CHECK_FACTOR": 0.0, "CHECK_INTERVAL_S_MIN": 0.0}
    for name, value in at_once.items():
        monkeypatch.setattr(flush_times, name, value)
    on_loop = []

    def commit() -> object:
        on_loop.append(threading.current_thread() is threading.main_thread())
        return on_loop[-1] or scene.storage.may_end.wait(60)

    monkeypatch.setattr(scene.storage, "commit", commit)
    scene.storage.may_end.clear()
    scene.replica.busy_turns = 3
    scene.host.wake()
    await until(lambda: len(on_loop) == 2)
    until_s = time.thread_time() + 0.02
    while time.thread_time() < until_s:
        pass
    scene.storage.may_end.set()
    await until(lambda: len(on_loop) == 4)
    assert on_loop == [True, False, True, False]


@pytest.mark.asyncio
async def test_reads_go_on_while_a_slow_commit_runs(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(flush_times, "COMMIT_S_MAX", -1.0)
    scene.storage.wrote = True
    scene.host.wake()
    await until(lambda: scene.host.turns == 2)
    scene.storage.may_end.clear()
    scene.diary.clear()
    scene.host.wake()
    await until(lambda: "commit" in scene.diary)
    scene.diary.clear()
    scene.replica.serve_reads = lambda: scene.replica.early.append(("n2.bb", ReadProbeReply(1, 7)))
    scene.host.deliver("n3.cc", GROUP, encode(HigherTerm(term=3)))
    scene.host.deliver("n2.bb", GROUP, encode(ReadProbe(1, 7)))
    await until(lambda: "send n2.bb 1" in scene.diary)
    assert scene.diary == ["receive n2.bb", "send n2.bb 1"]
    scene.storage.may_end.set()
    await until(lambda: "receive n3.cc" in scene.diary)


@pytest.mark.asyncio
async def test_results_of_earlier_entries_are_delivered_while_a_slow_disk_commit_is_running(scene: Scene) -> None:
    scene.host.flush_times.quickest_s = 0.002
    scene.storage.may_end.clear()
    scene.host.wake()
    await until(lambda: "commit" in scene.diary)
    scene.diary.clear()
    scene.replica.advance = lambda: setattr(scene.replica, "applied_index", 4)
    scene.replica.deliver_outcomes = lambda: scene.diary.append("release")
    scene.host.after_turn.append(lambda: scene.diary.append("announce"))
    scene.host.deliver("n2.bb", GROUP, encode(AppendReply(1, 5, success=True, reset=False)))
    await asyncio.sleep(0)
    scene.storage.may_end.set()
    assert scene.diary == ["receive n2.bb", "release", "announce"]


@pytest.mark.asyncio
async def test_a_commit_with_nothing_to_write_does_not_use_a_background_thread(scene: Scene) -> None:
    threads = []
    scene.host.flush_times.quickest_s = 0.002
    scene.storage.has_work = lambda: False
    scene.storage.commit = lambda: threads.append(threading.current_thread())
    scene.host.wake()
    await until(lambda: threads)
    assert threads == [threading.current_thread()]


@pytest.mark.asyncio
async def test_reads_are_served_without_an_iteration_of_the_raft_loop(scene: Scene) -> None:
    scene.replica.serve_reads = lambda: scene.replica.early.append(("n2.bb", ReadProbe(1, 8)))
    scene.host.deliver("n2.bb", GROUP, encode(ReadProbeReply(1, 7)))
    scene.host.wake_reads(GROUP)
    await until(lambda: "send n2.bb 1" in scene.diary)
    assert (scene.diary, scene.host.turns) == (["receive n2.bb", "send n2.bb 1"], 1)


@pytest.mark.asyncio
async def test_a_read_wakes_the_raft_loop_if_the_current_term_is_not_yet_on_disk(scene: Scene) -> None:
    scene.replica.is_term_durable = False
    scene.host.wake_reads(GROUP)
    await until(lambda: scene.host.turns == 2)


@pytest.mark.asyncio
@pytest.mark.parametrize("commits", [False, True])
async def test_an_append_reply_wakes_the_raft_loop_only_if_it_commits_an_entry(scene: Scene, commits: bool) -> None:
    scene.replica.needs_turn = lambda: commits
    scene.host.deliver("n2.bb", GROUP, encode(AppendReply(1, 5, success=True, reset=False)))
    assert scene.diary == ["receive n2.bb"]
    for _ in range(5):
        await asyncio.sleep(0)
    assert scene.host.turns == 1 + commits


@pytest.mark.asyncio
@pytest.mark.parametrize(
    "obstacle", [None, "wants a reply", "is news", "turn is scheduled", "has work", "turn is overdue"]
)
async def test_a_heartbeat_bypasses_the_raft_loop_only_while_the_node_is_idle_and_the_loop_ran_recently(
    scene: Scene, monkeypatch: pytest.MonkeyPatch, obstacle: str | None
) -> None:
    monkeypatch.setattr(host_module, "TURNLESS_S", -3600.0 if obstacle == "turn is overdue" else 3600.0)
    scene.replica.take_idle_heartbeat = lambda sender, message: obstacle != "is news"
    if obstacle == "turn is scheduled":
        scene.host._schedule()
    scene.host._groups[GROUP].has_work = obstacle == "has work"
    scene.host.deliver("n2.bb", GROUP, encode(AppendEntries(1, 1, 1, 1, [], quiet=obstacle != "wants a reply")))
    turns = scene.host.turns
    scene.host.wake()
    await until(lambda: scene.host.turns > turns)
    assert ("receive n2.bb" in scene.diary) is (obstacle is not None)


@pytest.mark.asyncio
async def test_a_fatal_error_while_receiving_a_message_stops_the_node(scene: Scene) -> None:
    def receive(sender: NodeId, message: Message) -> None:
        raise FatalError("broken")

    scene.replica.receive = receive
    scene.host.deliver("n2.bb", GROUP, encode(ReadProbeReply(1, 7)))
    assert (scene.host.phase, len(scene.dead)) == (Phase.ENDED, 1)


@pytest.mark.asyncio
async def test_a_fatal_error_in_a_threaded_commit_to_a_slow_disk_stops_the_node(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(flush_times, "COMMIT_S_MAX", -1.0)
    scene.storage.wrote = True
    scene.host.wake()
    await until(lambda: scene.host.turns == 2)
    scene.storage.errors = [FatalError("fsync lied")]
    scene.host.wake()
    await until(lambda: scene.dead)
    assert (scene.host.phase, scene.host.turns) == (Phase.ENDED, 2)


async def applied(scene: Scene, index: int, deadline: float) -> None:
    await scene.host.waiters.outcome(lambda ticket: scene.host.begin_wait_applied(GROUP, index, deadline, ticket))


@pytest.mark.asyncio
async def test_a_nearly_full_disk_refuses_sets_but_allows_deletes_and_reads(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(disk_space, "CHECK_S", 0.0)
    scene.storage.free = 999
    with pytest.raises(NoSpace, match="sets are refused until there is room, deletes still work"):
        scene.host.space.check(1)
    scene.host.space.check(1, Room.DELETES)
    await applied(scene, 7, soon())


@pytest.mark.asyncio
async def test_storage_enters_space_saving_mode_on_a_nearly_full_disk_without_client_writes(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A follower: nobody asks it whether there is room."""
    monkeypatch.setattr(disk_space, "CHECK_S", 0.0)
    for free, sparing in ((999, True), (1 << 30, False)):
        scene.storage.free, turns = free, scene.host.turns
        scene.host.wake()
        await until(lambda before=turns: scene.host.turns > before)
        assert scene.storage.sparing is sparing


@pytest.mark.asyncio
async def test_free_disk_space_is_measured_again_after_a_fixed_amount_of_data_is_written(scene: Scene) -> None:
    scene.host.space.check()
    scene.storage.free = 999
    scene.host.space.check(disk_space.CHECK_BYTES)
    with pytest.raises(NoSpace):
        scene.host.space.check(1)


def test_space_saving_mode_is_switched_exactly_when_sets_become_refused_or_accepted() -> None:
    disk, switched = FakeStorage([]), []
    disk.be_sparing = switched.append
    space = disk_space.Space(disk, SimpleNamespace(now=count(step=2 * disk_space.CHECK_S).__next__))
    for free, expected in ((2000, []), (999, [True]), (100, []), (999, []), (2000, [False]), (2000, []), (100, [True])):
        disk.free = free
        switched.clear()
        space.room()
        assert switched == expected, free


def test_a_write_too_large_for_the_free_space_does_not_block_smaller_writes() -> None:
    disk = FakeStorage([])
    disk.free = 2000
    room = disk_space.Space(disk, MonotonicClock()).room
    assert [room(disk_space.CHECK_BYTES + 1), room(1)] == [Room.UPKEEP, Room.ALL]


@pytest.mark.parametrize(
    ("free", "checkpoint", "before", "room"),
    [
        pytest.param(1000, 0, Room.ALL, Room.ALL, id="the reserve is whole"),
        pytest.param(999, 0, Room.ALL, Room.DELETES, id="the reserve is begun"),
        pytest.param(250, 0, Room.ALL, Room.DELETES, id="the last for deletes"),
        pytest.param(249, 0, Room.DELETES, Room.UPKEEP, id="what is left keeps the cluster together"),
        pytest.param(-5, 0, Room.ALL, Room.UPKEEP, id="more is to be written than there is room"),
        pytest.param(1100, 0, Room.DELETES, Room.DELETES, id="no flicker at the edge"),
        pytest.param(1250, 0, Room.DELETES, Room.ALL, id="room again"),
        pytest.param(300, 0, Room.UPKEEP, Room.UPKEEP, id="no flicker below"),
        pytest.param(313, 0, Room.UPKEEP, Room.DELETES, id="room for deletes again"),
        pytest.param(5000, 5001, Room.ALL, Room.DELETES, id="a checkpoint found no room"),
        pytest.param(5000, 4000, Room.DELETES, Room.ALL, id="deletes have made it small enough"),
    ],
)
def test_fewer_kinds_of_writes_are_allowed_as_free_disk_space_shrinks(
    free: int, checkpoint: int, before: Room, room: Room
) -> None:
    assert room_on(free, 1000, checkpoint, before) is room


@pytest.mark.parametrize("error", [FatalError("fsync lied"), AssertionError("two leaders"), KeyError("bug")])
@pytest.mark.parametrize("where", ["tick", "commit"])
@pytest.mark.asyncio
async def test_a_fatal_error_in_the_raft_loop_stops_the_node_before_any_message_is_sent(
    scene: Scene, error: Exception, where: str
) -> None:
    if where == "tick":
        scene.replica.broken = error
    else:
        scene.storage.errors = [error]
    scene.host.deliver("n2.bb", GROUP, encode(HigherTerm(term=3)))
    await until(lambda: scene.dead)
    scene.host.wake()
    await asyncio.sleep(0.01)
    assert scene.dead == [error]
    assert not {"send n2.bb 1", "settle"} & set(scene.diary)
    assert scene.host.phase is Phase.ENDED


@pytest.mark.asyncio
async def test_a_timeout_is_reported_as_unknown_outcome_for_a_change_and_not_applied_for_a_read(scene: Scene) -> None:
    scene.replica.answers = False
    now = MonotonicClock().now()
    with pytest.raises(Timeout) as write:
        await scene.host.add_voter(GROUP, "n3.cc", now + 0.03)
    with pytest.raises(Timeout) as read:
        await applied(scene, 7, now + 0.06)
    assert (write.value.outcome, read.value.outcome) == (Outcome.UNKNOWN, Outcome.NOT_APPLIED)
    scene.replica.answers = True
    await scene.host.add_voter(GROUP, "n4.dd", soon())


@pytest.mark.asyncio
async def test_a_request_queued_during_a_disk_stall_times_out_as_not_applied(scene: Scene) -> None:
    scene.storage.errors = [DiskFull("full")] * 10_000
    scene.host.wake()
    await until(lambda: scene.host.phase is Phase.STALLED)
    with pytest.raises(Timeout) as late:
        await applied(scene, 9, MonotonicClock().now() + 0.03)
    assert late.value.outcome is Outcome.NOT_APPLIED


@pytest.mark.asyncio
async def test_results_and_errors_of_background_work_are_delivered_by_the_raft_loop(scene: Scene) -> None:
    def fail() -> None:
        raise OSError("no")

    def note(outcome: object) -> None:
        scene.diary.append(f"done {outcome!r}")

    scene.host.background(lambda: 42, note)
    await until(lambda: "done 42" in scene.diary)
    assert scene.diary[:2] == ["done 42", "hand over"]
    scene.host.background(fail, note)
    await until(lambda: "done OSError('no')" in scene.diary)


@pytest.mark.asyncio
async def test_stopping_the_host_fails_pending_requests_and_ends_the_raft_loop(scene: Scene) -> None:
    scene.replica.answers = False
    write = asyncio.ensure_future(scene.host.add_voter(GROUP, "n3.cc", soon()))
    await until(lambda: scene.host.turns == 2)
    await scene.host.stop()
    with pytest.raises(ShuttingDown) as ended:
        await write
    assert ended.value.outcome is Outcome.UNKNOWN
    turns = scene.host.turns
    scene.host.wake()
    await asyncio.sleep(0)
    assert scene.host.turns == turns


@pytest.mark.asyncio
async def test_registered_callbacks_run_at_the_very_end_of_a_raft_loop_iteration(scene: Scene) -> None:
    scene.host.after_turn.append(lambda: scene.diary.append("after"))
    scene.host.wake()
    await until(lambda: "after" in scene.diary)
    assert scene.diary == [*TURN, "settle", "after"]


def stopped_clock(scene: Scene) -> SimpleNamespace:
    clock = SimpleNamespace(time=MonotonicClock().now(), now=lambda: clock.time)
    scene.host._clock = clock
    return clock


@pytest.mark.parametrize(("pass_s", "passes"), [(0.0, LINGER_PASSES_MAX), (0.02, 2)])
@pytest.mark.asyncio
async def test_the_raft_loop_waits_a_limited_time_for_more_writes_while_they_keep_arriving(
    scene: Scene, pass_s, passes
) -> None:
    clock = stopped_clock(scene)
    scene.host.wake()
    for _ in range(passes + 1):
        clock.time += pass_s
        assert scene.host.turns == 1
        scene.host.linger()
        await asyncio.sleep(0)
    assert scene.host.turns == 2


@pytest.mark.asyncio
async def test_the_raft_loop_stops_waiting_for_more_writes_after_two_idle_event_loop_passes(scene: Scene) -> None:
    stopped_clock(scene)
    scene.host.wake()
    scene.host.linger()
    turns = []
    for _ in range(3):
        await asyncio.sleep(0)
        turns.append(scene.host.turns)
    assert turns == [1, 1, 2]


@pytest.mark.asyncio
async def test_a_read_probe_is_answered_immediately_unless_a_full_disk_stalls_the_node(scene: Scene) -> None:
    scene.replica.term = 1
    scene.host.deliver("n2.bb", GROUP, encode(ReadProbe(1, 1)))
    assert scene.diary == ["send n2.bb 1"]
    scene.storage.errors = [DiskFull("full")] * 1000
    scene.host.wake()
    await until(lambda: scene.host.space.full)
    scene.diary.clear()
    scene.host.deliver("n2.bb", GROUP, encode(ReadProbe(1, 2)))
    assert scene.diary == []


@pytest.mark.asyncio
async def test_periodic_callbacks_also_run_when_the_raft_loop_is_woken_explicitly(scene: Scene) -> None:
    scene.host.now_and_then.append(lambda: scene.diary.append("now and then"))
    scene.host.wake()
    await until(lambda: "now and then" in scene.diary)
    assert scene.diary == [*TURN, "settle", "now and then"]


@pytest.mark.parametrize(
    ("group", "message", "counts"),
    [
        pytest.param(GROUP, AppendEntries(1, 1, 1, 1, []), True, id="an append"),
        pytest.param(GROUP + 1, SnapshotChunk(1, 1, 0, 1, b""), True, id="another group's snapshot"),
        pytest.param(GROUP, ReadProbe(1, 1), False, id="a probe, which a hung disk does not stop"),
        pytest.param(99, AppendEntries(1, 1, 1, 1, []), False, id="a forwarded request that looks like an append"),
    ],
)
@pytest.mark.asyncio
async def test_a_partly_received_message_counts_as_leader_contact_only_for_appends_and_snapshots(
    scene, group, message, counts
):
    scene.host.channels[99] = SimpleNamespace()
    scene.host.arriving("n2", group, encode(message)[:2])
    scene.host.wake()
    await until(lambda: "settle" in scene.diary)
    assert ("bytes n2" in scene.diary) == counts
