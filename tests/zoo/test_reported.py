"""Each mutant of ``reported`` is a real bug: its story ends well without it, and badly with it.

A story has the name of its mutant, and returns whether the user got what dkv promises.
"""

import asyncio
import errno
import os
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from dkv.cluster.membership import Membership
from dkv.errors import FatalError, MembershipRefused, Outcome
from dkv.raft.contracts import Damaged, DiskFull, Entry, NodeId
from dkv.raft.storage.journal import BLOCK_BYTES
from tests.sim.files import new_directory, storage_on
from tests.sim.node import CLUSTER, GROUP
from tests.sim.stage import STEP_S, A, Ask, B, C, Stage, with_checkpoints
from tests.sim.truth import Violation
from tests.zoo import effects
from tests.zoo.reported import REPORTED
from tests.zoo.staging import PATIENCE_S, UncheckedDisk, leader_has, led_by_a, takes_writes, written

pytestmark = pytest.mark.plain


def deposed_write_told_as_refusal() -> bool:
    """The followers get a write whose acknowledgements never reach A."""
    stage = led_by_a(B, C)
    stage.stall((B, A), (C, A))
    write = stage.write(A, "x")
    assert leader_has(stage, "x")
    assert write.error is not None
    return write.error.outcome is Outcome.UNKNOWN


def pre_vote_ignores_higher_term() -> bool:
    """B wins a pre-vote with C, which then dies. That leaves B with the higher term, and A with the longer log."""
    stage = led_by_a(B, C)
    stage.isolate(A)
    stage.write(A, "x")
    stage.turn(A)
    stage.crash(A)
    stage.elections(B).deadline = stage.time
    stage.turn(B)
    stage.deliver(B, C)
    stage.deliver(C, B)
    stage.crash(C)
    stage.heal()
    stage.enter(A)
    assert stage[B].term > stage[A].term
    return takes_writes(stage)


def transfer_never_times_out() -> bool:
    """The link to the target breaks with the TimeoutNow on it."""
    stage = led_by_a(B, C)
    stage[A].transfer(B, Ask())
    stage.turn(A)
    stage.relink(A, B)
    return takes_writes(stage)


def late_probe_reply_confirms() -> bool:
    """C's reply to the probe of one read reaches A after a pause, during which B has replaced A."""
    stage = led_by_a(B, C)
    assert written(stage, A, "x", "old")
    stage.stall((C, A))
    first = stage.read(A, "x")
    stage.turn(A)
    stage.talk(A, B, C)
    assert first.succeeded
    late = list(stage.wires[C, A])
    stage.isolate(A)
    stage.elect(B, C)
    write = stage.write(B, "x", "new")
    stage.run(0.3, B, C)
    assert write.succeeded
    stage.read(A, "x")
    stage.turn(A)
    try:
        stage.deliver(C, A, len(late))
    except Violation as violation:
        if "stale read" not in str(violation):
            raise
        return False
    return True


def snapshot_waits_for_old_leader() -> bool:
    """A restarts while C is pulling a snapshot from it, and B takes over."""
    stage = led_by_a(B, C, options=with_checkpoints(snapshot_chunk_bytes=100))
    stage.crash(C)
    for number in range(30):
        assert written(stage, A, f"k{number}")
    stage.enter(C)
    while not stage[C].status().snapshot_progress_bytes[0]:
        stage.run(STEP_S)
    stage.crash(A)
    stage.elect(B, C)
    stage.enter(A)
    stage.run(stage.options.snapshot_idle_s + PATIENCE_S)
    return stage[C].applied_index == stage[B].applied_index


# ---- storage


def segment_name_not_flushed() -> bool:
    """All nodes lose power after their journals have rolled, so that none is left from which to mend the others."""
    stage = led_by_a(B, C, new_disk=UncheckedDisk)
    for number in range(70):
        assert written(stage, A, f"k{number}")
    stage.crash(A, B, C)
    for me in (A, B, C):
        with suppress(Damaged):
            stage.enter(me)
    return bool(stage.players) and leader_has(stage, "k69")


def journal_error_ignored() -> bool:
    """A's disk fails under a write that only B receives. After A's restart, A and C go on without B."""

    def fail() -> bool:
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    stage = led_by_a(B, C, new_disk=UncheckedDisk)
    disk = stage.disks[A]
    assert isinstance(disk, UncheckedDisk)
    stage.stall((A, C))
    write = stage.write(A, "x")
    with mock.patch.object(disk.directory.files, "is_full", fail), suppress(FatalError):
        stage.turn(A)
        stage.talk(A, B)
    stage.crash(A, B)
    stage.heal()
    stage.enter(A)
    return leader_has(stage, "x") or not write.succeeded


