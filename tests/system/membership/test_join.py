"""Nodes that find each other by gossip: through whom they join, how they are missed, how they are found again."""

import shutil
import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import dkv
from tests.free_ports import free_pair
from tests.system.processes import PATIENCE_S, Process, Start, cluster
from tests.waiting import eventually

pytestmark = pytest.mark.slow

SERF = shutil.which("serf")
KEY = "MDEyMzQ1Njc4OWFiY2RlZg=="


class Agent:
    """A plain ``serf agent``, a member of the cluster of ``contact``."""

    def __init__(self, directory: Path, name: str, port: int, rpc_port: int, contact: str) -> None:
        assert SERF is not None
        self.address, self._rpc = f"127.0.0.1:{port}", f"127.0.0.1:{rpc_port}"
        self._log = (directory / f"{name}.log").open("wb")
        flags = [f"-node={name}", f"-bind={self.address}", f"-rpc-addr={self._rpc}", f"-join={contact}"]
        self._process = subprocess.Popen(
            [SERF, "agent", "-profile=local", *flags], stdout=self._log, stderr=subprocess.STDOUT
        )

    def ask(self, *words: str) -> str:
        assert SERF is not None
        command = [SERF, words[0], f"-rpc-addr={self._rpc}", *words[1:]]
        return subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE_S, check=False).stdout

    def close(self) -> None:
        self._process.kill()
        self._process.wait()
        self._log.close()


@pytest.fixture
def start_agent(tmp_path: Path) -> Iterator[Callable[[str, str], Agent]]:
    if SERF is None:
        pytest.skip("no `serf` on this machine (Debian: apt-get install serf)")
    agents: list[Agent] = []

    def begin(name: str, contact: str) -> Agent:
        agents.append(Agent(tmp_path, name, *free_pair(), contact))
        return agents[-1]

    yield begin
    for agent in agents:
        agent.close()


def nodes(of: Process) -> Any:
    return of.ask("GET", "/nodes").json


def decisions(*of: Process) -> list[Any]:
    """The autopilots', by member: each node that led tells its own."""
    return sorted((each for node in of for each in nodes(node)["autopilot"]), key=lambda each: str(each["member"]))


def said(process: Process, *words: str) -> Callable[[], bool]:
    return lambda: all(word in process.output() for word in words)


def test_a_node_can_join_through_any_member(start: Start) -> None:
    first, second = cluster(start, 2)
    third = start("n3", "--join", second.ready["gossip"])
    for node in (first, second, third):
        eventually(node.voters, ["n1", "n2", "n3"])
        eventually(node.gossip, {"n1": "alive", "n2": "alive", "n3": "alive"})
    shown = nodes(first)
    places = {each["id"]: each["gossip"]["address"] for each in shown["members"]}
    assert places == {node.name: node.ready["gossip"] for node in (first, second, third)}
    assert {each["gossip"]["version"] for each in shown["members"]} == {dkv.__version__}
    decided = decisions(first, second, third)
    assert [(each["member"], each["decision"]) for each in decided] == [("n2", "promote"), ("n3", "promote")]
    assert "alive for 0.3 s" in decided[0]["reason"]
    assert first.ask("GET", "/status").json["gossip"]["members"]["alive"] == 3


def test_a_node_can_join_through_a_plain_gossip_agent(start: Start, start_agent: Callable[[str, str], Agent]) -> None:
    first = start("n1")
    agent = start_agent("a1", first.ready["gossip"])
    second = start("n2", "--join", agent.address)
    for node in (first, second):
        eventually(node.voters, ["n1", "n2"])
        eventually(node.gossip, {"n1": "alive", "n2": "alive", "a1": "alive"})
    assert [(other["name"], other["address"]) for other in nodes(first)["others"]] == [("a1", agent.address)]
    seen = agent.ask("members")
    assert f"id={second.ready['identity']}" in seen
    assert f"cluster={second.ready['cluster']}" in seen
    agent.ask("leave")
    eventually(first.gossip, {"n1": "alive", "n2": "alive", "a1": "left"})
    assert first.voters() == ["n1", "n2"]


def test_a_node_that_leaves_is_shown_as_left_never_as_failed_and_can_rejoin(start: Start, tmp_path: Path) -> None:
    first, second, third = cluster(start, 3)
    assert third.ask("POST", "/leave").json == {"left": True}
    assert third.wait() == 0
    eventually(first.gossip, {"n1": "alive", "n2": "alive", "n3": "left"})
    eventually(second.gossip, {"n1": "alive", "n2": "alive", "n3": "left"})
    assert first.voters() == ["n1", "n2"]
    for node in (first, second):
        assert '"status":"failed"' not in node.output()
    shutil.rmtree(tmp_path / "n3")
    again = start("n3", "--join", second.ready["gossip"])
    for node in (first, second, again):
        eventually(node.voters, ["n1", "n2", "n3"])
        eventually(node.gossip, {"n1": "alive", "n2": "alive", "n3": "alive"})


def test_serf_leave_makes_a_node_leave_the_cluster(start: Start, tmp_path: Path) -> None:
    if SERF is None:
        pytest.skip("no `serf` on this machine (Debian: apt-get install serf)")
    first, second, _ = cluster(start, 3)
    fourth = start("n4", "--join", first.ready["gossip"], "--gossip-rpc", "127.0.0.1:0")
    eventually(first.voters, ["n1", "n2", "n3", "n4"])
    subprocess.run([SERF, "leave", f"-rpc-addr={fourth.ready['gossip_rpc']}"], timeout=PATIENCE_S, check=True)
    assert fourth.wait() == 0
    for node in (first, second):
        eventually(node.voters, ["n1", "n2", "n3"])
        eventually(lambda node=node: node.gossip()["n4"], "left")


