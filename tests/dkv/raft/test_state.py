"""When the state is written, slice by slice, and what is forgotten behind it."""

from dataclasses import replace
from itertools import pairwise
from unittest.mock import Mock

import pytest

from dkv.config import _raft_options
from dkv.kv.state_machine import KeyValue
from dkv.raft.configuration import encode_change
from dkv.raft.contracts import CheckpointCorrupt, CheckpointHeader, DiskFull, Entry
from dkv.raft.messages import SnapshotChunk, SnapshotPull
from dkv.raft.options import CHECKPOINT_LAG_MAX, Options, shared, staggered
from dkv.raft.state import Checkpointing, State, spare_entries
from dkv.raft.storage.recovery import recovery_point
from tests.dkv.raft.doubles import A, B, Background, C, D, entries_of, log_of
from tests.sim.disk import Disk, MemoryCheckpoint, MemoryWriter

OPTIONS = replace(Options(), checkpoint_entries=8, checkpoint_bytes=1 << 20, keep_entries=0, keep_bytes=1 << 20)
LAST = 11
"""Of the log; entries 2 .. 9 take four bytes each, 10 and 11 five."""


class Machine:
    """Freezes into ``blocks``; ``closed``: how often that was ended before its end; ``unready``: steps before it."""

    def __init__(self, *blocks):
        self.blocks, self.closed, self.unready, self.size_bytes, self.count = blocks, 0, 0, 0, 0

    def prepare(self):
        self.unready -= 1
        return self.unready < 0

    def freeze(self):
        try:
            yield from self.blocks
        except GeneratorExit:
            self.closed += 1
            raise


class Stand:
    """A log of ``last`` entries, all applied, and a machine of two blocks."""

    def __init__(self, *, last=LAST, index=0, disk=None, checkpoints=(), **changes):
        self.disk = disk or Disk((A, B, C))
        for known in checkpoints:
            header = CheckpointHeader("c", 1, *entries_of(1, 1, first=known - 1), (A, B, C))
            self.disk.durable.checkpoints[known] = MemoryCheckpoint(header, [b"old"])
        self.log = log_of(*[1] * (last - 1), disk=self.disk)
        self.log.set_commit_index(last)
        self.background, self.machine = Background(), Machine(b"one", b"two")
        options = replace(OPTIONS, **changes)
        self.checkpointing = Checkpointing(self.log, self.disk, options, self.background, index, "c", 1)

    def step(self, times=1, applied=None):
        for _ in range(times):
            self.checkpointing.step(applied or self.log.last_index, self.machine)
        self.disk.commit()

    def checkpoint(self, applied=LAST):
        """One, from its beginning to its end."""
        self.step(4, applied)
        self.background.run()
        self.disk.commit()

    @property
    def indexes(self):
        return sorted(self.disk.durable.checkpoints)


@pytest.mark.parametrize(
    ("index", "applied", "changes", "due"),
    [
        pytest.param(0, 9, {}, True, id="enough entries"),
        pytest.param(0, 8, {}, False, id="one entry too few"),
        pytest.param(3, 11, {}, True, id="enough entries since the last"),
        pytest.param(4, 11, {}, False, id="one too few since the last"),
        pytest.param(0, 9, {"checkpoint_lag": 0.25}, False, id="one entry too few for a node that comes later"),
        pytest.param(0, 10, {"checkpoint_lag": 0.125}, True, id="enough entries for one that comes later"),
        pytest.param(0, 5, {"checkpoint_bytes": 44}, True, id="enough bytes"),
        pytest.param(0, 5, {"checkpoint_bytes": 44, "checkpoint_lag": 0.25}, False, id="too few bytes for a later one"),
        pytest.param(0, 5, {"checkpoint_bytes": 32, "checkpoint_lag": 0.25}, True, id="enough bytes for a later one"),
        pytest.param(0, 5, {"checkpoint_bytes": 45}, False, id="one byte too few"),
        pytest.param(3, 5, {"checkpoint_bytes": 30, "keep_bytes": 14}, True, id="bytes beyond the kept tail"),
        pytest.param(3, 5, {"checkpoint_bytes": 30, "keep_bytes": 15}, False, id="the kept tail does not count again"),
        pytest.param(5, 5, {"checkpoint_bytes": 0, "keep_bytes": 0}, False, id="nothing new"),
        pytest.param(0, 1, {"checkpoint_bytes": 0}, False, id="nothing applied"),
    ],
)
def test_a_checkpoint_starts_once_the_log_reaches_the_entry_or_byte_threshold(index, applied, changes, due):
    stand = Stand(index=index, **changes)
    stand.step(applied=applied)
    assert stand.checkpointing.is_writing is due


