"""Each mutant of ``reported_again`` is a real bug: its story ends well without it, and badly with it.

A story has the name of its mutant, and returns whether the user got what dkv promises.
"""

import itertools
import random
from contextlib import ExitStack, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from dkv.raft.contracts import Damaged, NodeId
from dkv.raft.options import SEGMENT_BYTES_MIN
from tests.sim.files import DIRECTORY, Crash, MemoryFiles
from tests.sim.stage import OPTIONS, STEP_S, A, Ask, B, C, D, E, Stage, with_checkpoints
from tests.sim.truth import Violation
from tests.zoo import effects
from tests.zoo.reported_again import REPORTED_AGAIN
from tests.zoo.staging import PATIENCE_S, UncheckedDisk, leader_has, led_by_a, takes_writes, written

pytestmark = pytest.mark.plain


class EverySecondSector(random.Random):
    """With this, a power loss keeps every second sector that was not flushed, and garbles none."""

    def __init__(self) -> None:
        super().__init__()
        self._draws = itertools.cycle((0.0, 0.999, 0.999))

    def random(self) -> float:
        return next(self._draws)

    def choice(self, seq: Any) -> Any:
        return 0.5


def files_of(stage: Stage, me: NodeId) -> MemoryFiles:
    disk = stage.disks[me]
    assert isinstance(disk, UncheckedDisk)
    return disk.directory.files


def write_keys(stage: Stage, leader: NodeId, count: int) -> None:
    for number in range(count):
        assert written(stage, leader, f"k{number}")


def propose_keys(stage: Stage, leader: NodeId, count: int) -> None:
    """The leader appends these, whether or not anybody hears it."""
    for number in range(count):
        stage.write(leader, f"k{number}")
    stage.turn(leader)


def reconnect(stage: Stage) -> None:
    """All links work again, and what was stalled on them is lost."""
    for link in sorted(stage.stalled & stage.links):
        stage.relink(*link)
    stage.heal()


def hand_over(stage: Stage, leader: NodeId, successor: NodeId) -> None:
    stage[leader].transfer(successor, Ask())
    stage.run(0.5)
    assert stage[successor].is_leader


# ---- leadership


def longer_log_outranks_later_term() -> bool:
    """A returns with a long tail of term 1 when B has died. C's log is shorter, and ends in term 2."""
    stage = led_by_a(B, C)
    stage.isolate(A)
    propose_keys(stage, A, 6)
    stage.crash(A)
    stage.elect(B, C)
    assert written(stage, B, "x")
    stage.crash(B)
    stage.heal()
    stage.enter(A)
    return takes_writes(stage)


def leader_without_quorum_stays() -> bool:
    """Of five voters E is dead, and A reaches only B. B, C and D reach each other."""
    stage = led_by_a(B, C, D, E)
    stage.crash(E)
    stage.stall((A, C), (C, A), (A, D), (D, A))
    return takes_writes(stage)


def transfer_outlives_leadership() -> bool:
    """B replaces A while A's transfer waits for a write to be committed. Later A leads again."""
    stage = led_by_a(B, C)
    stage.isolate(A)
    propose_keys(stage, A, 1)
    stage[A].transfer(C, Ask())
    stage.turn(A)
    stage.elect(B, C)
    reconnect(stage)
    stage.run(2.0)
    hand_over(stage, B, A)
    return takes_writes(stage)


# ---- replication and reads


def match_index_outlives_term() -> bool:
    """C overwrites a tail that A and B have. When A leads again, only D receives a write, and then both die."""
    stage = led_by_a(B, C, D, E)
    stage.isolate(A, B)
    propose_keys(stage, A, 10)
    stage.talk(A, B)
    stage.elect(C, D, E)
    reconnect(stage)
    stage.run(0.5)
    hand_over(stage, C, A)
    stage.isolate(A, D)
    is_acknowledged = written(stage, A, "x")
    stage.crash(A, D)
    try:
        return leader_has(stage, "x") or not is_acknowledged
    except Violation as violation:
        if "applied something else" not in str(violation):
            raise
        return False


def lost_read_request_not_repeated() -> bool:
    """The link from B to the leader breaks with a request on it. Much later another client reads at B."""
    stage = led_by_a(B, C)
    stage.read(B, "x")
    stage.turn(B)
    stage.relink(B, A)
    stage.run(PATIENCE_S)
    read = stage.read(B, "x")
    stage.run(PATIENCE_S)
    return read.succeeded


# ---- snapshots


def stale_tail_refuses_snapshot() -> bool:
    """A returns with a tail of term 1 that goes beyond B's checkpoint. Then C dies."""
    stage = led_by_a(B, C, options=with_checkpoints())
    stage.isolate(A)
    propose_keys(stage, A, 50)
    stage.crash(A)
    stage.elect(B, C)
    write_keys(stage, B, 30)
    stage.heal()
    stage.enter(A)
    stage.run(2.0)
    stage.crash(C)
    return takes_writes(stage)


def new_snapshot_at_old_offset() -> bool:
    """C is cut off within a transfer, until A has closed that checkpoint and written another. Then B dies."""
    stage = led_by_a(B, C, options=with_checkpoints(snapshot_chunk_bytes=100, snapshot_idle_s=2.0))
    stage.crash(C)
    write_keys(stage, A, 30)
    stage.enter(C)
    for _ in range(100):
        if not stage[C].status().snapshot_progress_bytes[0]:
            stage.run(STEP_S)
    stage.isolate(C)
    write_keys(stage, A, 30)
    reconnect(stage)
    stage.run(3.0)
    stage.crash(B)
    return takes_writes(stage)


