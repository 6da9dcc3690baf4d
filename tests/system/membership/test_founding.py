"""A founder that lost its disk and is started again as at first: one cluster in the end, and nothing is lost."""

import shlex
import shutil
import signal
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from dkv.net.options import Options
from tests.free_ports import free_pair
from tests.system.processes import Process, Start
from tests.waiting import eventually

pytestmark = pytest.mark.slow

Place = tuple[str, str, str]
"""REST, gossip and Raft address."""


def place() -> Place:
    (rest, gossip), (raft, _) = free_pair(), free_pair()
    return f"127.0.0.1:{rest}", f"127.0.0.1:{gossip}", f"127.0.0.1:{raft}"


class Hand:
    """Starts nodes as people do: each by the same command every time. Only ``n1``'s has no ``--join``."""

    def __init__(self, start: Start, directory: Path, *flags: str) -> None:
        self._start, self.directory, self._flags = start, directory, flags
        self.places = {f"n{number}": place() for number in range(1, 5)}
        self.nodes: dict[str, Process] = {}

    def start(self, name: str, *flags: str, wait: bool = True) -> Process:
        rest, gossip, raft = self.places[name]
        join = () if name == "n1" else ("--join", self.places["n1"][1])
        told = ("--gossip", gossip, "--raft", raft, *join, *self._flags, *flags)
        self.nodes[name] = self._start(name, *told, rest=rest, wait=wait)
        return self.nodes[name]

    def cluster(self) -> list[Process]:
        nodes = [self.start(name) for name in ("n1", "n2", "n3")]
        for node in nodes:
            eventually(node.voters, ["n1", "n2", "n3"])
        nodes[0].put("old", "1")
        return nodes

    def lose(self, name: str) -> None:
        self.nodes[name].end(signal.SIGKILL)
        shutil.rmtree(self.directory / name)

    def together(self, cluster: str) -> None:
        """All three vote in ``cluster``, and know its data."""
        for node in self.nodes.values():
            eventually(lambda node=node: word(node).get("cluster"), cluster)
            eventually(node.voters, ["n1", "n2", "n3"])
            assert node.get("old") == "1"


def word(node: Process) -> dict[str, Any]:
    """What the node says of itself; nothing while it starts again."""
    try:
        return dict(node.ask("GET", "/status").json)
    except OSError:
        return {}


@pytest.fixture
def hand(start: Start, tmp_path: Path) -> Hand:
    return Hand(start, tmp_path)


def said(process: Process, *words: str) -> Callable[[], bool]:
    return lambda: all(word in process.output() for word in words)


def test_the_first_node_rejoins_its_cluster_after_a_disk_wipe_instead_of_creating_a_new_one(hand: Hand) -> None:
    first, *_ = hand.cluster()
    hand.lose("n1")
    time.sleep(1)  # The others' waits between two dials grow to their longest.
    again = hand.start("n1")
    assert again.ready["cluster"] == first.ready["cluster"]
    assert again.ready["identity"] != first.ready["identity"]
    hand.together(first.ready["cluster"])
    assert again.output().count("founding cluster") == 1
    assert "set_aside" not in word(again)


def test_the_first_node_waits_long_enough_for_old_peers_to_reconnect_before_creating_a_cluster(hand: Hand) -> None:
    hand.start("n1")  # The first start may also be that of the fork server.
    hand.lose("n1")
    began_at = time.monotonic()
    hand.start("n1")
    assert time.monotonic() - began_at > Options().backoff_max_s


def test_a_wiped_first_node_abandons_its_new_cluster_when_its_old_peers_return(hand: Hand, start: Start) -> None:
    first, second, third = hand.cluster()
    for node in (second, third):
        node.end(signal.SIGKILL)
    hand.lose("n1")
    again = hand.start("n1")
    assert again.ready["cluster"] != first.ready["cluster"]
    again.put("young", "2")
    hand.start("n2", wait=False)
    hand.start("n3").put("late", "3")
    hand.nodes["n2"].wait_ready()
    hand.together(first.ready["cluster"])
    assert again.settled("GET", "/v1/kv/young").status == 404
    (kept,) = word(again)["set_aside"]
    assert (kept["cluster"], kept["elder"], kept["keys"]) == (again.ready["cluster"], first.ready["cluster"], 1)
    # The command that the log tells, as somebody would type it.
    command = again.output().partition("To inspect them: dkv serve --id n1 --data-dir ")[2].partition('"')[0]
    folder, *flags = shlex.split(command)
    assert folder == kept["directory"]
    looked = start("n1", "--data-dir", folder, *flags)
    assert looked.get("young") == "2"
    hand.together(first.ready["cluster"])