@pytest.mark.parametrize(
    ("keys", "size_bytes", "spare"),
    [(0, 0, 0), (8000, 80_000_000, 122_666), (4_000_000, 500_000_000, 1_250_000), (1000, 10**9, 350_333)],
)
def test_a_larger_state_allows_more_log_entries_between_checkpoints(keys, size_bytes, spare):
    assert spare_entries(100_000, keys, size_bytes) == spare


@pytest.mark.parametrize(("in_file", "due"), [({"keep_entries": 5}, False), ({"checkpoint_entries": 100_000}, True)])
def test_an_explicitly_configured_checkpoint_entry_threshold_is_not_scaled_up_for_a_large_state(in_file, due):
    stand = Stand(checkpoint_scaling=_raft_options("", in_file).checkpoint_scaling)
    stand.machine.size_bytes = 80_000_000
    stand.step()
    assert stand.checkpointing.is_writing is due


@pytest.mark.parametrize(
    ("written_bytes", "size_bytes", "due"), [(10**8, 4 * 10**7, True), (10**8, 6 * 10**7, False), (10**5, 0, False)]
)
def test_a_checkpoint_is_due_when_a_large_state_has_halved(written_bytes, size_bytes, due):
    stand = Stand(index=LAST - 1)
    stand.checkpointing.written_bytes, stand.machine.size_bytes = written_bytes, size_bytes
    stand.step()
    assert stand.checkpointing.is_writing is due


@pytest.mark.parametrize(("share", "given_bytes", "due"), [(0.5, 1, False), (0.25, 1, True), (0.25, 45, False)])
def test_a_small_log_budget_triggers_earlier_checkpoints_down_to_the_configured_minimum_size(share, given_bytes, due):
    stand = Stand(checkpoint_bytes=given_bytes)
    stand.checkpointing.written_bytes = stand.machine.size_bytes = 160
    stand.checkpointing.log_share = share
    stand.step(applied=5)
    assert stand.checkpointing.is_writing is due


@pytest.mark.parametrize(
    ("share_bytes", "given", "is_kept"), [(2000, {}, True), (500, {}, False), (500, {"catch_up_bytes": 2000}, True)]
)
def test_the_log_kept_for_lagging_followers_exceeds_its_memory_budget_only_if_configured_to(
    share_bytes, given, is_kept
):
    stand = Stand(catch_up_bytes_min=_raft_options("file", given).catch_up_bytes_min)
    stand.checkpointing.catch_up_bytes_max = share_bytes
    stand.checkpointing.catch_up.sent(B, SnapshotChunk(1, 3, 0, 9, b"x"), 0, 0.0)
    stand.checkpoint()
    assert stand.log.first_index == (3 if is_kept else LAST - 1)
    assert bool(stand.checkpointing.catch_up_bytes) is is_kept


def test_a_former_leader_stops_keeping_log_for_lagging_followers_when_it_installs_a_snapshot():
    stand = Stand()
    stand.checkpointing.catch_up.sent(B, SnapshotChunk(1, 3, 0, 9, b"x"), 0, 0.0)
    stand.checkpoint()
    assert stand.checkpointing.catch_up_bytes
    stand.checkpointing.installed(LAST + 10)
    assert not stand.checkpointing.catch_up_bytes


@pytest.mark.parametrize(("is_short", "blocks"), [(False, 2), (True, 4)])
def test_a_checkpoint_writes_more_blocks_per_step_while_memory_is_short(is_short, blocks):
    stand = Stand(append_bytes=200, window_bytes=200)
    stand.machine.blocks = left = iter([bytes(100)] * 10)
    stand.checkpointing.is_short_of_memory = is_short
    stand.step()
    stand.log.append(Entry(bytes(100), LAST + 1, 1))
    stand.step()
    assert len(list(left)) == 10 - blocks


def test_deleting_a_large_recently_written_value_triggers_exactly_one_checkpoint():
    stand = Stand(checkpoint_entries=100, checkpoint_bytes=10**7, last=LAST - 4)
    for entry in (Entry(bytes(3 * 10**6), LAST - 3, 1), *entries_of(1, 1, 1, first=LAST - 2)):
        stand.log.append(entry)
    stand.log.set_commit_index(LAST)
    stand.machine.size_bytes = 3 * 10**6
    stand.step()
    assert not stand.checkpointing.is_writing
    stand.machine.size_bytes = 10**5
    stand.checkpoint(applied=LAST - 1)
    stand.step()
    assert (stand.indexes, stand.checkpointing.is_writing) == ([LAST - 1], False)


