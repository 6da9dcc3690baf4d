"""From which replica a node copies a group's history."""

from dkv.raft.contracts import NodeId
from dkv.watch.pull_source import AVOIDED_S, ELECTION_S, PullSource

ME, A, B, C = "me", "a", "b", "c"


def choices(source: PullSource, hosts: list[NodeId], now: float) -> set[NodeId]:
    return {source.choose(hosts, now, has_led_replica=False) for _ in hosts}


def test_a_node_without_a_replica_pulls_history_from_the_current_leader() -> None:
    source = PullSource(ME, A)
    assert choices(source, [A, B, C], 0.0) == {A}
    source.answered(A, B)
    assert choices(source, [A, B, C], 0.0) == {B}


def test_an_unreachable_leader_is_not_asked_for_history_for_a_while_even_if_others_recommend_it() -> None:
    source = PullSource(ME, A)
    source.failed(A, 0.0)
    assert choices(source, [A, B, C], 0.1) == {B, C}
    source.answered(B, A)
    assert choices(source, [A, B, C], 0.2) == {B, C}
    assert choices(source, [A, B, C], AVOIDED_S) == {A}


def test_all_nodes_are_tried_again_when_all_have_failed() -> None:
    source = PullSource(ME, A)
    for node in (A, B):
        source.failed(node, 0.0)
    assert choices(source, [A, B], 0.1) == {A, B}


def test_history_is_pulled_from_the_local_replica_while_an_election_is_running() -> None:
    source = PullSource(ME, A)
    assert source.choose([ME, A, B], 0.0, has_led_replica=True) == ME
    source.answered(ME, None)
    assert choices(source, [ME, A, B], ELECTION_S / 2) == {ME}
    assert choices(source, [A, B], ELECTION_S / 2) == {A, B}, "the replica has moved away"
    assert choices(source, [ME, A, B], ELECTION_S) == {ME, A, B}
