"""Whose view the commands show that describe the cluster."""

import json

import click
import pytest
from click.testing import CliRunner

from dkv.cli import views
from dkv.cli.cluster import cluster_commands
from dkv.slots import SLOTS
from tests.dkv.client.conftest import Answer, ScriptedNode

COMMANDS = ["nodes", "status", "shards -o json", "shards locate k"]


@pytest.fixture
def nodes(node, other_node):
    third = ScriptedNode()
    yield [node, other_node, third]
    third.stop()


def give_view(node, name, leader, term, cluster="c1", **status):
    hint = leader and {"id": leader, "rest": node.address}
    voters = ["n1", "n2", "n3"]
    members = [{"id": each, "leader": each == leader, "reachable": True} for each in voters]
    group = {"id": 1, "leader": hint, "replicas": voters, "adding": [], "removing": []}
    role = "leader" if name == leader else "follower"
    status |= {"id": name, "cluster": cluster, "leader": hint, "term": term, "role": role, "voters": voters}
    documents = {
        "/status": status,
        "/nodes": {"node": name, "members": members, "voters": voters},
        "/leader": hint,
        "/v1/shards": {"node": name, "groups": [group], "slots": [1] * SLOTS},
    }
    node.answer = lambda request: Answer(body=documents[request.path.partition("?")[0]])


def run(command, nodes):
    words = [*command.split(), "-n", ",".join(node.address for node in nodes)]
    return CliRunner().invoke(click.Group("dkv", commands=cluster_commands()), words, catch_exceptions=False)


@pytest.mark.parametrize("command", [*COMMANDS, "leader"])
def test_cluster_commands_query_the_node_that_knows_the_newest_leader(nodes, command, monkeypatch):
    monkeypatch.setattr(views, "ASK_S", 60.0)
    give_view(nodes[0], "n1", None, term=9)
    give_view(nodes[1], "n2", "n2", term=2)
    give_view(nodes[2], "n3", "n1", term=3)
    result = run(command, nodes)
    assert (result.exit_code, result.stderr) == (0, "")
    assert [any(seen.path != "/status" for seen in node.seen) for node in nodes] == [False, False, True]


@pytest.mark.parametrize("command", ["nodes", "leader", "shards -o json", "shards locate k"])
def test_cluster_commands_skip_a_restored_node_that_refuses_requests_in_favour_of_another_cluster(
    nodes, command, monkeypatch
):
    monkeypatch.setattr(views, "ASK_S", 60.0)
    give_view(nodes[0], "n1", "n1", term=9, cluster="c2", restore={"writes": 0, "yields_to": "c1"})
    give_view(nodes[1], "n2", "n2", term=2)
    give_view(nodes[2], "n3", "n2", term=2)
    assert run(command, nodes).exit_code == 0
    assert [any(seen.path != "/status" for seen in node.seen) for node in nodes] == [False, True, False]


@pytest.mark.parametrize("command", COMMANDS)
def test_cluster_commands_warn_if_the_queried_node_has_no_leader(node, command):
    give_view(node, "n1", None, term=1)
    result = run(command, [node])
    assert result.exit_code == 0
    assert "the view of 'n1', which has no leader" in result.stderr


def test_status_fails_for_nodes_of_two_clusters_and_names_both(nodes):
    give_view(nodes[0], "n1", "n1", term=1, cluster="c2")
    give_view(nodes[1], "n2", "n2", term=2)
    give_view(nodes[2], "n3", "n2", term=2)
    result = run("status", nodes)
    assert (result.exit_code, result.stdout.count("clusters_differ")) == (1, 1)
    assert f"c2 at n1 ({nodes[0].address}); c1 at n2" in result.stdout
    assert "can lose" not in result.stdout
    result = run("status -o json", nodes)
    assert result.exit_code == 1
    assert [row["troubles"][0]["code"] for row in json.loads(result.stdout)] == ["clusters_differ"] * 3
