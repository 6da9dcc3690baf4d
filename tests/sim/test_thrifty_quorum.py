"""A busy leader leaves followers out of its rounds, and nobody waits long for that."""

from dataclasses import replace

import pytest

from dkv.raft.host import _is_of_durable_term
from dkv.raft.messages import AppendReply, HigherTerm, ReadProbe, decode
from tests.sim.stage import OPTIONS, A, Ask, B, C, D, E, Stage

ROUND_S = 0.001
ASKS = pytest.mark.parametrize("ask", [Stage.write, Stage.read])


def round_of(stage, ask=Stage.write, gap_s=ROUND_S):
    """One request at A, to its end: who was addressed for it."""
    stage.time += gap_s
    before, asked = dict(stage.bytes_sent), ask(stage, A, "k")
    stage.turn(A)
    stage.talk(*stage.players)
    stage.talk(*stage.players)
    assert asked.succeeded
    return {node for node in stage.voters[1:] if stage.bytes_sent[A, node] > before[A, node]}


def busy(ask=Stage.write, voters=(A, B, C), options=OPTIONS):
    stage = Stage(*voters, options=options)
    stage.elect(A, *voters[1:])
    stage.run(0.3)
    for _ in range(OPTIONS.busy_rounds + 2):
        round_of(stage, ask)
    return stage


