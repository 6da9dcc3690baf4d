"""An idle leader asks for a reply with few of its heartbeats, and still knows in time who is there."""

from dataclasses import replace

import pytest
from msgspec import structs

from dkv.raft.messages import AppendEntries, AppendReply
from dkv.raft.outbox import CONTACT_S
from tests.sim.stage import HEARTBEAT_S, OPTIONS, STEP_S, A, B, C, Stage

TIGHT = replace(OPTIONS, heartbeat_s=0.19, check_quorum_s=OPTIONS.election_timeout_min_s)
SLOW = replace(OPTIONS, heartbeat_s=0.4, election_timeout_min_s=3, election_timeout_max_s=6, check_quorum_s=6)


def idle(options=OPTIONS):
    stage = Stage(A, B, C, options=options)
    stage.elect(A, B, C)
    stage.run(1)
    return stage


def beat(stage):
    """One heartbeat: whether B has answered it."""
    stage.time += HEARTBEAT_S
    stage.turn(A)
    assert stage.deliver(A, B)
    stage.turn(B)
    replies = stage.deliver(B, A)
    stage.talk(A, C)
    return any(isinstance(each, AppendReply) for each in replies)


def test_an_idle_follower_replies_to_only_every_third_heartbeat():
    stage = idle()
    assert sum(beat(stage) for _ in range(30)) == 10


@pytest.mark.parametrize("options", [OPTIONS, TIGHT, SLOW], ids=["default", "tight", "slow"])
def test_an_idle_leader_keeps_its_term_and_has_recent_contact_with_every_follower(options):
    stage = idle(options)
    term = stage[A].term
    for _ in range(300):
        stage.run(STEP_S)
        assert (stage[A].is_leader, stage[A].term) == (True, term)
        assert all(peer.last_contact_s <= CONTACT_S for peer in stage[A].status().peers.values())


def test_after_a_lost_reply_the_next_heartbeat_requests_a_reply():
    stage = idle()
    stage.write(A, "k")
    stage.turn(A)
    stage.deliver(A, B)
    stage.turn(B)
    stage.wires[B, A].clear()
    assert beat(stage)


def test_a_leader_that_is_cut_off_while_idle_steps_down_in_time():
    stage = idle()
    stage.isolate(A)
    stage.run(OPTIONS.check_quorum_s + 2 * HEARTBEAT_S, A)
    assert not stage[A].is_leader


def test_only_a_heartbeat_that_changes_nothing_takes_the_idle_fast_path():
    stage = idle()
    follower, term, index = stage[B], stage[A].term, stage[A].applied_index
    heartbeat, deadline = (
        AppendEntries(term, index, term, index, [], quiet=True),
        follower._candidate.elections.deadline,
    )
    for field in ("term", "previous_index", "previous_term", "commit_index", "acknowledged_index", "quiet"):
        changed = structs.replace(heartbeat, **{field: field != "quiet" and getattr(heartbeat, field) + 1})
        assert not follower.take_idle_heartbeat(A, changed), field
    assert not follower.take_idle_heartbeat(C, heartbeat)
    stage[C].follower.apply_s = 0.0
    assert not stage[C].take_idle_heartbeat(A, heartbeat)
    assert follower._candidate.elections.deadline == deadline
    for _ in range(20):
        stage.time += HEARTBEAT_S
        assert follower.take_idle_heartbeat(A, heartbeat)
    deadline = follower._candidate.elections.deadline
    stage.turn(B)
    assert (follower.leader, follower._candidate.elections.deadline) == (A, deadline)
    follower.peer_lost(A)
    assert not follower.take_idle_heartbeat(A, heartbeat)
