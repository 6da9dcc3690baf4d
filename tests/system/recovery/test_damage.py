"""Real nodes whose files are damaged: they mend themselves where that is safe, and else wait and say why."""

import shutil
import signal
from pathlib import Path
from typing import Any
from urllib.request import urlopen

import pytest

from dkv.client import Client, Set
from dkv.errors import NodeExit
from dkv.raft.storage.log_files import RECORD_BYTES_MAX
from tests.pki import Pki
from tests.sim.images import contents_of
from tests.system.commands import dkv
from tests.system.kept_data import settle
from tests.system.processes import PATIENCE_S, Process, Start, cluster, leading
from tests.waiting import eventually

pytestmark = pytest.mark.slow

KEYS = {f"key/{number}": f"value {number}" for number in range(30)}


@pytest.fixture
def brisk(tmp_path: Path) -> tuple[str, str]:
    """Flags for a node that writes checkpoints, and looks for damage, all the time."""
    settings = tmp_path / "dkv.toml"
    settings.write_text(
        "[raft_options]\ncheckpoint_entries = 8\nkeep_entries = 2\n"
        "[integrity]\nscrub_interval_s = 0.2\nscrub_bytes_per_s = 100_000_000\ncompare_interval_s = 0.2\n"
    )
    return "--config", str(settings)


def status(node: Process) -> dict[str, Any]:
    """Nothing while the node starts anew."""
    try:
        return dict(node.ask("GET", "/status").json)
    except OSError:
        return {}


def fill(node: Process) -> None:
    for key, value in KEYS.items():
        node.put(key, value)


def assert_whole(node: Process) -> None:
    assert {key: node.get(key) for key in KEYS} == KEYS


