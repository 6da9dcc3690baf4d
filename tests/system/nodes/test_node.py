"""Nodes as processes: founding, joining, coming back, leaving, and the ways in which they refuse."""

import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import urllib.request
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from tests.system.processes import PATIENCE_S, Process, Start, cluster, leading
from tests.waiting import eventually

pytestmark = pytest.mark.slow


@pytest.mark.real_starts
def test_a_single_node_keeps_its_data_and_identity_across_restarts(start: Start, tmp_path: Path) -> None:
    node = start("n1")
    assert set(node.ready) == {"event", "id", "identity", "cluster", "rest", "gossip", "raft", "pid", "leader"}
    node.put("a", "1")
    assert (tmp_path / "n1").stat().st_mode & 0o777 == 0o700
    assert node.ask("GET", "/readyz?verbose").json["checks"]["read"] == "ok"
    assert node.end() == 0
    # A node that knows where it belongs asks nobody to be let in; its ports are those of its former life.
    again = start("n1", "--join", "127.0.0.1:1")
    assert {**again.ready, "pid": 0} == {**node.ready, "pid": 0}
    assert again.get("a") == "1"
    assert again.end(signal.SIGKILL) == -signal.SIGKILL
    assert start("n1").get("a") == "1"


def test_the_only_node_of_a_cluster_refuses_to_leave(start: Start) -> None:
    node = start("n1")
    reply = node.ask("POST", "/leave")
    assert (reply.status, reply.json["code"]) == (409, "MEMBERSHIP_REFUSED")
    node.put("a", "1")


def test_a_refused_start_prints_one_line_and_exits_with_code_2(start: Start, tmp_path: Path) -> None:
    start("n1")
    (tmp_path / "file").write_text("")
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        cases = {
            "no-name": (["--id", ""], "--id is needed"),
            "name": (["--id", "n 1"], "a node's name"),
            "rest": (["--rest", f"127.0.0.1:{port}"], "address already in use"),
            "raft": (["--raft", f"127.0.0.1:{port}"], "cannot listen"),
            "gossip": (["--gossip", f"127.0.0.1:{port}"], f"cannot listen on 127.0.0.1:{port} for gossip"),
            "rpc": (["--gossip-rpc", f"127.0.0.1:{port}"], f"127.0.0.1:{port}"),
            "key": (["--gossip-key", str(tmp_path / "file")], "serf keygen"),
            "profile": (["--gossip-profile", "moon"], "expected one of lan, wan, local"),
            "locked": (["--data-dir", str(tmp_path / "n1")], "in use by another process"),
            "file": (["--data-dir", str(tmp_path / "file")], "not a directory"),
            "config": (["--config", str(tmp_path / "none.toml")], "No such file"),
            "level": (["--log-level", "loud"], "expected one of"),
        }
        begun = {case: start(case, *flags, wait=False) for case, (flags, _) in cases.items()}
        for case, process in begun.items():
            assert process.wait() == 2, process.output()
            refusal = [line for line in process.output().splitlines() if line.startswith("dkv: ")]
            assert len(refusal) == 1, process.output()
            assert cases[case][1].lower() in refusal[0].lower()


@pytest.mark.real_starts
def test_an_unwritable_data_file_is_reported_before_the_node_contacts_any_peer(start: Start, tmp_path: Path) -> None:
    node = start("n1")
    node.put("a", "1")
    eventually((tmp_path / "n1" / "journal").exists, True)
    assert node.end(signal.SIGKILL) == -signal.SIGKILL
    (tmp_path / "n1" / "checkpoint-1-1").touch()
    # Root may write everything, unless it is told otherwise.
    able = [] if os.geteuid() else ["setpriv", "--bounding-set=-dac_override,-dac_read_search"]
    ports = [flag for door in ("rest", "raft", "gossip") for flag in (f"--{door}", "127.0.0.1:0")]
    begun = {}
    for name, mode in {"lock": 0o444, "log.db": 0o444, "journal": 0o444, "checkpoint-1-1": 0, ".": 0o555}.items():
        directory = tmp_path / f"no {name}"
        shutil.copytree(tmp_path / "n1", directory)
        (directory / name).chmod(mode)
        command = [*able, sys.executable, "-m", "dkv", "serve", "--id", "n1", "--data-dir", str(directory), *ports]
        begun[directory / name] = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    for path, process in begun.items():
        said, _ = process.communicate(timeout=PATIENCE_S)
        assert process.returncode == 2, said
        assert said.startswith(f"dkv: {path}: Permission denied"), said
        assert said.count("\n") == 1, said