def replay_revives_truncated_entries() -> bool:
    """B overwrites A's long tail of term 1, and commits a write with A. After a restart, A must not vote for C."""
    stage = led_by_a(B, C, new_disk=UncheckedDisk)
    stage.isolate(A)
    for number in range(6):
        stage.write(A, f"k{number}")
    stage.turn(A)
    stage.crash(A)
    stage.elect(B, C)
    stage.heal()
    stage.enter(A)
    stage.run(0.5)
    stage.isolate(C)
    assert written(stage, B, "x")
    stage.crash(A, B)
    stage.heal()
    stage.enter(A)
    return leader_has(stage, "x")


def full_disk_is_final() -> bool:
    """A stalled host does nothing but repeat the commit."""
    files = new_directory(b"node", 1, 16 * BLOCK_BYTES)
    storage = storage_on(files)
    storage.found_group(GROUP, [A])
    storage.group(GROUP).append(Entry(b"\x00write", 2, 0))
    with mock.patch.object(files, "is_full", return_value=True), pytest.raises(DiskFull):
        storage.commit()
    for _ in range(10):
        with suppress(DiskFull):
            return storage.commit() == 1
    return False


# ---- membership


def truncated_change_stays_in_force() -> bool:
    """A removes B while it is cut off, and is overruled. Later C dies, and only A has the log to be elected."""
    stage = led_by_a(B, C)
    stage.isolate(A)
    stage[A].remove_voter(B, Ask())
    stage.turn(A)
    stage.elect(C, B)
    stage.relink(A, B)
    stage.relink(A, C)
    stage.heal()
    stage.run(1.0)
    stage.stall((C, B))
    assert written(stage, C, "x")
    stage.crash(C)
    return takes_writes(stage)


def learner_refuses_to_vote() -> bool:
    """A restarts when it has appended the promotion of B, which has not received it."""
    stage = Stage(A)
    stage.run(0.5)
    stage.enter(B)
    stage[A].add_voter(B, Ask())
    while B not in stage[A].voters:
        stage.run(STEP_S)
    stage.crash(A)
    assert B not in stage[B].voters
    stage.enter(A)
    return takes_writes(stage)


def removal_counts_dead_voters() -> bool:
    """C is dead, and an operator asks to remove B."""
    stage = led_by_a(B, C)
    stage.crash(C)
    stage.run(3.0)

    async def remove_voter(group: int, node: NodeId, deadline: float) -> None:
        stage[A].remove_voter(node, Ask())

    others: Any = mock.MagicMock(remove_voter=remove_voter, is_up=lambda node: (A, node) in stage.links)
    others.row.return_value = None
    replica: Any = stage[A]
    clock: Any = stage
    membership = Membership(
        others,
        replica,
        *[others] * 4,
        cluster=CLUSTER,
        founder=A,
        clock=clock,
        call=others,
        remember=others,
        moves=others,
    )
    with suppress(MembershipRefused):
        asyncio.run(membership.remove("b", stage.time + PATIENCE_S))
    return takes_writes(stage)


@pytest.mark.parametrize("company", ["none", "alone", "others", "all"])
@pytest.mark.parametrize("name", REPORTED)
def test_each_bug_scenario_fails_only_when_its_own_mutant_is_enabled(
    name: str, company: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    others = [other for other in REPORTED if other != name]
    carried = {"none": [], "alone": [name], "others": others, "all": [*others, name]}[company]
    path = tmp_path / effects.EFFECTS
    path.touch()
    monkeypatch.setattr(effects, "recorder", effects.Recorder(path))
    with ExitStack() as stack:
        for each in carried:
            stack.enter_context(REPORTED[each].applied())
        ends_well = globals()[name.replace("-", "_")]()
    assert ends_well == (name not in carried)
    assert ends_well == (name not in effects.read(path))


def test_a_cluster_with_all_mutants_enabled_works_as_long_as_no_fault_is_injected() -> None:
    with ExitStack() as stack:
        for mutant in REPORTED.values():
            stack.enter_context(mutant.applied())
        stage = led_by_a(B, C, new_disk=UncheckedDisk, options=with_checkpoints())
        for number in range(70):
            assert written(stage, A, "x", str(number))
            reads = [stage.read(me, "x") for me in (A, B, C)]
            stage.run(0.2)
            assert all(read.succeeded for read in reads)
        stage.reckon()
