"""A redirect leads to the leader's listed address, else to its advertised one if that answers, else to forwarding."""

import json
from types import SimpleNamespace

import gevent
import pytest
from dkv_harness.generators.responses import Response
from dkv_harness.load.clients import redirects
from dkv_harness.load.clients.targets import OPEN

from dkv.errors import LeaderHint

A, B, ADVERTISED = "127.0.0.1:1", "127.0.0.1:2", "127.0.0.1:3"
LEADER = LeaderHint("n2", ADVERTISED)


@pytest.fixture
def found(monkeypatch):
    def connect(address, *_):
        response = Response.of(200 * (address in nodes), b"", {"x-dkv-node": nodes.get(address, "")})
        return SimpleNamespace(exchange=lambda *_: response, close=int)

    def with_nodes(answering):
        nodes.update(answering)
        found = redirects.Redirects([A, B], OPEN)
        found.identify([A, B])
        return found

    nodes = {}
    monkeypatch.setattr(redirects, "Connection", connect)
    return with_nodes


@pytest.mark.parametrize(
    ("answering", "at_first", "after_search"),
    [
        ({A: "n1", B: "n2"}, B, B),
        ({A: "n1", B: "n2", ADVERTISED: "n2"}, B, B),
        ({A: "n1", ADVERTISED: "n2"}, None, ADVERTISED),
        ({A: "n1", ADVERTISED: ""}, None, ADVERTISED),
        ({A: "n1"}, None, None),
        ({A: "n1", ADVERTISED: "n1"}, None, None),
    ],
    ids=["listed", "listed first", "unlisted", "no name", "unreachable", "another node's address"],
)
def test_a_reachable_address_of_the_leader_is_looked_up_in_the_background(found, answering, at_first, after_search):
    addresses = found(answering)
    assert addresses.address_of(LEADER) == at_first
    gevent.idle()
    assert addresses.address_of(LEADER) == after_search


def test_a_reachable_leader_is_known_before_the_first_redirect(found, monkeypatch):
    monkeypatch.setattr(redirects, "AHEAD_S", 60)
    addresses = found({A: "n1", ADVERTISED: "n2"})
    addresses.search_ahead({"n1": "127.0.0.1:4", "n2": ADVERTISED})
    assert addresses.address_of(LEADER) == ADVERTISED


def test_a_load_balancer_in_the_host_list_is_not_mistaken_for_the_leader(found):
    addresses = found({A: "n1", B: "n2", ADVERTISED: "n2"})
    addresses.note_redirect(A, LEADER)
    assert addresses.address_of(LEADER) == B
    addresses.note_redirect(B, LEADER)
    assert addresses.address_of(LEADER) is None
    gevent.idle()
    assert addresses.address_of(LEADER) == ADVERTISED


def test_the_routing_table_keeps_only_group_leaders_with_a_reachable_address(found):
    leaders = [{"id": "n2", "rest": ADVERTISED}, {"id": "n3", "rest": "127.0.0.1:4"}, None]
    table = json.dumps({"version": 7, "groups": [{"leader": leader} for leader in leaders]}).encode()
    translated = json.loads(found({A: "n1", B: "n2"}).translated(table))
    gevent.idle()
    assert translated == {"version": 7, "groups": [{"leader": each} for each in ({"id": "n2", "rest": B}, None, None)]}
