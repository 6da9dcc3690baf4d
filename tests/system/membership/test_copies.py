"""A node may come back elsewhere, but a copy of a running node's data directory must not disturb it."""

import shutil
import signal
from pathlib import Path

import pytest

from tests.system.commands import dkv
from tests.system.processes import Process, Start, cluster, eventually, with_root_token

pytestmark = pytest.mark.slow


def cluster_with_copy_of_n3(start: Start, copy: Path) -> list[Process]:
    n1, n2, n3 = cluster(start, 3)
    n3.end()
    shutil.copytree(n3.directory / "n3", copy)
    n3 = start("n3")
    eventually(lambda: n3.ask("GET", "/readyz").status, 200)
    return [n1, n2, n3]


@pytest.mark.parametrize("is_damaged", [False, True])
def test_a_node_on_a_copied_data_directory_cannot_serve_even_while_the_original_restarts(
    start: Start, tmp_path: Path, is_damaged: bool
) -> None:
    n1, _, n3 = cluster_with_copy_of_n3(start, tmp_path / "copy")
    if is_damaged:
        (tmp_path / "copy" / "journal").unlink()
    copy = start("n3", "--data-dir", str(tmp_path / "copy"), wait=False).wait_duplicate()
    assert f"duplicate: a process at {copy.ready['rest']}" in dkv("status", "-n", n3.ready["rest"]).stdout
    assert "never start the copy again" in dkv("status", "-n", copy.ready["rest"]).stdout
    n3.end()
    n1.put("colour", "green")
    assert start("n3").get("colour") == "green"
    assert copy.ask("GET", "/readyz").status == copy.ask("GET", "/v1/kv/colour?level=none").status == 503
    assert copy.end() == 0


@pytest.mark.parametrize("is_damaged", [False, True])
def test_a_node_started_on_the_old_data_directory_of_a_moved_node_cannot_serve(
    start: Start, tmp_path: Path, is_damaged: bool
) -> None:
    n1, _, old = cluster(start, 3)
    old.end()
    shutil.copytree(tmp_path / "n3", tmp_path / "moved")
    (tmp_path / "moved" / "ports.json").unlink()
    moved = start("n3", "--data-dir", str(tmp_path / "moved"))
    assert moved.ready["raft"] != old.ready["raft"]
    eventually(lambda: moved.ask("GET", "/readyz").status, 200)
    if is_damaged:
        (tmp_path / "n3" / "journal").unlink()
    start("n3", "--rest", old.ready["rest"], "--raft", old.ready["raft"], "--gossip", old.ready["gossip"], wait=False)
    eventually(lambda: f"which answered at {moved.ready['raft']}" in old.output(), True)
    assert "never start the copy again" in dkv("status", "-n", old.ready["rest"]).stdout
    moved.end()
    n1.put("colour", "green")
    assert start("n3", "--data-dir", str(tmp_path / "moved")).get("colour") == "green"
    assert old.ask("GET", "/readyz").status == old.ask("GET", "/v1/kv/colour?level=none").status == 503


def test_a_node_on_a_copied_data_directory_halts_once_it_detects_the_original_node(
    start: Start, tmp_path: Path
) -> None:
    nodes = cluster_with_copy_of_n3(start, tmp_path / "copy")
    for node in nodes:
        node.child.send_signal(signal.SIGSTOP)
    copy = start("n3", "--data-dir", str(tmp_path / "copy"))
    for node in reversed(nodes):
        node.child.send_signal(signal.SIGCONT)
    copy.wait_duplicate()
    eventually(lambda: nodes[2].ask("GET", "/readyz").status, 200)


def test_a_node_with_a_new_host_name_is_not_mistaken_for_a_duplicate(start: Start) -> None:
    n1, n2 = cluster(start, 2)
    n1.put("colour", "green")
    n2.end()
    n2 = start("n2", "--advertise-raft", "localhost")
    assert n2.get("colour") == "green"
    assert "duplicate" not in [trouble["code"] for trouble in n2.ask("GET", "/status").json["troubles"]]


@pytest.mark.parametrize("has_tokens", [False, True])
def test_the_old_copy_of_a_moved_node_cannot_rejoin_even_after_all_nodes_were_down(
    start: Start, tmp_path: Path, has_tokens: bool
) -> None:
    start = with_root_token(start, tmp_path) if has_tokens else start
    n1, n2, old = cluster(start, 3)
    old.end()
    shutil.copytree(tmp_path / "n3", tmp_path / "moved")
    (tmp_path / "moved" / "ports.json").unlink()
    moved = start("n3", "--data-dir", str(tmp_path / "moved"))
    eventually(lambda: moved.ready["raft"] in (tmp_path / "n2" / "moves.json").read_text(), True)
    n2.end()
    n1.put("balance", "0")
    n1.end(signal.SIGKILL)
    moved.end(signal.SIGKILL)

    n2 = start("n2")
    start("n3", wait=False)
    eventually(lambda: f"from before n3 moved to {moved.ready['raft']}" in old.output(), True)
    assert "with --join and an empty --data-dir" in old.ask("GET", "/status").json["troubles"][0]["message"]
    assert n2.leader() is None
    start("n3", "--data-dir", str(tmp_path / "moved"))
    assert n2.get("balance") == "0"


def move(start: Start, node: Process, *flags: str) -> Process:
    """Restart a node at new addresses."""
    node.end()
    (node.directory / node.name / "ports.json").unlink()
    moved = start(node.name, *flags)
    assert moved.ready["raft"] != node.ready["raft"]
    return moved


def moves_of_n2(node: Process) -> int:
    last_move = node.ask("GET", "/nodes").json["members"][1]["last_move"]
    return 0 if last_move is None else last_move["count"]


@pytest.mark.parametrize("loss", ["missing", "damaged"])
def test_a_node_can_change_its_address_again_after_losing_its_count_of_address_changes(
    start: Start, tmp_path: Path, loss: str
) -> None:
    n1, first = cluster(start, 2)
    join = ("--join", n1.ready["gossip"])
    n2 = move(start, first, *join)
    eventually(lambda: moves_of_n2(n1), 1)
    n2.end()
    file = tmp_path / "n2" / "moves.json"
    file.unlink() if loss == "missing" else file.write_text("{")
    n2 = start("n2", *join)
    eventually(lambda: moves_of_n2(n2), 1)
    eventually(lambda: file.exists() and n2.ready["raft"] in file.read_text(), True)
    n2 = move(start, n2, *join, "--raft", first.ready["raft"])
    eventually(lambda: moves_of_n2(n1), 2)
    n2.end()
    file.unlink()
    (tmp_path / "n2" / "ports.json").unlink()
    start("n2", *join).put("colour", "green")


def test_an_outdated_copy_of_a_node_logs_why_it_is_refused_even_if_peers_have_new_addresses(
    start: Start, tmp_path: Path
) -> None:
    n1, old = cluster(start, 2)
    old.end()
    shutil.copytree(tmp_path / "n2", tmp_path / "old")
    (tmp_path / "n2" / "ports.json").unlink()
    n2 = start("n2", "--join", n1.ready["gossip"])
    eventually(lambda: n2.ready["raft"] in (tmp_path / "n1" / "moves.json").read_text(), True)
    n1 = move(start, n1, "--join", n2.ready["gossip"])
    n2.end()
    start("n2", "--data-dir", str(tmp_path / "old"), "--join", n1.ready["gossip"], wait=False)
    eventually(lambda: f"from before n2 moved to {n2.ready['raft']}" in old.output(), True)