@ASKS
@pytest.mark.parametrize("voters", [(A, B, C), (A, B, C, D), (A, B, C, D, E)], ids=len)
@pytest.mark.slow
def test_most_rounds_go_to_a_bare_majority(ask, voters):
    stage = busy(ask, voters)
    sizes = [len(round_of(stage, ask)) for _ in range(130)]
    assert set(sizes) == {len(voters) // 2, len(voters) - 1}
    assert sizes.count(len(voters) - 1) in (2, 3, 4)  # Beside reads, heartbeats go to all as well.
    stage.reckon()


@ASKS
def test_everybody_is_addressed_after_a_rest_or_if_it_is_turned_off(ask):
    off = busy(ask, options=replace(OPTIONS, spare_s=0))
    assert [round_of(off, ask) for _ in range(10)] == [{B, C}] * 10
    # One after the other, since the library has one clock in a process.
    stage = busy(ask, options=replace(OPTIONS, apply_s=0))
    stage.run(OPTIONS.heartbeat_s)
    assert [round_of(stage, ask) for _ in range(10)] == [{B, C}] * 10
    assert stage[B].applied_index == stage[C].applied_index == stage[A].applied_index


@ASKS
def test_a_follower_that_stalls_holds_up_one_round_until_the_timer(ask):
    stage = busy(ask)
    assert round_of(stage, ask) == {B}
    stage.isolate(B)
    asked = ask(stage, A, "k")
    stage.turn(A)
    stage.talk(A, B, C)
    assert not asked.ended
    assert stage[A].next_timer() <= stage.time + 0.02
    stage.time = stage[A].next_timer()
    stage.turn(A)
    stage.talk(A, B, C)
    assert asked.succeeded
    assert round_of(stage, ask) == {C}


def test_further_writes_do_not_prolong_the_wait_for_a_follower_that_stalls():
    stage = busy()
    while round_of(stage) != {B, C}:
        pass
    (needed,) = round_of(stage)
    stage.isolate(needed)
    began = stage.time
    for _ in range(4):
        stage.write(A, "k")
        stage.turn(A)
        assert stage[A].next_timer() <= began + 0.02
        stage.time += ROUND_S


def test_a_follower_that_dies_holds_up_no_write():
    stage = busy()
    asked = stage.write(A, "k")
    stage.turn(A)
    stage.crash(B)
    stage.turn(A)
    stage.talk(A, C)
    assert asked.succeeded


def test_all_are_level_soon_after_the_last_write():
    stage = busy(options=replace(OPTIONS, apply_s=0))
    assert stage[C].applied_index < stage[B].applied_index < stage[A].applied_index
    assert stage[A].next_timer() <= stage.time + 0.02
    stage.time = stage[A].next_timer()
    stage.turn(A)
    stage.talk(A, B, C)
    assert stage[C].applied_index == stage[B].applied_index == stage[A].applied_index


@pytest.mark.parametrize("voters", [(A, B, C), (A, B, C, D, E)], ids=len)
def test_a_linearizable_read_waits_at_no_follower_and_leaves_the_rounds_small(voters):
    stage, sizes = busy(voters=voters), []
    for reader in 10 * voters[1:]:
        sizes.append(len(round_of(stage)))
        asked = stage.read(reader, "k")
        stage.turn(reader)
        stage.talk(*voters)
        assert asked.succeeded
        assert stage[reader].applied_index == stage[A].applied_index
    assert sizes.count(len(voters) // 2) > 0.8 * len(sizes)
    stage.reckon()


def test_reads_at_one_follower_do_not_put_off_the_heartbeat():
    stage = busy()
    due = stage[A]._library.heartbeat_due
    stage.time += ROUND_S
    stage.read(C, "k")
    stage.turn(C)
    stage.talk(A, C)
    assert stage[C].applied_index == stage[A].applied_index
    assert stage[A]._library.heartbeat_due == due


def test_a_follower_at_which_a_client_watches_is_kept_level():
    stage = busy()
    assert stage[C].applied_index < stage[A].applied_index
    assert stage[C].follower.note_local_reader()
    assert stage[C].has_more_work()
    stage.turn(C)
    stage.talk(A, B, C)
    assert stage[C].applied_index == stage[A].applied_index
    assert not stage[C].follower.note_local_reader()
    for _ in range(30):
        round_of(stage)
        assert stage[C].applied_index == stage[A].applied_index


def test_the_leadership_goes_at_once_to_a_follower_that_was_left_out():
    stage = busy()
    stage[A].transfer(C, Ask())
    stage.turn(A)
    stage.talk(A, B, C)
    assert stage[C].is_leader


def test_a_follower_of_an_older_version_is_never_lazy():
    assert decode(b"\x95\x02\x07\x09\xc3\xc2") == AppendReply(7, 9, success=True, reset=False, lazy=False)


def test_a_probe_is_confirmed_without_a_turn_only_in_the_term_that_is_on_disk():
    stage = busy()
    term = stage[A].term
    assert [_is_of_durable_term(ReadProbe(each, 1), stage[B]) for each in (term - 1, term, term + 1)] == [
        False,
        True,
        False,
    ]
    stage[B].receive(C, HigherTerm(term + 1))
    assert not any(_is_of_durable_term(ReadProbe(each, 1), stage[B]) for each in (term, term + 1))


def test_only_the_reply_that_completes_a_majority_needs_a_turn():
    stage = busy(voters=(A, B, C, D, E), options=replace(OPTIONS, spare_s=0))
    stage.write(A, "k")
    stage.turn(A)
    needs = []
    for follower in (B, C):
        stage.deliver(A, follower)
        stage.turn(follower)
        reply = decode(stage.wires[follower, A].pop())
        assert stage[A].may_receive_between_turns(follower, reply)
        stage[A].receive(follower, reply)
        needs.append(stage[A].needs_turn())
    assert needs == [False, True]


def test_a_follower_at_which_nobody_reads_applies_in_portions_and_at_once_for_a_read():
    stage = busy()
    applied = {round_of(stage) and stage[B].applied_index for _ in range(40)}
    assert len(applied) in (2, 3, 4)
    while stage[B].follower.deferred_index <= stage[B].applied_index:
        round_of(stage)
    assert stage[B].next_timer() <= stage.time + 2 * OPTIONS.apply_s
    stage[B].follower.note_local_reader()
    stage.turn(B)
    assert stage[B].applied_index >= stage[B].follower.deferred_index
    stage = busy()
    stage[B].follower.apply_s = 0.0
    assert len({round_of(stage) and stage[B].applied_index for _ in range(40)}) > 30
