"""Gossip on the command line, with fake nodes: whom a node is told of, by which key, and how it is shown."""

import shutil

import pytest
from dkv_harness.cluster.configuration.rundir import RunDir

from tests.harness.command import Harness

pytestmark = pytest.mark.slow


def told_of(harness: Harness, name: str) -> str:
    """By the last line with which the node started: whom it was told of."""
    lines = [line["line"] for line in harness.run("-o", "json", "logs", name).lines]
    return next(line for line in reversed(lines) if "told of" in line).partition("told of ")[2].partition(",")[0]


def test_every_node_start_gets_the_join_flag_except_the_very_first_start_of_n1(harness: Harness) -> None:
    harness.up("3")
    assert told_of(harness, "n1") == "nobody"
    assert told_of(harness, "n2") != "nobody"
    assert told_of(harness, "n3") != "nobody"
    harness.run("restart", "all")
    assert "nobody" not in {told_of(harness, name) for name in ("n1", "n2", "n3")}
    harness.run("stop", "n1")
    shutil.rmtree(RunDir(harness.directory).data("n1"))
    harness.run("start", "n1")
    assert told_of(harness, "n1") != "nobody"
    harness.run("down")
    harness.up()
    assert "nobody" not in {told_of(harness, name) for name in ("n1", "n2", "n3")}
    harness.run("add")
    assert told_of(harness, "n4") != "nobody"


def test_the_gossip_key_option_gives_all_nodes_the_same_key(harness: Harness) -> None:
    harness.up("2", "--gossip-key")
    key = RunDir(harness.directory).gossip_key.read_text().strip()
    assert all(f"key: {key}" in harness.run("logs", name).out for name in ("n1", "n2"))
    harness.run("down")
    harness.up()
    assert harness.run("logs", "n1").out.count(f"key: {key}") == 2
    harness.run("down")
    harness.run("clean")
    assert not harness.directory.exists()
    harness.up("1")
    assert "key: none" in harness.run("logs", "n1").out
    harness.run("down")
    assert "gossips without a key" in harness.up("--gossip-key").last["error"]


def test_status_shows_each_nodes_gossip_state_and_foreign_gossip_members(harness: Harness) -> None:
    harness.up("3")
    harness.run("kill", "n3")
    status = harness.status()
    assert [node["gossip"] for node in status["nodes"]] == [
        {"alive": ["n2"]},
        {"alive": ["n1"]},
        {"failed": ["n1", "n2"]},
    ]
    shown = harness.run("status").out
    assert "failed" in next(line for line in shown.splitlines() if line.startswith("n3"))
    assert [decision["reason"] for decision in status["autopilot"]] == ["it left"]
    assert "autopilot: remove n9 (12:00), because it left" in shown
    assert "gossip knows agent too, which is not a node of this testbed: alive, 127.0.0.1:7946, role=web" in shown


def test_a_cluster_directory_of_an_older_version_is_refused_but_can_be_cleaned(harness: Harness) -> None:
    harness.directory.mkdir()
    (harness.directory / "cluster.json").write_text('{"format": 1, "nodes": []}')
    for verb in ("up", "status"):
        done = harness.run(verb)
        assert done.code == 1
        assert "started by an older version, whose nodes do not gossip: `dkv-harness clean` deletes it" in done.err
    assert harness.run("clean").code == 0