def failed_snapshot_counts_as_received() -> bool:
    """A bit flips in the checkpoint that C has to pull, which A would rewrite after a second pull. Then B dies."""
    stage = led_by_a(B, C, new_disk=UncheckedDisk, options=with_checkpoints())
    stage.crash(C)
    write_keys(stage, A, 30)
    files = files_of(stage, A)
    ((name, data),) = ((name, bytearray(data)) for name, data in files.contents().items() if "checkpoint" in name)
    data[len(data) // 2] ^= 1
    files.damage(name, bytes(data))
    stage.enter(C)
    stage.run(3.0)
    stage.crash(B)
    return takes_writes(stage)


# ---- storage


def torn_write_taken_for_damage() -> bool:
    """All nodes lose power while they flush the same write."""
    stage = led_by_a(B, C, new_disk=UncheckedDisk, options=replace(OPTIONS, append_bytes=4000))
    assert written(stage, A, "x")
    for me in (A, B, C):
        files_of(stage, me).fsync_directory(DIRECTORY)
        files_of(stage, me).crash_after(2)  # The two copies of the record.
    stage.write(A, "y", padding=2000)
    with pytest.raises(Crash):
        stage.turn(A)
    for me in (B, C):
        with pytest.raises(Crash):
            stage.deliver(A, me)
    for me in (A, B, C):
        files_of(stage, me).crash_after(None)
        files_of(stage, me).lose_power(EverySecondSector())
    stage.crash(A, B, C)
    for me in (A, B, C):
        with suppress(Damaged):
            stage.enter(me)
    return bool(stage.players) and leader_has(stage, "x")


def shortened_segment_deleted() -> bool:
    """One segment of A has two large writes, which B commits, and a small one, which B overwrites. C dies later."""
    options = replace(OPTIONS, append_bytes=3 * SEGMENT_BYTES_MIN // 2, window_bytes=8 * SEGMENT_BYTES_MIN)
    stage = led_by_a(B, C, new_disk=UncheckedDisk, options=options)
    stage.isolate(A)
    stage.write(A, "first", padding=SEGMENT_BYTES_MIN)
    stage.write(A, "second", padding=SEGMENT_BYTES_MIN)
    propose_keys(stage, A, 1)
    stage.deliver(A, B, 2)
    stage.elect(B, C)
    reconnect(stage)
    stage.run(1.0)
    files_of(stage, A).fsync_directory(DIRECTORY)  # The file system writes its changes back.
    stage.crash(A, C)
    with suppress(Damaged):
        stage.enter(A)
    return takes_writes(stage)


# ---- membership


def unknown_candidate_gets_no_vote() -> bool:
    """C misses the addition of D. A dies when only D has its last entry, so that only D can be elected."""
    stage = led_by_a(B, C)
    stage.crash(C)
    stage.enter(D)
    addition = Ask()
    stage[A].add_voter(D, addition)
    stage.run(1.0)
    assert addition.succeeded
    stage.write(A, "x")
    stage.turn(A)
    stage.deliver(A, D)
    stage.crash(A)
    stage.enter(C)
    return takes_writes(stage)


def snapshot_has_uncommitted_voters() -> bool:
    """A writes a checkpoint while it removes B, and is overruled. C installs it, and is ahead of B when A dies."""
    stage = led_by_a(B, C, options=replace(OPTIONS, keep_entries=2, keep_bytes=0))
    stage.crash(C)
    write_keys(stage, A, 10)
    stage.isolate(A)
    stage[A].remove_voter(B, Ask())
    stage[A].state.want_checkpoint(stage[A].applied_index)
    stage.run(0.3)
    stage.enter(C)
    stage.elect(B, C)
    stage.crash(C)
    reconnect(stage)
    stage.run(0.5)
    hand_over(stage, B, A)
    stage.enter(C)
    stage.run(1.0)
    stage.stall((A, B))
    assert written(stage, A, "x")
    stage.crash(A)
    return takes_writes(stage)


@pytest.mark.parametrize("company", ["none", "alone", "others", "all"])
@pytest.mark.parametrize("name", REPORTED_AGAIN)
def test_each_bug_scenario_fails_only_when_its_own_mutant_is_enabled(
    name: str, company: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    others = [other for other in REPORTED_AGAIN if other != name]
    carried = {"none": [], "alone": [name], "others": others, "all": [*others, name]}[company]
    path = tmp_path / effects.EFFECTS
    path.touch()
    monkeypatch.setattr(effects, "recorder", effects.Recorder(path))
    with ExitStack() as stack:
        for each in carried:
            stack.enter_context(REPORTED_AGAIN[each].applied())
        ends_well = globals()[name.replace("-", "_")]()
    assert ends_well == (name not in carried)
    assert ends_well == (name not in effects.read(path))


def test_a_cluster_with_all_mutants_enabled_works_as_long_as_no_fault_is_injected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / effects.EFFECTS
    path.touch()
    monkeypatch.setattr(effects, "recorder", effects.Recorder(path))
    with ExitStack() as stack:
        for mutant in REPORTED_AGAIN.values():
            stack.enter_context(mutant.applied())
        stage = Stage(A, new_disk=UncheckedDisk, options=with_checkpoints())
        stage.run(0.5)
        for me in (B, C):
            stage.enter(me)
            stage[A].add_voter(me, Ask())
            stage.run(1.0)
        assert stage[A].voters == (A, B, C)
        for number in range(70):
            assert written(stage, A, "x", str(number))
            reads = [stage.read(me, "x") for me in (A, B, C)]
            stage.run(0.2)
            assert all(read.succeeded for read in reads)
        hand_over(stage, A, B)
        hand_over(stage, B, A)
        assert written(stage, A, "x")
        stage.reckon()
    assert not effects.read(path)