@pytest.mark.parametrize(
    ("written_bytes", "size_bytes", "first"), [(0, 29, 4), (0, 0, 10), (10**8, 0, 10), (10**8, 13, 8)]
)
def test_a_small_state_keeps_fewer_log_entries_after_a_checkpoint(written_bytes, size_bytes, first):
    stand = Stand(keep_entries=100, keep_bytes=29)
    stand.checkpointing.written_bytes, stand.machine.size_bytes = written_bytes, size_bytes
    stand.checkpoint()
    assert stand.log.first_index == first


@pytest.mark.parametrize(
    ("job_bytes", "history_bytes", "later_entries", "due"),
    [
        pytest.param(300_000, 0, 2, False, id="a small job is not worth the flushes"),
        pytest.param(800_000, 0, 2, True, id="a large one is"),
        pytest.param(800_000, 0, 1, False, id="not while the checkpoint's header would hold it"),
        pytest.param(800_000, 400_000, 2, False, id="not if history and ids take as much"),
    ],
)
def test_a_delete_triggers_a_checkpoint_only_if_the_checkpoint_would_free_enough_space(
    job_bytes, history_bytes, later_entries, due
):
    of_one = shared(Options(), 32)
    stand = Stand(checkpoint_bytes=of_one.checkpoint_bytes, keep_bytes=of_one.keep_bytes)
    stand.machine = Machine(bytes(history_bytes), b"")
    stand.checkpoint()
    stand.log.append(Entry(bytes(job_bytes), LAST + 1, 1))
    stand.machine.size_bytes = job_bytes
    stand.step()
    for entry in entries_of(*[1] * later_entries, first=LAST + 2):
        stand.log.append(entry)
    stand.machine.size_bytes = 0
    stand.step()
    assert (stand.indexes, stand.checkpointing.is_writing) == ([LAST], due)


@pytest.mark.parametrize(("groups", "left_bytes", "is_freed"), [(32, 0, True), (32, 10**6, False), (1, 0, False)])
def test_a_checkpoint_is_rewritten_if_its_header_still_holds_a_large_deleted_value(groups, left_bytes, is_freed):
    of_one = shared(Options(), groups)
    stand = Stand(checkpoint_bytes=of_one.checkpoint_bytes, keep_bytes=of_one.keep_bytes, last=LAST - 2)
    for entry in (Entry(bytes(10**6), LAST - 1, 1), Entry(b"\0delete", LAST, 1)):
        stand.log.append(entry)
    stand.log.set_commit_index(LAST)
    stand.machine.size_bytes, stand.checkpointing.wanted_index = left_bytes, LAST
    stand.checkpoint()
    assert stand.checkpointing.has_large_base(LAST, left_bytes) == is_freed
    stand.log.append(Entry(b"\0clock", LAST + 1, 1))
    assert not stand.checkpointing.has_large_base(LAST + 1, left_bytes)
    stand.step()
    assert (stand.indexes, stand.checkpointing.is_writing) == ([LAST], is_freed)


def test_entries_in_a_checkpoints_header_do_not_count_towards_the_next_checkpoint_threshold():
    stand = Stand(checkpoint_bytes=1000, keep_bytes=0, last=LAST - 2)
    for index in (LAST - 1, LAST):
        stand.log.append(Entry(bytes(600), index, 1))
    stand.log.set_commit_index(LAST)
    stand.checkpoint()
    for index, is_due in ((LAST + 1, False), (LAST + 2, True)):
        stand.log.append(Entry(bytes(600), index, 1))
        stand.step()
        assert stand.checkpointing.is_writing == is_due


def test_startup_finishes_an_interrupted_log_trim_and_trims_no_further():
    stand = Stand(index=8, checkpoints=(8,), keep_entries=4)
    for _ in range(2):
        stand.checkpointing.finish_trim()
        stand.disk.commit()
        assert stand.disk.durable.entries[0].index == 4
        stand.log.append(Entry(b"later", stand.log.last_index + 1, 1))


def state_on(stand):
    stand.disk.commit()
    return State(
        cluster="c",
        group=1,
        log=stand.log,
        start=recovery_point(stand.disk.load(), stand.disk.headers()),
        checkpoints=stand.disk,
        new_machine=KeyValue,
        load_machine=lambda blocks: KeyValue(),
        options=OPTIONS,
        background=stand.background,
        send=print,
    )