@pytest.mark.real_starts
def test_a_node_that_cannot_write_its_ready_line_to_stdout_still_runs(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "dkv", "serve", "--id", "n1", "--data-dir", str(tmp_path / "n1")]
    command += [word for port in ("rest", "raft", "gossip") for word in (f"--{port}", "127.0.0.1:0")]
    with Path("/dev/full").open("wb") as full, subprocess.Popen(command, stdout=full, stderr=subprocess.PIPE) as node:
        assert node.stderr is not None
        lines = iter(node.stderr.readline, b"")
        assert any(b"could not be written to standard output: No space left on device" in line for line in lines)
        assert any(b'"event":"ready"' in line for line in lines)
        node.terminate()
        node.communicate(timeout=PATIENCE_S)
    assert node.returncode == 0


@pytest.mark.real_starts
def test_the_data_directory_of_another_node_is_refused(start: Start, tmp_path: Path) -> None:
    assert start("n1").end() == 0
    thief = start("n2", "--data-dir", str(tmp_path / "n1"), wait=False)
    assert thief.wait() == 2
    assert "belongs to node n1, not to n2" in thief.output()
    assert "Never start a copy of this directory as n1" in thief.output()


@pytest.mark.real_starts
def test_a_node_refuses_to_start_with_python_assertions_disabled() -> None:
    command = [sys.executable, "-O", "-m", "dkv", "serve", "--id", "n1", "--data-dir", "/nowhere"]
    refusal = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE_S, check=False)
    assert (refusal.returncode, refusal.stdout) == (2, "")
    assert "python -O" in refusal.stderr


BROKEN_START = """
import sys
from dkv.__main__ import main
from dkv.errors import FatalError
from dkv.raft.storage.storage import Storage

def fail(self, data):
    raise FatalError("a commit failed")

Storage.write_identity = fail
sys.argv = ["dkv", "serve", *sys.argv[1:]]
main()
"""


@pytest.mark.real_starts
def test_a_disk_failure_during_startup_exits_with_code_70(tmp_path: Path) -> None:
    """A traceback and exit code 1 would look like a bug to whoever restarts nodes by their exit code."""
    ports = [flag for door in ("rest", "raft", "gossip") for flag in (f"--{door}", "127.0.0.1:0")]
    command = [sys.executable, "-c", BROKEN_START, "--id", "n1", "--data-dir", str(tmp_path / "n1"), *ports]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE_S, check=False)
    assert ended.returncode == 70, ended.stderr
    assert "dkv: this node is broken and stops: a commit failed" in ended.stderr


@pytest.mark.real_starts
def test_each_of_three_nodes_serves_and_data_survives_a_sigkill_of_all(start: Start) -> None:
    nodes = cluster(start, 3)
    nodes[0].put("a", "1")
    assert [node.get("a") for node in nodes] == ["1"] * 3
    eventually(lambda: redirect(nodes), (307, "NOT_LEADER", True))
    nodes[2].put("b", "2")
    assert min(map(applied, nodes)) >= 1, "a follower counts what it applied, though nothing was proposed there"
    for node in nodes:
        os.kill(node.child.pid, signal.SIGKILL)
    for node in nodes:
        node.wait()
    again = [start(f"n{number}", wait=False) for number in (1, 2, 3)]
    again = [node.wait_ready() for node in again]
    eventually(lambda: [node.ask("GET", "/v1/kv/b").status for node in again], [200] * 3)
    assert [node.get("a") for node in again] == ["1"] * 3
    again[1].put("c", "3")
    assert [node.get("c") for node in again] == ["3"] * 3
    eventually(lambda: len({(each["index"], each["digest"]) for each in map(digest, again)}), 1)


