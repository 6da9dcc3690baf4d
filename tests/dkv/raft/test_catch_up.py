"""A follower gets from a snapshot into the log although the leader writes many checkpoints meanwhile."""

from dataclasses import replace

import pytest

from dkv.raft.catch_up import CatchUp
from dkv.raft.messages import SnapshotChunk, decode
from dkv.raft.options import Options
from dkv.raft.status import CatchUpCounts
from tests.sim.stage import OPTIONS, STEP_S, A, Ask, B, C, D, Stage, with_checkpoints


def flood(stage, steps):
    for _ in range(steps):
        for key in "abc":
            stage.write(A, key, padding=100)
        stage.run(STEP_S)


def returning(**changes):
    """C has begun to pull a snapshot from A, which takes far longer than from one checkpoint to the next."""
    stage = Stage(A, B, C, options=with_checkpoints(snapshot_chunk_bytes=400, **changes))
    stage.elect(A, B, C)
    stage.crash(C)
    for number in range(100):
        stage.write(A, f"k{number}", padding=200)
    flood(stage, 20)
    stage.enter(C)
    flood(stage, 30)
    assert stage[C].status().is_receiving
    return stage


def entries_kept(stage):
    return stage[A].status().last_index - stage[A].status().first_index


def test_a_follower_catches_up_under_heavy_writes_and_the_log_is_then_trimmed():
    stage = returning()
    flood(stage, 200)
    assert stage[A].applied_index - stage[C].applied_index < 20
    assert entries_kept(stage) < 60
    stage.reckon()


def test_entries_kept_for_a_catching_up_follower_are_trimmed_after_it_crashes():
    stage = returning(snapshot_idle_s=1)
    stage.crash(C)
    assert entries_kept(stage) > 80
    stage.run(1.1)
    assert entries_kept(stage) < 30


@pytest.mark.parametrize("is_short", [False, True])
def test_a_follower_that_is_short_of_memory_trims_its_log_before_it_loads_a_snapshot(is_short):
    options = replace(OPTIONS, checkpoint_entries=1000, checkpoint_bytes=40_000, keep_entries=0)
    stage = Stage(A, B, C, options=replace(options, snapshot_chunk_bytes=1_000_000))
    stage.elect(A, B, C)
    flood(stage, 40)
    stage.run(0.5)
    stage.crash(C)
    flood(stage, 5)
    for node in (A, B):
        stage[node].state.want_checkpoint(stage[node].applied_index)
    stage.run(0.5)
    stage.enter(C)
    stage[C].state.limit_log(0.5, 0, is_short=is_short)
    receiver = stage[C].state._receiver
    load = receiver._load
    logs_bytes = []
    receiver._load = lambda blocks: logs_bytes.append(stage[C].log.size_bytes) or load(blocks)
    stage.run(2)
    assert [size_bytes < 1000 for size_bytes in logs_bytes] == [is_short]
    assert stage[C].applied_index == stage[A].applied_index
    stage.reckon()


def test_a_learner_whose_send_window_fills_is_not_sent_entries_twice():
    stage = Stage(A, B, C, options=replace(OPTIONS, window_bytes=800))
    stage.elect(A, B, C)
    flood(stage, 50)
    stage.enter(D)
    stage[A].add_voter(D, added := Ask())
    matches = [stage.run(STEP_S) or stage[A].status().peers[D].match_index for _ in range(100)]
    assert added.succeeded
    assert any(0 < each < 100 for each in matches)
    assert stage.bytes_sent[A, D] < 1.5 * stage.bytes_sent[A, B]


def test_entries_held_back_by_a_full_send_window_are_sent_next_without_a_gap():
    """Replies arrive one at a time. Those to heartbeats confirm nothing new."""
    stage = Stage(A, B, C, options=replace(OPTIONS, window_bytes=800))
    stage.elect(A, B, C)
    stage.run(0.2)
    stage.stall((C, A))
    flood(stage, 30)
    for _ in range(15):
        stage.deliver(C, A, 1)
        stage.run(0.25)
        assert not any(decode(reply).reset for reply in stage.wires[C, A])
    stage.reckon(2)


def test_adding_a_learner_does_not_time_out_while_it_downloads_a_snapshot():
    stage = Stage(A, B, C, options=with_checkpoints(snapshot_chunk_bytes=400, learner_patience_s=0.5))
    stage.elect(A, B, C)
    for number in range(300):
        stage.write(A, f"k{number}", padding=200)
    flood(stage, 50)
    stage.run(5)
    stage.enter(D)
    stage[A].add_voter(D, added := Ask())
    stage.run(0.7)
    arrived_bytes, size_bytes = stage[D].status().snapshot_progress_bytes
    assert 0 < arrived_bytes < size_bytes
    stage.run(10)
    assert added.succeeded


@pytest.mark.slow
def test_the_log_kept_for_a_lagging_follower_is_capped_at_the_configured_size():
    stage = returning(catch_up_bytes=100_000)
    stage.isolate(C)
    sizes = [flood(stage, 10) or stage[A].status().log_bytes for _ in range(40)]
    assert 90_000 < max(sizes) < 110_000
    assert sizes[-1] < 10_000
    stage.reckon(10)


