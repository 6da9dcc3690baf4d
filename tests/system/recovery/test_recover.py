"""A majority is lost, one survivor is recovered, and the lost nodes come back after all."""

import json
import shutil
import signal
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from dkv.client import Client
from tests.pki import Pki
from tests.system.commands import answer, dkv
from tests.system.kept_data import KEPT, found, take, unpack
from tests.system.processes import PATIENCE_S, Process
from tests.waiting import eventually

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def ruins(tmp_path_factory):
    """The directories of three killed nodes with a secret and TLS. ``n1`` lacks the last write."""
    home, keys = tmp_path_factory.mktemp("ruins"), tmp_path_factory.mktemp("keys")
    (keys / "secret").write_text("the secret of the old cluster")
    pki, nodes = Pki(keys), []
    flags = {name: ["--secret-file", str(keys / "secret"), *pki.flags(name)] for name in ("n1", "n2", "n3", "n4")}
    try:
        nodes.append(Process(home, "n1", *flags["n1"]).wait_ready())
        nodes += [Process(home, name, *flags[name], "--join", nodes[0].ready["gossip"]) for name in ("n2", "n3")]
        for node in nodes[1:]:
            eventually(node.wait_ready().voters, ["n1", "n2", "n3"])
        nodes[0].put("old", "1")
        assert nodes[0].get("old") == "1"
        nodes[0].end()
        assert "the majority is not lost" in dkv("recover", "--data-dir", home / "n1", "--yes", code=1).stderr
        assert "in use" in dkv("recover", "--data-dir", home / "n2", "--yes", code=1).stderr
        with Client(nodes[1].ready["rest"], timeout=PATIENCE_S) as client:
            client.set("late", "2")
    finally:
        for node in nodes:
            node.close()
    return home, flags


@pytest.fixture
def run(ruins, start, tmp_path):
    """Starts a node on a copy of the ruins, at its old address unless it has ``moved``."""
    home, flags = ruins
    shutil.copytree(home, tmp_path, dirs_exist_ok=True, ignore=shutil.ignore_patterns("*.log"))

    def begin(name, *more, moved=False, wait=True):
        if moved:
            (tmp_path / name / "ports.json").unlink()
        return start(name, *flags[name], *more, wait=wait)

    return begin


def recover(directory):
    return answer("recover", "--data-dir", directory, "--yes")


def never_serve(*nodes):
    for node in nodes:
        assert node.child.stdout.readline() == "", f"{node.name} got ready"
        assert node.wait() == 0
        assert "dkv recover has replaced" in node.output()
        assert "Traceback" not in node.output()


def test_old_nodes_stop_permanently_after_a_disaster_recovery_but_their_data_can_be_restored(run, tmp_path):
    # These files are still there if the command is killed right after its transaction.
    for path in Path(recover(tmp_path / "n1")["kept"]).iterdir():
        if not path.name.startswith("log.db"):
            shutil.copy(path, tmp_path / "n1")
    survivor = run("n1")
    assert survivor.get("old") == "1"
    assert survivor.settled("GET", "/v1/kv/late").status == 404
    never_serve(run("n2", wait=False), run("n3", moved=True, wait=False))

    for path in (tmp_path / "n3").iterdir():
        if path.name != "ports.json":
            path.unlink()
    eventually(run("n3", "--join", survivor.ready["gossip"]).voters, ["n1", "n3"])
    survivor.end()
    assert run("n2", wait=False).wait() == 2
    assert "has replaced" in dkv("recover", "--data-dir", tmp_path / "n2", "--yes", code=1).stderr
    dkv("restore", tmp_path / "n2", "--data-dir", tmp_path / "n4", "--id", "n4")
    assert run("n4").get("late") == "2"


def test_old_nodes_never_serve_again_after_two_recoveries_at_new_addresses(run, tmp_path):
    first = recover(tmp_path / "n1")
    survivor = run("n1", moved=True)
    joiner = run("n4", "--join", survivor.ready["gossip"])
    eventually(joiner.voters, ["n1", "n4"])
    for node in (survivor, joiner):
        node.end(signal.SIGKILL)
    assert recover(tmp_path / "n4")["revision"] > first["revision"]
    last = run("n4", moved=True)
    never_serve(*(run(name, wait=False) for name in ("n1", "n2", "n3")))
    assert last.get("old") == "1"


def test_old_nodes_stop_for_a_recovered_node_only_if_it_has_the_same_cluster_secret(run, tmp_path):
    recover(tmp_path / "n1")
    old = [run("n2", wait=False), run("n3", wait=False)]
    assert [node.wait_ready().get("late") for node in old] == ["2", "2"]
    (tmp_path / "other").write_text("this is another secret")
    stranger = run("n1", "--secret-file", str(tmp_path / "other"))
    eventually(lambda: all("gave no valid proof" in node.output() for node in old), True)
    eventually(lambda: "cannot be told to stop" in stranger.output(), True)
    old[0].put("still", "3")
    stranger.end()
    run("n1")
    assert [node.wait() for node in old] == [0, 0]


def test_an_old_node_stops_when_it_finds_the_recovered_node_even_if_both_have_new_addresses(run, tmp_path):
    recover(tmp_path / "n1")
    survivor = run("n1", moved=True)
    never_serve(run("n2", "--join", survivor.ready["gossip"], moved=True, wait=False))


@pytest.mark.parametrize("archive", sorted(KEPT.glob("*.tar.xz")), ids=lambda path: path.name)
def test_a_directory_of_each_format_is_recovered(archive, start, tmp_path):
    unpack(archive, tmp_path)
    told = answer("recover", "--data-dir", tmp_path / "n1", "--yes", "--force")
    with Client(start("n1").ready["rest"], timeout=PATIENCE_S) as client:
        assert found(client) == json.loads((tmp_path / "want.json").read_text())["keys"]
        assert take(client, "new") > told["revision"] > told["survivor"]["last_index"]


def test_a_copy_of_a_single_node_is_not_recovered_while_that_node_runs(start, tmp_path):
    node = start("n1")
    node.put("a", "1")
    node.end()
    shutil.copytree(tmp_path / "n1", tmp_path / "copy")
    node = start("n1")
    assert "n1 still runs" in dkv("recover", "--data-dir", tmp_path / "copy", "--yes", code=1).stderr
    assert node.get("a") == "1"
    node.end()
    assert recover(tmp_path / "copy")["keys"] == 1


def test_an_old_log_that_has_lost_its_state_row_and_never_had_a_checkpoint_is_restored(tmp_path):
    """The archive has the directory of a 0.5 node that took one key in each of two terms, and was killed in both."""
    unpack(Path(__file__).with_name("log-of-0.5.tar.xz"), tmp_path)
    assert not list((tmp_path / "n1").glob("checkpoint-*"))
    with closing(sqlite3.connect(tmp_path / "n1" / "log.db", isolation_level=None)) as database:
        database.execute("UPDATE groups SET crc = crc + 1")
    assert answer("restore", tmp_path / "n1", "--data-dir", tmp_path / "n2", "--id", "n2", "--partial")["keys"] == 2
