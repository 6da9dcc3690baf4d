"""Which node is asked."""

import random

import pytest

from dkv.client.kernel.nodes import EXCLUSION_S, NODES_MAX, Nodes, parse_address, parse_addresses
from dkv.errors import LeaderHint, WrongCluster

A, B, C = "127.0.0.1:1", "127.0.0.1:2", "127.0.0.1:3"


def make(*addresses: str) -> Nodes:
    return Nodes(addresses or (A, B, C), random.Random(0))


@pytest.mark.parametrize(
    ("text", "address"),
    [
        ("127.0.0.1:30001", "127.0.0.1:30001"),
        ("http://n1.example:80/", "n1.example:80"),
        ("[::1]:30001", "[::1]:30001"),
        ("http://n1", "n1:80"),
        ("HTTPS://dkv.example", "dkv.example:443"),
        ("https://[::1]/", "[::1]:443"),
        ("https://example.org/a/dkv/", "example.org:443/a/dkv"),
        ("example.org:8443/v1x", "example.org:8443/v1x"),
        ("http://[::1]:30001", "[::1]:30001"),
    ],
)
def test_parse_address_normalizes_valid_addresses(text: str, address: str) -> None:
    assert parse_address(text) == parse_address(address) == address


@pytest.mark.parametrize(
    "text",
    [
        "",
        ":1",
        "n1",
        "n1:",
        "n1:0",
        "n1:65536",
        "n1:1/v1/kv",
        "http://n1:",
        "http://n1:0",
        "http://n1//",
        "http://n1/é",
        "n1:1?x",
        "u@n1:1",
        "ftp://n1:1",
        "n\r1:1",
        "[::1:1",
    ],
)
def test_an_invalid_address_raises_an_error_with_an_example(text: str) -> None:
    with pytest.raises(ValueError, match=r"write it as 127\.0\.0\.1:30001"):
        parse_address(text)


@pytest.mark.parametrize(
    ("text", "addresses"),
    [
        ("n1:1", ["n1:1"]),
        ("n1:1,n2:2,", ["n1:1", "n2:2"]),
        (" n1:1 , n2:2 ", ["n1:1", "n2:2"]),
        ("\ufeffn1:1\r\nn2:2\r\n", ["n1:1", "n2:2"]),
        ("'http://n1:1/','http://[::1]:2/'", ["n1:1", "[::1]:2"]),
        ("“n1:1”; [fe80::1%eth0]:2", ["n1:1", "[fe80::1%eth0]:2"]),
    ],
)
def test_parse_addresses_accepts_common_list_formats(text: str, addresses: list[str]) -> None:
    assert parse_addresses(text) == addresses


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("", "names no node"),
        (" ,\n", "names no node"),
        ("n1:1,n2", "'n2' is not the address of a node (it has no port)"),
        ("fe80::1:30001", "an IPv6 address needs brackets"),
    ],
)
def test_the_error_for_an_invalid_address_list_states_the_cause(text: str, cause: str) -> None:
    with pytest.raises(ValueError) as caught:
        parse_addresses(text)
    assert cause in str(caught.value)


def test_round_robin_chooses_every_node_once_per_round() -> None:
    nodes = make(A, A, B, C)
    assert nodes.known == (A, B, C)
    for _ in range(3):
        assert {nodes.choose(0.0, at_leader=False) for _ in range(3)} == {A, B, C}


def test_each_client_starts_at_a_random_node() -> None:
    first = {Nodes([A, B, C], random.Random(seed)).choose(0.0, at_leader=False) for seed in range(20)}
    assert first == {A, B, C}


def test_an_excluded_node_is_chosen_last_until_its_exclusion_ends() -> None:
    nodes = make()
    nodes.exclude(A, 0.0)
    nodes.exclude(B, 0.5)
    assert [nodes.choose(0.6, at_leader=False) for _ in range(3)] == [C, C, C]
    nodes.exclude(C, 0.7)
    assert nodes.choose(0.8, at_leader=False) == A, "the one whose time is up first"
    assert nodes.is_excluded(A, 0.9)
    assert not nodes.is_excluded(A, EXCLUSION_S)
    nodes.answered(C, at_leader=False)
    assert nodes.choose(0.9, at_leader=False) == C


def test_the_known_leader_is_preferred_only_for_calls_that_need_the_leader() -> None:
    nodes = make()
    assert nodes.learn(LeaderHint("n2", f"http://{B}")) == B
    assert [nodes.choose(0.0, at_leader=True) for _ in range(3)] == [B, B, B]
    assert {nodes.choose(0.0, at_leader=False) for _ in range(3)} == {A, B, C}
    nodes.forget_leader(A)
    assert nodes.leader == B
    nodes.exclude(B, 0.0)
    assert nodes.choose(0.5, at_leader=True) != B
    nodes.forget_leader(B)
    assert nodes.leader is None
    nodes.answered(C, at_leader=False)
    assert nodes.leader is None
    nodes.answered(C, at_leader=True)
    assert nodes.leader == C


def test_leader_hints_add_new_nodes_up_to_a_limit() -> None:
    nodes = make(A)
    assert nodes.learn(LeaderHint("n9", "somewhere")) is None
    for port in range(2, 200):
        nodes.learn(LeaderHint("n", f"127.0.0.1:{port}"))
    assert len(nodes) == NODES_MAX


def test_a_client_never_uses_both_a_recovered_cluster_and_its_origin() -> None:
    old, recovered = {"x-dkv-term": "3", "x-dkv-cluster": "c1"}, {"x-dkv-term": "4", "x-dkv-cluster": "c2; origin=c1"}
    for first, second in ((old, recovered), (recovered, old)):
        nodes = Nodes(["n1:1"], random.Random(0))
        nodes.bind_cluster({"x-dkv-term": "0"})  # A node that is starting belongs to no cluster yet.
        nodes.bind_cluster(first)
        with pytest.raises(WrongCluster):
            nodes.bind_cluster(second)
        nodes.bind_cluster(first)