@pytest.mark.parametrize(
    ("pulls", "error", "is_rewritten"),
    [
        pytest.param(1, CheckpointCorrupt("bad block"), False, id="sent once"),
        pytest.param(2, CheckpointCorrupt("bad block"), True, id="damaged"),
        pytest.param(2, None, False, id="intact"),
        pytest.param(2, DiskFull("no room"), False, id="not checked for lack of space"),
    ],
)
def test_a_checkpoint_that_was_sent_twice_is_verified_and_rewritten_only_if_damaged(pulls, error, is_rewritten):
    stand = Stand(index=8, checkpoints=(8,))
    state = state_on(stand)
    stand.disk.open(8).blocks = Mock(return_value=[b"old"], side_effect=error)
    for _ in range(pulls):
        state.serve(B, SnapshotPull(1, 0, 0), 1, 0.0)
    assert len(stand.background.jobs) == pulls - 1
    if stand.background.jobs:
        stand.background.run()
    assert (state.has_bad_checkpoint, state.repairs) == (is_rewritten, int(is_rewritten))


@pytest.mark.parametrize(("is_short", "steps_left"), [(False, 49), (True, 0)])
def test_a_replaced_state_is_freed_faster_while_memory_is_short(is_short, steps_left):
    state = state_on(Stand(index=8, checkpoints=(8,)))
    state.limit_log(0.5, 0, is_short=is_short)
    steps = iter([None] * 50)
    state._retiring.append(steps)
    state.after_commit(8, short_of_room=False)
    assert len([*steps]) == steps_left


def test_a_replica_finishes_an_interrupted_log_trim_right_after_restarting():
    stand = Stand(index=8, checkpoints=(8,))
    state = state_on(stand)
    assert stand.log.first_index == 0
    state.after_commit(8, short_of_room=False)
    assert stand.log.first_index == 7


def test_the_checkpoints_of_different_nodes_are_staggered():
    for count in (3, 5, 7):
        lags = sorted(staggered(Options(), f"n{number}").checkpoint_lag for number in range(1, count + 1))
        assert 0 <= lags[0] < lags[-1] <= CHECKPOINT_LAG_MAX
        assert min(b - a for a, b in pairwise(lags)) > CHECKPOINT_LAG_MAX / count / 2
    assert staggered(replace(Options(), checkpoint_lag=0.1), "n1").checkpoint_lag == 0.1


@pytest.mark.parametrize(("applied", "due"), [(30, False), (31, True)])
def test_entries_in_an_installed_snapshots_header_do_not_trigger_another_checkpoint(applied, due):
    stand = Stand(checkpoint_bytes=0)
    stand.log.reset(entries_of(2, 2, first=29), (A, B, C))
    stand.log.append(*entries_of(2, first=31))
    stand.step(applied=applied)
    assert stand.checkpointing.is_writing is due


def test_the_state_is_prepared_in_steps_before_it_is_frozen_for_a_checkpoint():
    stand = Stand()
    stand.machine.unready = 2
    stand.step(2)
    assert (stand.checkpointing.is_writing, stand.machine.unready) == (True, 0)
    assert stand.disk.durable.checkpoints == {}
    stand.checkpoint()
    assert stand.indexes == [LAST]


def test_abort_cancels_a_checkpoint_that_is_still_being_prepared():
    stand = Stand()
    stand.machine.unready = 2
    stand.step()
    stand.checkpointing.abort()
    assert not stand.checkpointing.is_writing


def test_a_large_state_is_not_checkpointed_until_the_log_reaches_half_its_size():
    stand = Stand(checkpoint_entries=1 << 30, checkpoint_bytes=44, keep_bytes=0)
    stand.machine.blocks = [b"x" * 2000]
    stand.step(3)
    stand.background.run()
    for entry in entries_of(*[1] * 100, first=LAST + 1):
        stand.log.append(entry)
    stand.step()
    assert 44 < stand.log.size_bytes < 1000
    assert not stand.checkpointing.is_writing


def test_a_checkpoint_is_written_one_block_at_a_time_and_flushed_in_the_background():
    stand = Stand()
    assert not stand.checkpointing.is_writing
    for _ in range(3):
        stand.step()
        assert stand.checkpointing.is_writing
    stand.step()
    assert (stand.checkpointing.is_writing, stand.checkpointing.index) == (False, 0)
    stand.step(5)
    assert (stand.indexes, len(stand.background.jobs)) == ([], 1), "the next one waits for the flush"
    stand.background.run()
    assert (stand.indexes, stand.checkpointing.index) == ([LAST], LAST)
    assert list(stand.disk.open(LAST).blocks()) == [b"one", b"two"]


