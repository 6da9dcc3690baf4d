"""What becomes of members, and of ourselves, by what is said of them."""

import random
from dataclasses import replace

import pytest

from dkv.gossip.memberlist.events import (
    Event,
    JoinFinished,
    MemberFailed,
    MemberJoined,
    MemberLeft,
    MemberUpdated,
    NameConflict,
    Refuted,
)
from dkv.gossip.memberlist.profiles import LAN
from dkv.gossip.memberlist.swim import Swim
from dkv.gossip.wire.messages import Ack, Alive, Dead, Message, Ping, User
from dkv.gossip.wire.particulars import U32_MAX, Address
from dkv.gossip.wire.push_pull import PushPull, State
from tests.dkv.gossip.swim_bench import A, B, Bench, C, D, alive, dead, entry, suspect

# --- what becomes of members ------------------------------------------------------------------------------------------


def test_a_new_swim_node_lists_itself_as_its_only_member() -> None:
    bench = Bench()
    assert [node.node for node in bench.swim.members] == ["a"]
    assert bench.swim.ourselves.incarnation == 1
    fresh = Swim("a", A, rng=random.Random(1), now=0.0).next_event()
    assert isinstance(fresh, MemberJoined)
    assert fresh.member.name == "a"


def test_alive_suspect_and_dead_messages_produce_the_expected_member_events() -> None:
    bench = Bench()
    story: list[tuple[Message, list[type[Event]]]] = [
        (alive("b", 1), [MemberJoined]),
        (alive("b", 1), []),
        (alive("b", 2), []),
        (alive("b", 3, meta=b"tags"), [MemberUpdated]),
        (suspect("b", "c", 3), []),
        (alive("b", 4, meta=b"tags"), []),
        (dead("b", "c", 4), [MemberFailed]),
        (dead("b", "b", 4), []),
        (alive("b", 5), [MemberJoined]),
        (dead("b", "b", 5), [MemberLeft]),
        (dead("b", "c", 6), []),
        (alive("b", 1, address=D), [MemberJoined]),
    ]
    for message, expected in story:
        bench.hear(message)
        assert [type(event) for event in bench.events()] == expected, message


def test_accepted_messages_are_rebroadcast_and_ignored_ones_are_not() -> None:
    bench = Bench("b", "c", "d")
    bench.hear(suspect("d", "b"), alive("d", 1))
    told = [message for message, _ in bench.run(3.0)]
    assert suspect("d", "b") in told
    assert alive("d", 1) not in told


def test_a_known_member_name_at_a_different_address_is_reported_as_a_name_conflict() -> None:
    bench = Bench("b")
    bench.hear(alive("b", 9, address=C), alive("a", 9, address=C))
    conflicts = bench.events()
    assert [type(event) for event in conflicts] == [NameConflict, NameConflict]
    assert [(c.existing.address, c.other.address) for c in conflicts if isinstance(c, NameConflict)] == [(B, C), (A, C)]
    assert bench.swim.members["b"].address == B


def test_a_member_with_port_zero_is_assumed_to_use_the_local_port() -> None:
    bench = Bench()
    bench.hear(alive("b", address=Address("10.0.0.2", 0)))
    assert bench.swim.members["b"].address == B


# --- what is said of us -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("accusation", [suspect("a", "b", 7), dead("a", "b", 7), alive("a", 7, meta=b"other")])
def test_a_node_refutes_a_false_claim_about_itself_with_a_higher_incarnation(accusation: Message) -> None:
    bench = Bench("b")
    bench.hear(accusation)
    assert bench.events() == [Refuted(8)]
    assert bench.swim.awareness.score == 1
    refutation = bench.until(Alive)[0]
    assert (refutation.node, refutation.incarnation) == ("a", 8)


def test_a_node_without_peers_keeps_a_refutation_queued_until_it_learns_of_a_peer() -> None:
    bench = Bench()
    bench.hear(dead("a", "b", 3))
    assert list(bench.run(60.0)) == []
    bench.hear(alive("b"))
    told = [message for message, _ in bench.run(5.0) if isinstance(message, Alive) and message.node == "a"]
    assert told[0].incarnation == 4


def test_a_node_keeps_working_after_a_message_with_the_maximum_incarnation_number() -> None:
    """Only a forger comes so far. Others forget what he said after a while, and our states say that we are alive."""
    bench = Bench("b")
    bench.hear(dead("a", "b", U32_MAX))
    assert bench.events() == [Refuted(U32_MAX)]
    bench.swim.update_meta(b"tags", bench.now)
    assert bench.swim.ourselves.incarnation == U32_MAX
    bench.until(Alive)
    bench.swim.leave(bench.now)
    assert bench.until(Dead)[0] == dead("a", "a", U32_MAX)


