"""Stories of damage, on the product's files. Each ends well, or raises ``Violation`` where a rule is missing."""

import random
from contextlib import suppress
from copy import deepcopy
from functools import partial

from dkv.raft.contracts import NO_OP, Damaged, Entry, NodeId
from dkv.raft.storage.journal import BLOCK_BYTES
from dkv.raft.storage.log_files import JOURNAL, RECORD_BYTES_MAX, SEGMENT
from tests.sim.corruption import with_bit_flipped
from tests.sim.crashes import twin_of
from tests.sim.disk import Durable
from tests.sim.file_disk import JOURNAL_BLOCKS, FileDisk
from tests.sim.files import Crash, MemoryFiles, new_directory, storage_on
from tests.sim.stage import HEARTBEAT_S, STEP_S, A, Ask, B, C, D, Stage
from tests.sim.truth import Violation

WRITES = 20
ELECTIONS_S = 3.0
ROLL_OPERATIONS_MAX = 12


def _three_with_c_away() -> Stage:
    stage = Stage(A, B, C, new_disk=partial(FileDisk, rng=random.Random(0)))
    stage.elect(A, B, C)
    stage.run(0.3)
    stage.crash(C)
    return stage


def _acknowledge_writes(stage: Stage) -> None:
    for number in range(WRITES):
        ask = stage.write(A, f"k{number}", f"value-{number}-kept")
        stage.run(HEARTBEAT_S)
        assert ask.succeeded, f"write {number} has ended with {ask.error}"


def _go_on_without_a(stage: Stage) -> None:
    """Whoever is elected now would write over what only A has."""
    stage.enter(C)
    stage.run(ELECTIONS_S)
    for me in stage.players:
        if stage[me].is_leader:
            stage.write(me, "later")
    stage.run(0.3)


def _replace(stage: Stage, former: NodeId) -> None:
    """By D, once A is back."""
    del stage.disks[former]
    stage.enter(A)
    stage.enter(D)
    stage.run(ELECTIONS_S)
    (leader,) = (stage[me] for me in stage.players if stage[me].is_leader)
    for change, node in ((leader.remove_voter, former), (leader.add_voter, D)):
        change(node, ask := Ask())
        stage.run(1.0)
        assert ask.succeeded, f"the change of {node} has ended with {ask.error}"


def one_bad_bit(*, in_segment: bool) -> bool:
    """C is away while A and B acknowledge writes. The power goes, and a bit of one write flips at B. B and C start
    first. Returns whether B found itself damaged."""
    stage = _three_with_c_away()
    _acknowledge_writes(stage)
    for _ in range(max(JOURNAL_BLOCKS) // 2 if in_segment else 0):  # until the journal has rolled
        stage.write(A, "more")
        stage.run(STEP_S)
    stage.crash(A, B)
    files, value = stage.disks[B].directory.files, f"value-{WRITES - 2}-kept".encode()
    name, data = next(
        (name, data)
        for name, data in files.contents().items()
        if name.startswith(SEGMENT if in_segment else JOURNAL) and value in data
    )
    files.damage(name, with_bit_flipped(data, data.index(value), 0))
    with suppress(Damaged):
        stage.enter(B)
    is_damaged = B not in stage.players
    _go_on_without_a(stage)
    if is_damaged:
        _replace(stage, B)
    stage.reckon()
    return is_damaged


def put_back() -> bool:
    """C is away while A and B acknowledge writes. B's directory is put back to before them, which its files cannot
    show. B hears from A once, and then A stops. Returns whether B found itself damaged."""
    stage = _three_with_c_away()
    return _put_back_behind_writes(stage, deepcopy((stage.disks[B].directory.files, stage.disks[B].durable)))


def _put_back_behind_writes(stage: Stage, earlier: tuple[MemoryFiles, Durable]) -> bool:
    _acknowledge_writes(stage)
    stage.crash(B)
    stage.disks[B].directory.files, stage.disks[B].durable = earlier
    stage.enter(B)
    stage.run(HEARTBEAT_S, A)
    try:
        stage.deliver(A, B, 1)
    except Damaged:
        stage.crash(B)
    is_damaged = B not in stage.players
    stage.crash(A)
    _go_on_without_a(stage)
    if is_damaged:
        _replace(stage, B)
    stage.reckon()
    return is_damaged


def put_back_to_a_longer_log() -> bool:
    """B has led, with entries that nobody else got. A leads the next term, and B acknowledges fewer. Then B's directory
    is put back to that longer log, so only its term can show it. Returns whether B found itself damaged."""
    stage = Stage(A, B, C, new_disk=partial(FileDisk, rng=random.Random(0)))
    stage.elect(B, A, C)
    stage.run(0.3)
    for _ in range(2 * WRITES):
        stage.write(B, "alone")
    stage.turn(B)
    earlier = deepcopy((stage.disks[B].directory.files, stage.disks[B].durable))
    stage.crash(B)
    stage.elect(A, C)
    stage.crash(C)
    stage.enter(B)
    stage.run(0.3)
    return _put_back_behind_writes(stage, earlier)


def segment_lost_within_a_roll() -> int:
    """A roll that frees a segment ends at each of its operations, and the new segment is lost. Unless the journal has
    begun its generation, the log is still what it was. Returns how often that was so."""
    met = 0
    for operations in range(ROLL_OPERATIONS_MAX):
        files = new_directory(b"a", 1, 16 * BLOCK_BYTES)
        storage = storage_on(files)
        storage.found_group(1, [A])
        before, contents = twin_of(storage), files.contents()
        storage.group(1).append(Entry(NO_OP * RECORD_BYTES_MAX, 2, 0))
        files.crash_after(operations)
        with suppress(Crash):
            storage.commit()
        files.crash_after(None)
        if f"{SEGMENT}2" in files.contents() and files.contents()[JOURNAL] == contents[JOURNAL]:
            files.damage(f"{SEGMENT}2", None)
            try:
                met += twin_of(storage_on(files)) == before
            except Damaged as error:
                raise Violation(f"a segment that nothing depends on yet is missed: {error.what}") from error
    return met