def test_a_checkpoint_header_reflects_the_applied_index_not_later_log_entries():
    stand = Stand()
    stand.log.append(Entry(encode_change("add", D), LAST + 1, 1))
    stand.checkpoint(applied=LAST)
    expected = CheckpointHeader("c", 1, *entries_of(1, 1, first=LAST - 1), (A, B, C))
    assert stand.disk.open(LAST).header == expected
    assert stand.log.voters == (A, B, C, D)


def test_a_checkpoint_completes_while_new_entries_are_being_applied():
    stand = Stand()
    stand.step(2)
    for entry in entries_of(*[1] * 20, first=LAST + 1):
        stand.log.append(entry)
    stand.step(2)
    stand.background.run()
    assert stand.indexes == [LAST]


@pytest.mark.parametrize(
    ("keep_entries", "keep_bytes", "first"),
    [
        pytest.param(0, 1 << 20, 7, id="no tail: the two base entries stay"),
        pytest.param(3, 1 << 20, 7, id="the log beyond the checkpoint is tail enough"),
        pytest.param(6, 1 << 20, 5, id="a tail by count"),
        pytest.param(6, 4 * 9, 6, id="a tail by bytes, without the entry that exceeds them"),
        pytest.param(6, 0, 7, id="no bytes: the two base entries stay"),
        pytest.param(1 << 30, 1 << 20, 0, id="everything"),
    ],
)
def test_a_checkpoint_trims_the_log_except_for_the_configured_tail(keep_entries, keep_bytes, first):
    stand = Stand(keep_entries=keep_entries, keep_bytes=keep_bytes, checkpoint_entries=7)
    stand.checkpoint(applied=8)
    assert (stand.log.first_index, stand.log.last_index) == (first, LAST)
    assert stand.disk.durable.entries == stand.log.entries
    assert {stand.log.term_at(7), stand.log.term_at(8)} == {1}, "what the checkpoint ends with"


@pytest.mark.parametrize(("entry_bytes", "turns"), [(1, 101), (50, 11), (5000, 6)])
def test_a_checkpoint_is_written_faster_while_the_log_grows_quickly(entry_bytes, turns):
    stand = Stand(append_bytes=200)
    stand.machine = Machine(*[bytes(10)] * 100)
    stand.step()
    for _ in range(turns):
        assert stand.checkpointing.is_writing
        stand.log.append(Entry(bytes(entry_bytes), stand.log.last_index + 1, 1))
        stand.step()
    assert not stand.checkpointing.is_writing


def test_a_new_checkpoint_discards_only_checkpoints_with_a_lower_index():
    """Two orders to keep only one checkpoint may overtake each other, and the older one would delete the newest."""
    stand = Stand(index=5, checkpoints=(4, 5, 30), checkpoint_entries=6)
    stand.checkpoint()
    assert stand.indexes == [4, 5, LAST, 30], "in the background"
    stand.background.run()
    assert stand.indexes == [LAST, 30]


@pytest.mark.parametrize("blocks_taken", [0, 1, 2])
def test_an_aborted_checkpoint_leaves_no_file_or_background_job(blocks_taken):
    stand = Stand()
    stand.step(1 + blocks_taken)
    stand.checkpointing.abort()
    assert not stand.checkpointing.is_writing
    assert stand.machine.closed == (1 if blocks_taken else 0), "a freeze that ran was ended"
    assert (stand.indexes, stand.background.jobs) == ([], [])
    stand.checkpoint()
    assert stand.indexes == [LAST]


def test_an_installed_snapshot_is_the_newest_checkpoint():
    stand = Stand(index=3, checkpoints=(3, 30, 40))
    stand.step(2)
    stand.checkpointing.installed(30)
    assert (stand.checkpointing.index, stand.checkpointing.is_writing) == (30, False)
    stand.background.run()
    assert stand.indexes == [30, 40]


@pytest.mark.parametrize("applied", [8, LAST], ids=["at the same index", "at a later index"])
def test_a_damaged_checkpoint_is_replaced_exactly_once(applied):
    stand = Stand(index=8, checkpoints=(8,))
    stand.checkpointing.is_bad = True
    stand.step(4, applied)
    assert stand.checkpointing.is_bad, "the replacement is not durable yet"
    stand.background.run()
    assert (stand.checkpointing.is_bad, stand.checkpointing.index) == (False, applied)
    assert list(stand.disk.open(applied).blocks()) == [b"one", b"two"]
    stand.step(applied=applied)
    assert not stand.checkpointing.is_writing