@pytest.mark.parametrize("late_s", [0.0, 0.3])
def test_a_wiped_first_node_still_rejoins_if_it_is_killed_while_abandoning_its_new_cluster(
    hand: Hand, late_s: float
) -> None:
    first, second, third = hand.cluster()
    for node in (second, third):
        node.end(signal.SIGKILL)
    hand.lose("n1")
    again = hand.start("n1")
    again.put("young", "2")
    hand.start("n2", wait=False)
    hand.start("n3", wait=False)
    eventually(said(again, "stopping: cluster"), True)
    time.sleep(late_s)
    again.end(signal.SIGKILL)
    hand.start("n1")
    for name in ("n2", "n3"):
        hand.nodes[name].wait_ready()
    hand.together(first.ready["cluster"])
    assert [kept["keys"] for kept in word(hand.nodes["n1"])["set_aside"]] == [1]


def test_two_clusters_that_both_have_several_members_stay_separate(hand: Hand) -> None:
    first, second, third = hand.cluster()
    for node in (second, third):
        node.end(signal.SIGKILL)
    hand.lose("n1")
    again = hand.start("n1")
    fourth = hand.start("n4")
    eventually(again.voters, ["n1", "n4"])
    again.put("young", "2")
    hand.start("n2", wait=False)
    hand.start("n3")
    hand.nodes["n2"].wait_ready()
    eventually(said(hand.nodes["n3"], "n1, at", "belongs to another cluster", "unless other nodes have joined"), True)
    eventually(said(fourth, "n3, at", "belongs to another cluster"), True)
    hand.nodes["n3"].put("late", "3")
    again.put("young", "3")
    for node, cluster in ((again, again), (fourth, again), (hand.nodes["n2"], first), (hand.nodes["n3"], first)):
        assert word(node)["cluster"] == cluster.ready["cluster"]
    assert fourth.get("young") == "3"


def test_a_new_node_creates_its_own_cluster_even_at_an_address_that_another_cluster_used(hand: Hand) -> None:
    _, _, third = hand.cluster()
    third.end(signal.SIGKILL)
    hand.places["n9"] = hand.places["n3"]
    (rest, gossip, raft) = hand.places["n3"]
    other = hand._start("n9", "--gossip", gossip, "--raft", raft, rest=rest)
    assert other.ready["cluster"] != hand.nodes["n1"].ready["cluster"]
    other.put("a", "1")
    assert other.voters() == ["n9"]


def test_a_first_node_without_the_join_flag_warns_that_a_disk_loss_would_create_a_second_cluster(
    start: Start, tmp_path: Path
) -> None:
    hand = Hand(start, tmp_path)
    founder, joiner = hand.start("n1"), hand.start("n2")
    eventually(lambda: f"add --join {hand.places['n2'][1]} " in founder.output(), True)
    assert "second cluster" not in joiner.output()


def test_a_replacement_node_is_ready_only_once_it_is_a_voter_in_every_group(start: Start, tmp_path: Path) -> None:
    hand = Hand(start, tmp_path, "--groups", "3")
    first = hand.cluster()[0]

    def placements(node: Process) -> list[tuple[list[str], list[str]]]:
        groups = node.ask("GET", "/v1/shards").json["groups"]
        return [(sorted(group["replicas"]), group["adding"] + group["removing"]) for group in groups[1:]]

    whole = [(["n1", "n2", "n3"], [])] * 2
    eventually(lambda: placements(first), whole)
    hand.lose("n3")
    new = hand.start("n3", wait=False)
    new.ready = {"rest": hand.places["n3"][0]}
    eventually(lambda: bool(word(new)) and new.ask("GET", "/readyz").status, 200)
    assert [group["role"] != "learner" for group in word(new)["groups"]] == [True] * 3
    assert placements(new) == whole