@pytest.mark.parametrize(
    ("offset", "grown_bytes", "took_s", "size_bytes"),
    [
        pytest.param(100, 0, 0.01, 100, id="a quiet log"),
        pytest.param(100, 200, 0.01, 700, id="faster than the log"),
        pytest.param(100, 900, 0.01, 1000, id="no larger than an append"),
        pytest.param(100, 900, 0.25, 160, id="as much as a slow link carries in time"),
        pytest.param(100, 0, 0.05, 300, id="a long link"),
        pytest.param(0, 900, 0.01, 100, id="a chunk that is asked for again"),
    ],
)
def test_the_next_snapshot_chunk_size_depends_on_log_growth_and_elapsed_time(offset, grown_bytes, took_s, size_bytes):
    catch_up = CatchUp(Options(snapshot_chunk_bytes=100, append_bytes=1000))
    catch_up.sent(C, SnapshotChunk(1, 20, 0, 9000, bytes(100)), 500, 0.0)
    assert catch_up.chunk_bytes(C, offset, 500 + grown_bytes, took_s) == size_bytes


@pytest.mark.parametrize(
    ("trip_s", "link_mb_per_s", "least_mb_per_s"),
    [(0.15, 1000, 20), (0.15, 30, 10), (0.15, 5, 2), (0.001, 10, 9), (0.001, 2, 1.9), (0.001, 0.5, 0.45)],
)
def test_snapshot_chunks_fill_a_high_latency_link_without_clogging_a_slow_one(trip_s, link_mb_per_s, least_mb_per_s):
    options, offset, now = Options(), 0, 0.0
    catch_up = CatchUp(options)
    for _ in range(40):
        size_bytes = catch_up.chunk_bytes(C, offset, 0, now)
        assert (size_bytes - options.snapshot_chunk_bytes) / link_mb_per_s / 1e6 <= options.heartbeat_s
        catch_up.sent(C, SnapshotChunk(1, 20, offset, 10**9, bytes(size_bytes)), 0, now)
        offset, now = offset + size_bytes, now + trip_s + size_bytes / link_mb_per_s / 1e6
    assert offset / now / 1e6 > least_mb_per_s


@pytest.mark.parametrize(("trip_s", "bytes_per_s", "kib"), [(0.001, 125e3, range(64, 100)), (0.6, 1e9, [256])])
def test_snapshot_chunks_shrink_on_low_bandwidth_but_not_on_high_latency(trip_s, bytes_per_s, kib):
    catch_up, offset, now = CatchUp(Options()), 0, 0.0
    for _ in range(10):
        size_bytes = catch_up.chunk_bytes(C, offset, 0, now)
        catch_up.sent(C, SnapshotChunk(1, 20, offset, 10**9, bytes(size_bytes)), 0, now)
        offset, now = offset + size_bytes, now + trip_s + size_bytes / bytes_per_s
    assert size_bytes // 1024 in kib


@pytest.mark.parametrize("is_sender_dead", [False, True])
def test_a_follower_abandons_a_snapshot_that_appends_have_made_unnecessary(is_sender_dead):
    stage = Stage(A, B, C, options=with_checkpoints(snapshot_idle_s=2))
    stage.elect(A, B, C)
    flood(stage, 30)
    if is_sender_dead:
        stage.crash(B)
    follower = stage[C]
    follower.state.need(B if is_sender_dead else A, follower.term, follower._clock.now())
    stage.run(1)
    assert follower.status().is_receiving
    stage.run(3)
    assert not follower.status().is_receiving
    flood(stage, 30)
    stage.reckon()


def test_a_leader_reports_a_follower_as_lagging_while_the_snapshot_transfer_is_stalled():
    stage = returning()
    stage[A].state._sender.answer = lambda *_: None
    stage.run(70)
    assert stage[A].status().stragglers == (C,)
    del stage[A].state._sender.answer
    stage.run(10)
    assert stage[A].status().stragglers == ()


def test_catch_up_counters_record_short_appends_and_full_send_windows_for_a_lagging_follower():
    stage = Stage(A, B, C, options=replace(OPTIONS, append_bytes=1, window_bytes=800))
    stage.elect(A, B, C)
    stage.write(A, "larger than an append", padding=500)
    stage.run(0.5)
    assert {stage[me].status().catch_up for me in (A, B, C)} == {CatchUpCounts(0, 0, 0)}
    stage.crash(C)
    flood(stage, 10)
    stage.enter(C)
    stage.run(1.0)
    assert stage[C].status().catch_up.short_appends >= 3
    assert stage[A].status().catch_up.full_windows >= 1
    stage.reckon()


def test_an_interrupted_snapshot_transfer_is_counted_as_retried_only_once():
    stage = returning()
    assert stage[C].status().catch_up.retried_snapshots == 0
    for _ in range(2):
        stage.relink(A, C)
        stage.relink(C, A)
        stage.run(1.3)
    stage.reckon()
    assert stage[C].status().catch_up.retried_snapshots == 1