@pytest.mark.parametrize("is_bad", [False, True])
def test_a_checkpoint_that_a_snapshot_overtook_does_not_change_whether_the_snapshot_counts_as_damaged(is_bad):
    stand = Stand(checkpoints=(30,))
    stand.step(4)
    stand.checkpointing.installed(30)
    stand.checkpointing.is_bad = is_bad
    stand.background.run()
    assert stand.checkpointing.is_bad is is_bad


def test_a_checkpoint_flush_that_ends_after_a_snapshot_install_changes_nothing():
    stand = Stand(checkpoints=(30,))
    stand.step(4)
    stand.checkpointing.installed(30)
    stand.log.reset(entries_of(2, 2, first=29), (A, B, C))
    stand.background.run()
    assert (stand.checkpointing.index, stand.log.first_index) == (30, 29)


class FullDisk(Disk):
    """Refuses at ``moment``."""

    def __init__(self, moment):
        super().__init__((A, B, C))
        self.moment, self.aborted = moment, 0

    def create(self, header):
        if self.moment == "create":
            raise DiskFull("no room")
        return FullWriter(self, header)


class FullWriter(MemoryWriter):
    def __init__(self, disk, header):
        super().__init__(disk.durable, header)
        self._disk = disk

    def add(self, block):
        if self._disk.moment == "add":
            raise DiskFull("no room")
        super().add(block)

    def finish(self):
        if self._disk.moment == "finish":
            raise DiskFull("no room")
        super().finish()

    def abort(self):
        self._disk.aborted += 1


@pytest.mark.parametrize("moment", ["create", "add", "finish"])
def test_a_checkpoint_that_hits_a_full_disk_keeps_the_log_and_is_retried_later(moment):
    disk = FullDisk(moment)
    stand = Stand(disk=disk)
    stand.step(2 if moment != "finish" else 4)
    for _ in list(stand.background.jobs):
        stand.background.run()
    assert (stand.checkpointing.is_writing, stand.indexes, stand.log.first_index) == (False, [], 0)
    assert disk.aborted == (1 if moment == "add" else 0)
    disk.moment = None
    stand.step(500)
    assert (stand.checkpointing.is_writing, stand.background.jobs) == (False, [])
    for _ in range(600):
        stand.step()
        if stand.checkpointing.is_writing:
            break
    stand.step(3)
    stand.background.run()
    assert stand.indexes == [LAST]


def test_only_a_disk_full_error_is_ignored_while_old_checkpoints_are_deleted(monkeypatch):
    stand = Stand()
    stand.step(4)
    stand.background.run()
    (_, done) = stand.background.jobs.pop(0)
    done(DiskFull("no descriptor"))
    with pytest.raises(OSError, match="broken"):
        done(OSError("broken"))


def test_a_checkpoint_flush_error_other_than_disk_full_is_raised():
    stand = Stand()
    stand.step(4)
    _, done = stand.background.jobs.pop(0)
    with pytest.raises(OSError, match="broken"):
        done(OSError("broken"))


def test_deletes_on_a_nearly_full_disk_bring_the_next_checkpoint_forward():
    """The last one is as large as the state was: only a smaller one gives that room back."""
    stand = Stand(index=5)
    stand.checkpointing.written_bytes = stand.machine.size_bytes = 3200
    stand.checkpointing.step(7, stand.machine, short_of_room=True)
    stand.machine.size_bytes = 3000
    stand.checkpointing.step(7, stand.machine)
    assert not stand.checkpointing.is_writing, "nothing was deleted, or there is room"
    stand.checkpointing.step(7, stand.machine, short_of_room=True)
    assert stand.checkpointing.is_writing


def test_a_commit_on_a_full_disk_frees_space_by_aborting_the_unfinished_checkpoint():
    stand = Stand()
    stand.step(2)
    stand.checkpointing.make_room()
    assert (stand.checkpointing.is_writing, stand.checkpointing.found_no_room) == (False, True)
    assert stand.machine.closed == 1
    stand.step(10)
    assert not stand.checkpointing.is_writing, "not at once"
    stand.checkpointing.step(LAST, stand.machine, short_of_room=True)
    stand.checkpoint()
    assert (stand.indexes, stand.checkpointing.found_no_room) == ([LAST], False)