def applied(node: Process) -> float:
    """``proposals_applied`` of its metrics."""
    with urllib.request.urlopen(f"http://{node.ready['rest']}/metrics", timeout=PATIENCE_S) as reply:
        found = re.search(rb"^dkv_server_proposals_applied_total (\S+)", reply.read(), re.MULTILINE)
    assert found is not None
    return float(found[1])


def redirect(nodes: Sequence[Process]) -> tuple[int, str, bool]:
    """What a follower says to a write: status, code, and whether it names the leader."""
    leader = leading(nodes)
    follower = next(node for node in nodes if node is not leader)
    reply = follower.ask("PUT", "/v1/kv/redirected", "2")
    there = reply.headers["Location"] == f"http://{leader.ready['rest']}/v1/kv/redirected"
    return reply.status, reply.json.get("code", ""), there


def digest(node: Process) -> Any:
    return node.ask("GET", "/hashkv").json


@pytest.mark.real_starts
def test_nodes_that_leave_or_are_removed_exit_and_the_last_node_keeps_serving(start: Start) -> None:
    nodes = cluster(start, 3)
    nodes[0].put("a", "1")
    assert nodes[0].settled("POST", "/leave").json == {"left": True}
    assert nodes[0].wait() == 0
    eventually(nodes[1].voters, ["n2", "n3"])
    keeper = leading(nodes[1:])
    (goer,) = (node for node in nodes[1:] if node is not keeper)
    assert keeper.settled("DELETE", f"/nodes/{keeper.name}").status == 409  # a leader transfers first
    assert keeper.settled("DELETE", f"/nodes/{goer.name}").json == {"node": goer.name, "removed": True}
    assert goer.wait() == 0
    assert "removed from the cluster" in goer.output()
    eventually(keeper.voters, [keeper.name])
    assert keeper.get("a") == "1"
    keeper.put("a", "2")


def test_a_wiped_node_comes_back_under_a_new_identity(start: Start, tmp_path: Path) -> None:
    nodes = cluster(start, 3)
    nodes[0].put("a", "1")
    nodes[2].end(signal.SIGKILL)
    (tmp_path / "n3").rename(tmp_path / "away")
    wiped = start("n3", "--join", nodes[0].ready["gossip"])
    assert wiped.ready["identity"] != nodes[2].ready["identity"]
    assert wiped.ready["cluster"] == nodes[2].ready["cluster"]
    for node in (nodes[0], nodes[1], wiped):
        eventually(node.voters, ["n1", "n2", "n3"])
    members = {member["identity"] for member in nodes[0].ask("GET", "/nodes").json["members"]}
    assert wiped.ready["identity"] in members
    assert nodes[2].ready["identity"] not in members
    assert wiped.get("a") == "1"


def test_a_node_that_restarts_at_a_new_address_is_found_again(start: Start) -> None:
    nodes = cluster(start, 3)
    nodes[2].end()
    with socket.create_server(("127.0.0.1", 0)) as taken:
        free = taken.getsockname()[1]
    moved = start("n3", rest=f"127.0.0.1:{free}")
    assert moved.ready["rest"] == f"127.0.0.1:{free}" != nodes[2].ready["rest"]

    def known() -> list[str]:
        return [member["rest"] for member in nodes[0].ask("GET", "/nodes").json["members"]]

    eventually(lambda: moved.ready["rest"] in known(), True)
    nodes[0].put("a", "1")
    assert moved.get("a") == "1"


@pytest.mark.real_starts
def test_garbage_on_the_raft_port_does_not_disturb_the_node(start: Start) -> None:
    node = start("n1")
    host, _, port = node.ready["raft"].rpartition(":")
    for garbage in (b"GET / HTTP/1.1\r\n\r\n", b"\x80\x04\x95cos\nsystem\n.", os.urandom(4096)):
        with socket.create_connection((host, int(port)), timeout=PATIENCE_S) as stranger:
            stranger.sendall(garbage)
    node.put("a", "1")
    assert node.end(signal.SIGINT) == 0