def test_a_killed_node_is_shown_as_failed_and_remains_a_voter(start: Start) -> None:
    first, second, third = cluster(start, 3)
    third.end(signal.SIGKILL)
    for node in (first, second):
        eventually(node.gossip, {"n1": "alive", "n2": "alive", "n3": "failed"})
        assert node.voters() == ["n1", "n2", "n3"]
    again = start("n3")
    for node in (first, second, again):
        eventually(node.gossip, {"n1": "alive", "n2": "alive", "n3": "alive"})
    assert [each["decision"] for each in decisions(first, second, again)] == ["promote", "promote"]


def test_a_dead_node_is_removed_after_the_configured_timeout(start: Start, tmp_path: Path) -> None:
    (tmp_path / "dkv.toml").write_text("[autopilot]\nremove_failed_after_s = 3.0\n")
    told = ("--config", str(tmp_path / "dkv.toml"))
    first = start("n1", *told)
    others = [start(name, "--join", first.ready["gossip"], *told) for name in ("n2", "n3")]
    eventually(first.voters, ["n1", "n2", "n3"])
    others[1].end(signal.SIGKILL)
    eventually(first.voters, ["n1", "n2"])
    (last,) = (each for each in decisions(first, others[0]) if each["decision"] == "remove")
    assert last["member"] == "n3"
    assert "no sign of life for 3 s" in last["reason"]
    eventually(lambda: first.gossip()["n3"], "left")
    first.put("a", "1")


@pytest.mark.parametrize("known_by", ["gossip", "disk"])
def test_nodes_find_each_other_again_after_all_were_killed(start: Start, tmp_path: Path, known_by: str) -> None:
    for node in cluster(start, 3):
        node.end(signal.SIGKILL)
    for name in ("n1", "n2", "n3"):
        if known_by == "gossip":
            (tmp_path / name / "members.json").unlink()
        else:
            (tmp_path / name / "serf.snapshot").unlink()
    again = [start(name, wait=False) for name in ("n1", "n2", "n3")]
    again = [node.wait_ready() for node in again]
    again[0].put("a", "1")
    assert [node.get("a") for node in again] == ["1"] * 3
    for node in again:
        eventually(node.gossip, {"n1": "alive", "n2": "alive", "n3": "alive"})


def test_a_node_that_restarts_on_all_new_ports_is_found_again(start: Start, tmp_path: Path) -> None:
    first, second, third = cluster(start, 3)
    third.end(signal.SIGKILL)
    (tmp_path / "n3" / "ports.json").unlink()
    moved = start("n3")
    assert not {moved.ready[port] for port in ("rest", "raft", "gossip")} & set(third.ready.values())
    for node in (first, second, moved):
        eventually(node.gossip, {"n1": "alive", "n2": "alive", "n3": "alive"})
        eventually(lambda node=node: [each["raft"] for each in nodes(node)["members"]][2], moved.ready["raft"])
    first.put("a", "1")
    assert moved.get("a") == "1"


def test_a_node_told_to_join_an_http_address_logs_that_it_needs_the_gossip_address(start: Start) -> None:
    first = start("n1")
    lost = start("n2", "--join", first.ready["rest"], wait=False)
    eventually(said(lost, f"no member answers at {first.ready['rest']}", "--join wants the gossip address"), True)
    assert lost.child.poll() is None
    lost.child.send_signal(signal.SIGTERM)
    assert lost.wait() == 0


def test_a_joining_node_keeps_waiting_if_no_member_answers(start: Start) -> None:
    first = start("n1", "--join", "127.0.0.1:1", wait=False)
    eventually(said(first, "no member answers at 127.0.0.1:1"), True)
    assert first.child.poll() is None


def test_a_node_once_started_with_the_join_flag_never_creates_a_cluster_after_a_restart(start: Start) -> None:
    """Killed before it was let in, and started again without the flag, it would found a second cluster."""
    nobody = "no member answers at 127.0.0.1:1"
    told = start("n1", "--join", "127.0.0.1:1", wait=False)
    eventually(said(told, nobody), True)
    told.end(signal.SIGKILL)
    once = told.output().count(nobody)
    again = start("n1", wait=False)
    eventually(lambda: again.output().count(nobody) > once, True)
    assert again.child.poll() is None
    assert "founding" not in again.output()


def test_a_node_without_the_gossip_key_cannot_join(start: Start, tmp_path: Path) -> None:
    (tmp_path / "key").write_text(KEY)
    keyed = ("--gossip-key", str(tmp_path / "key"))
    first = start("n1", *keyed)
    stranger = start("n2", "--join", first.ready["gossip"], wait=False)
    friend = start("n3", "--join", first.ready["gossip"], *keyed)
    eventually(first.voters, ["n1", "n3"])
    eventually(said(stranger, "--gossip-key"), True)
    assert first.gossip() == {"n1": "alive", "n3": "alive"}
    refused = first.ask("GET", "/status").json["gossip"]["refused"]
    assert sum(refused.values()) > 0
    assert friend.gossip() == first.gossip()


def test_a_node_with_the_name_of_a_running_member_is_refused(start: Start, tmp_path: Path) -> None:
    first, second = cluster(start, 2)
    thief = start("n2", "--join", first.ready["gossip"], "--data-dir", str(tmp_path / "thief"), wait=False)
    assert thief.wait() == 2
    assert "A node named n2 is alive in this cluster" in (tmp_path / "n2.log").read_text()
    eventually(first.gossip, {"n1": "alive", "n2": "alive"})
    assert first.voters() == ["n1", "n2"]
    second.put("a", "1")
    give_up = time.monotonic() + 1.0
    while time.monotonic() < give_up:
        assert second.gossip()["n2"] == "alive"