def flip(path: Path) -> None:
    with path.open("r+b") as file:
        file.seek(at := path.stat().st_size // 2)
        byte = file.read(1)[0]
        file.seek(at)
        file.write(bytes([byte ^ 1]))


def flip_checkpoints(directory: Path, group: int = 1) -> list[Path]:
    """All complete ones, since an older one may not be deleted yet. A second call undoes it."""
    paths = list(directory.glob(f"checkpoint-{group}-[0-9]*"))
    for path in paths:
        flip(path)
    return paths


def contents(directory: Path) -> dict[str, bytes]:
    data = ("log.db", "journal", "segment-", "checkpoint-")
    return {path.name: path.read_bytes() for path in directory.iterdir() if path.name.startswith(data)}


def test_a_damaged_node_that_starts_first_waits_for_a_majority_and_then_repairs_itself(start: Start, tmp_path: Path):
    nodes = cluster(start, 3)
    fill(nodes[0])
    for node in nodes:
        node.end(signal.SIGKILL)
    (tmp_path / "n1" / "journal").unlink()
    before = contents(tmp_path / "n1")

    refusing = start("n1", "--on-damage", "stop", wait=False)
    assert refusing.wait() == 2
    assert "damaged" in refusing.output().splitlines()[-1]

    founder, second = start("n1", wait=False).wait_damaged(), start("n2")
    eventually(lambda: "n2 answers, but no leader does" in status(founder)["damage"]["waiting_for"], True)
    told = status(founder)
    assert (told["phase"], told["damage"]["identity"]) == ("damaged", nodes[0].ready["identity"])
    assert [trouble["code"] for trouble in told["troubles"]] == ["damaged"]
    assert "dkv recover" in told["troubles"][0]["message"]
    assert [founder.ask("GET", path).status for path in ("/livez", "/readyz", "/v1/kv/a?level=none")] == [200, 503, 503]
    assert "journal is missing" in dkv("status", "-n", founder.ready["rest"]).output
    assert second.leader() is None
    assert contents(tmp_path / "n1") == before

    start("n3")
    founder.wait_ready()
    assert founder.ready["cluster"] == second.ready["cluster"]
    assert_whole(founder)
    eventually(lambda: founder.ask("GET", "/readyz").status, 200)
    (kept,) = status(founder)["set_aside"]
    assert kept["identity"] == nodes[0].ready["identity"] != founder.ready["identity"]
    assert contents(Path(kept["directory"])) == before
    assert sorted(each["id"] for each in second.ask("GET", "/nodes").json["members"]) == ["n1", "n2", "n3"]


def test_a_damaged_single_voter_serves_nothing_and_leaves_its_files_untouched(start: Start, tmp_path: Path, brisk):
    node = start("n1", *brisk)
    fill(node)
    node.end()
    assert flip_checkpoints(tmp_path / "n1")
    before = contents(tmp_path / "n1")
    damaged = start("n1", wait=False).wait_damaged()
    eventually(lambda: "dkv restore BACKUP" in damaged.output(), True)
    assert "damaged" in damaged.ask("GET", "/v1/kv/key/1").json["error"]
    assert damaged.end() == 0
    assert contents(tmp_path / "n1") == before
    assert "checkpoint" in dkv("recover", "--data-dir", tmp_path / "n1", "--yes", code=1).stderr

    flip_checkpoints(tmp_path / "n1")
    assert_whole(start("n1"))


def test_a_single_voter_starts_despite_a_damaged_log_entry_that_is_already_checkpointed(start: Start, tmp_path: Path):
    settings = tmp_path / "dkv.toml"
    settings.write_text("[raft_options]\ncheckpoint_entries = 20\ncheckpoint_lag = 0\n")
    node = start("n1", "--config", str(settings))
    node.put("first", "covered")
    fill(node)
    node.put("large", "x" * RECORD_BYTES_MAX)  # It takes the entries before it into a segment.
    eventually(lambda: status(node)["checkpoint_index"] > 0, True)
    node.end()
    (path,) = (path for path in (tmp_path / "n1").glob("segment-*") if b"covered" in path.read_bytes())
    path.write_bytes(path.read_bytes().replace(b"covered", b"covesed"))
    again = start("n1")
    assert (again.get("first"), again.ready["identity"]) == ("covered", node.ready["identity"])
    assert_whole(again)


def test_a_node_whose_journal_ends_in_zeros_does_not_vote_for_a_lagging_node(start: Start, tmp_path: Path):
    nodes = cluster(start, 3)
    leader = leading(nodes)
    laggard, victim = (node for node in nodes if node is not leader)
    laggard.end(signal.SIGKILL)
    fill(leader)
    for node in (victim, leader):
        node.end(signal.SIGKILL)
    journal = tmp_path / victim.name / "journal"
    data = journal.read_bytes()
    journal.write_bytes(data[: data.index(b"value 20")].ljust(len(data), b"\0"))

    damaged = start(victim.name, wait=False).wait_damaged()
    assert "journal" in damaged.ready["what"]
    assert start(laggard.name).leader() is None
    start(leader.name)
    assert_whole(damaged.wait_ready())


def test_an_idle_node_stops_without_writing_if_its_data_directory_is_replaced(start: Start, tmp_path: Path, brisk):
    """As when a volume is mounted over the empty directory in which the node has founded a cluster."""
    directory, volume, link = tmp_path / "n1", tmp_path / "volume", tmp_path / "link"
    node = start("n1", *brisk)
    fill(node)
    node.end()
    directory.rename(volume)
    before = contents_of(volume)
    (tmp_path / "mount point").mkdir()
    directory.symlink_to(tmp_path / "mount point")
    early = start("n1", *brisk)
    link.symlink_to(volume)
    link.rename(directory)
    assert early.wait() == NodeExit.BROKEN
    assert "was covered by a mount" in early.output()  # The diagnosis may overtake lines in the queue of the log.
    assert contents_of(volume) == before
    assert_whole(start("n1"))


def test_a_second_node_on_the_same_directory_is_refused_even_if_the_lock_file_is_deleted(start: Start, tmp_path: Path):
    node = start("n1")
    (tmp_path / "n1" / "lock").unlink()
    assert start("n1", wait=False).wait() == NodeExit.REFUSED
    assert "in use by another process" in node.output()
    fill(node)
    assert (tmp_path / "n1" / "lock").read_text() == f"{node.ready['pid']}\n"


@pytest.mark.parametrize("knows", [True, False], ids=["marked", "moved while it was down"])
def test_a_node_keeps_running_despite_damaged_files_of_a_replica_that_it_no_longer_hosts(
    start: Start, tmp_path: Path, brisk, knows: bool
):
    nodes = cluster(start, 3, *brisk)
    with Client([node.ready["rest"] for node in nodes], timeout=PATIENCE_S) as client:
        client.set_shards(groups=2, replicas=3)
        settle(client)
        for key, value in KEYS.items():
            client.batch([Set(key, value)])
        eventually(lambda: all(any((tmp_path / node.name).glob("checkpoint-2-[0-9]*")) for node in nodes), True)
        client.set_shards(replicas=1)
        settle(client)
        client.set_shards(balance=False)  # or else the group may come back to the node
        settle(client)
        (group,) = (each for each in client.shards()["groups"] if each["id"] == 2)
    node = next(node for node in nodes if node.name not in group["replicas"])
    marker = tmp_path / node.name / "closed-2"
    eventually(marker.exists, True)
    node.end()
    assert flip_checkpoints(tmp_path / node.name, 2)
    if not knows:
        marker.unlink()

    again = start(node.name, *brisk, wait=False)
    if not knows:
        again.wait_damaged()
    assert again.wait_ready().ready["identity"] == node.ready["identity"]
    eventually(lambda: status(again)["integrity"]["scrubs"] > 1, True)
    assert_whole(again)


def test_a_node_that_has_quarantined_its_data_does_not_create_a_new_cluster(start: Start, tmp_path: Path):
    (tmp_path / "n1" / "set-aside-n1.00000001").mkdir(parents=True)
    node = start("n1", wait=False)
    eventually(lambda: "not admitted yet" in node.output(), True)
    assert "founding" not in node.output()


def test_the_leader_detects_a_data_directory_restored_from_an_old_copy(start: Start, tmp_path: Path):
    settings = tmp_path / "dkv.toml"  # Only this leader will know, so a busy machine must not cause an election.
    settings.write_text(
        "[raft_options]\nelection_timeout_min_s = 9\nelection_timeout_max_s = 10\ncheck_quorum_s = 10\n"
    )
    patient = ("--config", str(settings))
    nodes = cluster(start, 3, *patient)
    leader = leading(nodes)
    follower = next(node for node in nodes if node is not leader)
    directory = tmp_path / follower.name
    follower.end()
    shutil.copytree(directory, tmp_path / "yesterday")
    follower = start(follower.name, *patient)
    fill(leader)
    peer = follower.ready["identity"]
    eventually(lambda: (told := status(leader))["peers"][peer]["match_index"] == told["last_index"], True)
    follower.end(signal.SIGKILL)
    shutil.rmtree(directory)
    (tmp_path / "yesterday").rename(directory)

    back = start(follower.name, *patient, wait=False).wait_damaged()
    assert "rolled back" in back.ready["what"]
    assert back.wait_ready().ready["identity"] != peer
    assert_whole(back)


def test_a_running_node_rewrites_its_damaged_files(start: Start, tmp_path: Path, brisk):
    node, directory = start("n1", *brisk), tmp_path / "n1"
    fill(node)

    def scrubbed() -> int:
        """Repairs, after a whole scrub that began after this call."""
        scrubs = status(node)["integrity"]["scrubs"]
        eventually(lambda: status(node)["integrity"]["scrubs"] >= scrubs + 2, True)
        return status(node)["integrity"]["repairs"]

    repairs = scrubbed()
    assert repairs == 0
    for pattern in ("journal", "segment-*", "checkpoint-*"):
        for damage in (flip, Path.unlink):
            eventually(lambda pattern=pattern: len(list(directory.glob(pattern))), 1)
            (path,) = directory.glob(pattern)
            if pattern == "journal" and damage is flip:
                path.write_bytes(bytes(path.stat().st_size))
            else:
                damage(path)
            assert scrubbed() > repairs
            repairs = scrubbed()
    (directory / "log.db").unlink()
    assert scrubbed() == repairs
    assert (directory / "log.db").exists()
    node.end(signal.SIGKILL)
    again = start("n1")
    assert again.ready["identity"] == node.ready["identity"]
    assert_whole(again)


def test_a_node_rewrites_its_checkpoint_when_a_joining_node_rejects_it_as_damaged(start: Start, tmp_path: Path):
    settings = tmp_path / "dkv.toml"
    settings.write_text("[raft_options]\ncheckpoint_entries = 20\ncheckpoint_lag = 0.1\nkeep_entries = 2\n")
    founder = start("n1", "--config", str(settings))
    fill(founder)
    eventually(lambda: status(founder)["first_index"] > 0, True)
    assert flip_checkpoints(tmp_path / "n1")
    assert_whole(start("n2", "--join", founder.ready["gossip"]))
    assert status(founder)["integrity"]["repairs"] == 1


WRONG_STATE = """
from dkv.kv.state_machine import KeyValue
import pathlib

apply = KeyValue.apply

def wrongly(self, index, payload):
    once = pathlib.Path(__file__).with_name("once")
    if b"right" in payload and once.exists():
        once.unlink()
        payload = payload.replace(b"right", b"wrong")
    return apply(self, index, payload)

KeyValue.apply = wrongly
"""


@pytest.mark.plain
def test_a_leader_whose_state_differs_from_the_majority_stops_and_repairs_itself(start: Start, tmp_path: Path, brisk):
    (tmp_path / "bug").mkdir()
    (tmp_path / "bug" / "sitecustomize.py").write_text(WRONG_STATE)
    (tmp_path / "bug" / "once").touch()
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", str(tmp_path / "bug"))
        wrong = start("n1", *brisk)
    second = start("n2", "--join", wrong.ready["gossip"], *brisk)
    eventually(wrong.voters, ["n1", "n2"])
    eventually(lambda: status(second)["integrity"]["digests_compared"] > 0, True)
    assert status(second)["troubles"] == []

    # One against one: both tell, and neither gives way. The third has its state from the second.
    former = wrong.ready["identity"]
    wrong.put("answer", "right")
    for node in (wrong, second):
        eventually(lambda node=node: [each["code"] for each in status(node)["troubles"]], ["digests_differ"])
    assert wrong.get("answer") == "wrong"
    assert wrong.settled("POST", "/leader", {"target": "n2"}).status == 200
    with urlopen(f"http://{wrong.ready['rest']}/v1/watch", timeout=PATIENCE_S) as watch:
        start("n3", "--join", second.ready["gossip"], *brisk)
        assert "differs from that of the majority (n2, n3)" in wrong.wait_damaged().ready["what"]
        assert b"event: end" in watch.read(), "a damaged node tells its watchers"
    assert wrong.wait_ready().ready["identity"] != former
    assert wrong.get("answer") == "right"
    eventually(lambda: status(second)["troubles"], [])


def test_a_damaged_node_with_several_groups_repairs_itself_with_tls_and_tokens(start: Start, tmp_path: Path, brisk):
    pki, root = Pki(tmp_path / "pki"), tmp_path / "root"
    root.write_text("a-root-token-for-this-test")

    def begin(name: str, *flags: str, **more: Any) -> Process:
        return start(name, *pki.flags(name), "--token-file", str(root), *brisk, *flags, **more)

    nodes = [begin("n1")]
    nodes += [begin(f"n{number}", "--join", nodes[0].ready["gossip"]) for number in (2, 3, 4)]
    places = [f"https://{node.ready['rest']}" for node in nodes]
    with Client(places, timeout=PATIENCE_S, ca=pki.ca, token=root.read_text()) as client:
        eventually(lambda: len(client.nodes()["voters"]), 4)
        client.set_shards(groups=3, replicas=3)
        settle(client)
        for key, value in KEYS.items():
            client.batch([Set(key, value)])
        (group,) = (each for each in client.shards()["groups"] if each["id"] == 2)
        victim, witness = (nodes[int(name[1:]) - 1] for name in group["replicas"][:2])
        eventually(lambda: any((tmp_path / victim.name).glob("checkpoint-2-[0-9]*")), True)
        for node in (victim, witness):
            node.end()
        assert flip_checkpoints(tmp_path / victim.name, 2)

        damaged = begin(victim.name, wait=False).wait_damaged()
        assert "checkpoint-2-" in damaged.ready["what"]
        begin(witness.name)
        assert damaged.wait_ready().ready["identity"] != victim.ready["identity"]
        eventually(lambda: len(client.nodes()["voters"]), 4)
        settle(client)
        assert {item.key: item.value for item in client.scan()} == KEYS
        assert [len(each["replicas"]) for each in client.shards()["groups"]] == [4, 3, 3]