def test_a_restarted_node_raises_its_incarnation_above_the_one_the_cluster_remembers() -> None:
    bench = Bench()
    theirs = PushPull(join=True, nodes=(entry("a", State.LEFT, 5), entry("b", State.ALIVE)))
    assert bench.swim.merge(theirs, B, 0.0) == ""
    assert Refuted(6) in bench.events()
    assert bench.swim.ourselves.incarnation == 6


def test_a_leaving_node_broadcasts_the_departure_and_still_answers_pings() -> None:
    bench = Bench("b")
    bench.swim.leave(0.0)
    assert [type(event) for event in bench.events()] == [MemberLeft]
    assert not bench.swim.leave_is_broadcast
    assert bench.until(Dead)[0] == dead("a", "a")
    bench.hear(suspect("a", "b"), alive("a", 9), dead("a", "b", 9))
    assert bench.events() == []
    list(bench.run(5.0))
    assert bench.swim.leave_is_broadcast
    bench.hear(Ping(sequence=1, node="a"))
    assert bench.said(Ack), "a member that leaves keeps answering"


@pytest.mark.parametrize("others", [(), ("b",)])
def test_a_node_stays_in_its_own_member_list_after_leaving(others: tuple[str, ...]) -> None:
    """Its own entry went with those of others who had left half a minute ago, and gossip ended with an IndexError."""
    bench = Bench(*others)
    bench.swim.leave(0.0)
    for _ in bench.run(3 * LAN.gossip_to_the_dead_s):
        pass
    assert bench.swim.members["a"].state is State.LEFT


def test_a_node_without_peers_finishes_announcing_its_departure_at_once() -> None:
    bench = Bench()
    bench.swim.leave(0.0)
    assert bench.swim.leave_is_broadcast


def test_a_tag_update_increments_the_incarnation() -> None:
    bench = Bench("b")
    bench.swim.update_meta(b"tags", 0.0)
    assert [type(event) for event in bench.events()] == [MemberUpdated]
    told = bench.until(Alive)[0]
    assert (told.node, told.incarnation, told.meta) == ("a", 2, b"tags")


@pytest.mark.parametrize(("reclaim_s", "moved"), [(0.0, False), (10.0, False), (2.0, True)])
def test_a_dead_members_name_can_move_to_a_new_address_only_after_the_reclaim_time(
    reclaim_s: float, moved: bool
) -> None:
    bench = Bench("b", profile=replace(LAN, dead_node_reclaim_s=reclaim_s))
    bench.hear(dead("b", "c"))
    bench.events()
    list(bench.run(5.0))
    bench.hear(alive("b", 1, address=D))
    assert [type(event) for event in bench.events()] == [MemberJoined if moved else NameConflict]


def test_joining_the_nodes_own_address_fails_without_a_connection() -> None:
    bench = Bench()
    bench.swim.join(A, 0.0)
    assert bench.swim.streams_to_open(0.0) == []
    assert bench.events() == [JoinFinished(A, "that is our own address")]


def test_a_direct_message_carries_no_piggybacked_gossip() -> None:
    bench = Bench("b")
    bench.sent()
    bench.hear(alive("c"))
    bench.extra = [b"a query"]
    bench.swim.send_user_message(b"an answer", B, bench.now)
    assert bench.sent() == [(User(payload=b"an answer"), B)]
    assert bench.extra == [b"a query"]


def test_gossip_rounds_pause_while_the_queue_is_empty_and_resume_on_schedule() -> None:
    bench = Bench("b", profile=replace(LAN, probe_interval_s=100.0, push_pull_interval_s=100.0))
    first_s, interval_s = bench.swim.next_timer(), LAN.gossip_interval_s
    assert list(bench.run(10.0))
    assert bench.swim.next_timer() >= 100.0
    for news in (lambda: bench.extra.append(b"an event"), lambda: bench.hear(alive("c"))):
        news()
        assert bench.sent() == []
        due_s = bench.swim.next_timer()
        assert bench.now < due_s <= bench.now + interval_s
        assert (due_s - first_s) / interval_s == pytest.approx(round((due_s - first_s) / interval_s))
        assert list(bench.run(interval_s))
        list(bench.run(10.03))
        assert bench.swim.next_timer() >= 100.0
