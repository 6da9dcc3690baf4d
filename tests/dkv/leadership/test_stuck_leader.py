"""When a leader counts as stuck, and how often it resigns."""

import random

import pytest

from dkv.leadership.stuck_leader import (
    CONFIRM_S,
    OVERLOAD_S,
    RECOVERED_S,
    LinkComparison,
    ResignationRule,
    can_be_replaced,
    stuck_since,
)
from dkv.raft.status import OverdueWrite, PeerProgress


def abandoned(at, size_bytes=100, id="", key=None):
    return OverdueWrite(at, size_bytes, True, id, key or f"k{at}{id}")


def awaited(at, size_bytes=100):
    return OverdueWrite(at, size_bytes, False, "", "k")


@pytest.mark.parametrize(
    ("writes", "since"),
    [
        pytest.param([], None, id="nothing is overdue"),
        pytest.param([abandoned(2), abandoned(1), awaited(3)], 1, id="writes time out"),
        pytest.param([abandoned(8), abandoned(9)], None, id="short timeouts"),
        pytest.param([abandoned(1, id="a"), abandoned(1, id="b")], 1, id="two clients in one entry"),
        pytest.param([awaited(1), abandoned(2), abandoned(3)], None, id="behind an import"),
        pytest.param([abandoned(1), awaited(1), abandoned(2)], None, id="an import shares the oldest entry"),
        pytest.param([abandoned(1)], None, id="a lone write"),
        pytest.param([abandoned(1, id="a"), abandoned(2, id="a"), awaited(3)], None, id="a lone write and its retry"),
        pytest.param([abandoned(1, key="k"), abandoned(6, key="k")], None, id="a retry without an id"),
        pytest.param([abandoned(1, key="k"), abandoned(1.1, key="k")], 1, id="two clients send the same write"),
        pytest.param([abandoned(1, 900_000), abandoned(2), abandoned(3)], None, id="small writes behind a large one"),
        pytest.param([abandoned(1, 900_000, "a"), abandoned(2, 900_000, "a"), abandoned(3)], 1, id="behind its retry"),
    ],
)
def test_a_leader_counts_as_stuck_if_clients_have_given_up_on_the_oldest_pending_writes(writes, since):
    assert stuck_since(writes, 10) == since


@pytest.mark.parametrize(
    ("voters", "contacts_s", "expected"),
    [
        pytest.param("abc", {"b": 0.1, "c": 1.5}, True, id="three voters"),
        pytest.param("abc", {"b": 0.1, "c": 9}, False, id="one is down"),
        pytest.param("abc", {"b": 0.1, "c": 9, "d": 0.1}, False, id="a learner does not count"),
        pytest.param("ab", {"b": 0.1}, False, id="two voters"),
        pytest.param("abcde", {"b": 0.1, "c": 0.1, "d": 0.1, "e": 9}, True, id="one of five is down"),
    ],
)
def test_a_leader_can_be_replaced_if_a_majority_of_followers_answers(voters, contacts_s, expected):
    followers = {node: PeerProgress(0, contact_s) for node, contact_s in contacts_s.items()}
    assert can_be_replaced(voters, followers) is expected


@pytest.mark.parametrize(
    ("sizes_bytes", "round_trip_s", "peer_bytes_per_s", "is_slower"),
    [
        pytest.param([100, 100], 1.0, 3000, True, id="a peer carries three times as much"),
        pytest.param([100, 100], 1.0, 2000, False, id="twice as much"),
        pytest.param([100, 100], 1.0, 0, False, id="the peers are idle"),
        pytest.param([100, 100], 0.01, 3000, False, id="the link is not full"),
        pytest.param([900, 100], 1.0, 3000, False, id="one large write"),
        pytest.param([], 1.0, 3000, False, id="no write waits"),
    ],
)
def test_the_leaders_saturated_link_counts_as_slow_if_a_peer_has_much_higher_throughput(
    sizes_bytes, round_trip_s, peer_bytes_per_s, is_slower
):
    comparison = LinkComparison(0)
    found = []
    for now in range(10):
        comparison.count({"b": 1000 * now, "c": 400 * now}, now)
        writes = [awaited(now - 1, size_bytes) for size_bytes in sizes_bytes]
        found.append(comparison.slower_since(writes, round_trip_s, peer_bytes_per_s, now))
    assert comparison.bytes_per_s == 1000
    assert found == [0 if is_slower and now >= 5 else None for now in range(10)]


@pytest.mark.parametrize(("writes_end_at", "expected"), [(99, 0), (2, None)])
def test_the_leaders_link_still_counts_as_slow_after_fast_pings_if_writes_are_overdue(writes_end_at, expected):
    comparison = LinkComparison(0)
    for now in range(6):
        writes = [awaited(now - 1, 100), awaited(now - 1, 100)] if now < writes_end_at else []
        since = comparison.slower_since(writes, 1.0 if now == 0 else 0.2, 3000, now)
    assert since == expected


def gets_stuck(rule, since, timeout_s=5.0):
    """Return whether the node resigns, if writes time out that it proposed at ``since``."""
    assert not rule.should_resign(None, since)
    assert not rule.should_resign(since, since + timeout_s)
    return rule.should_resign(since, since + timeout_s + CONFIRM_S)


def test_a_leader_does_not_step_down_after_many_short_stalls():
    rule = ResignationRule()
    assert not any(rule.should_resign(0 if step % 4 else None, 10 + step / 8) for step in range(100))


def test_a_stuck_leader_steps_down_again_only_if_stepping_down_helped_last_time():
    rule = ResignationRule()
    assert gets_stuck(rule, 0)
    assert gets_stuck(rule, 30), "another node has led meanwhile"
    assert not gets_stuck(rule, 38), "no other node was elected"
    assert not gets_stuck(rule, 38 + OVERLOAD_S)
    assert gets_stuck(rule, 1000), "the overload has ended since"


@pytest.mark.parametrize(("healthy_s", "resigns"), [(RECOVERED_S - 1, False), (RECOVERED_S, True)])
def test_a_leader_can_step_down_again_after_it_has_been_healthy_for_long_enough(healthy_s, resigns):
    rule = ResignationRule()
    assert gets_stuck(rule, 0)
    assert not gets_stuck(rule, 8)
    rule.observe(20, is_healthy=True)
    rule.observe(20 + healthy_s, is_healthy=True)
    assert gets_stuck(rule, 30) == resigns


def test_a_stuck_leader_steps_down_even_if_the_previous_leader_just_did_the_same():
    rule = ResignationRule()
    rule.note_peer_resigned(0)
    assert gets_stuck(rule, 1)


@pytest.mark.parametrize("timeout_s", [3, 5, 30, 120])
def test_each_node_resigns_once_at_most_if_all_links_are_overloaded(timeout_s):
    for seed in range(50):
        rng = random.Random(seed)
        rules = [ResignationRule() for _ in range(rng.choice((3, 5, 9)))]
        resigned = []
        leader = rules[0]
        now = 0.0
        for _ in range(30):
            resigns = gets_stuck(leader, now, timeout_s)
            now += timeout_s + CONFIRM_S + rng.uniform(0, 3)
            if resigns:
                resigned.append(leader)
                others = [rule for rule in rules if rule is not leader]
                for rule in others:
                    rule.note_peer_resigned(now)
                leader = rng.choice(others)
        assert len(resigned) == len(set(resigned)) >= 2, seed
