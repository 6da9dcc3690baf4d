"""Backups of real nodes, and the clusters that are restored from them."""

import http.client
import json
import os
import signal
import socket
from contextlib import ExitStack, closing

import pytest

from dkv.api.routes.backups import BACKUPS_MAX
from dkv.client import Client
from dkv.errors import BadRequest
from dkv.raft.storage.data_directory import default_reserve_bytes
from tests.pki import Pki
from tests.system.commands import answer, dkv
from tests.system.kept_backup import NEWEST, NEWEST_SHARDED
from tests.system.kept_data import KEPT, fill, found, take
from tests.system.processes import PATIENCE_S, cluster, leading
from tests.waiting import eventually

pytestmark = pytest.mark.slow


def client_of(node, **more):
    return Client(node.ready["rest"], timeout=PATIENCE_S, **more)


def test_a_restored_cluster_has_all_data_and_runs_beside_the_original(start, tmp_path):
    nodes, file = cluster(start, 2), tmp_path / "file"
    once = {"cmd": "set", "key": "once", "val": "1", "id": "asked-twice"}
    with client_of(nodes[0]) as client:
        fill(client)
        first = nodes[0].settled("POST", "/?forward=1", once).json
        token, want, leader = take(client, "held"), found(client), leading(nodes)
        told = answer("backup", file, "-n", leader.ready["rest"])
        assert told["node"] != leader.name or leading(nodes) is not leader
        assert told["keys"] == len(want)
        assert answer("backup", "--check", file) == told
        with client.watch("") as watch:
            later = max(client.set("later", "1"), take(client, "later"))
            next(watch)
            place = watch.token

    dkv("restore", file, "--data-dir", tmp_path / "r1", "--id", "r1")
    restored = start("r1")
    joiner = start("r2", "--join", restored.ready["gossip"])
    eventually(joiner.voters, ["r1", "r2"])
    assert [each["id"] for each in joiner.ask("GET", "/nodes").json["members"]] == ["r1", "r2"]
    assert "origin=" in joiner.ask("GET", "/status").headers["X-DKV-Cluster"]
    assert joiner.settled("POST", "/?forward=1", once).json == first
    assert joiner.ask("HEAD", f"/v1/watch?from={place}").status == BadRequest.status
    with client_of(joiner) as client, client.watch("") as watch:
        assert found(client) == want
        assert client.lock_state("held").holder.token == token
        assert client.set("later", "2") == next(watch).revision > later
        assert take(client, "later") > later
    eventually(lambda: len({node.ask("GET", "/hashkv").json["digest"] for node in (restored, joiner)}), 1)

    restored.end()
    restored = start("r1", "--join", nodes[0].ready["gossip"])  # With a second member, it does not yield.
    eventually(lambda: nodes[1].gossip().get("r1"), "alive")
    nodes[1].end()
    assert start("n2").get("later") == "1"
    assert nodes[0].voters() == ["n1", "n2"]
    assert restored.get("later") == "2"

    # Without a majority nobody knows what was acknowledged.
    restored.end(signal.SIGKILL)
    eventually(joiner.leader, None)
    assert joiner.ask("GET", "/v1/backup").json["code"] in ("NO_LEADER", "TIMEOUT")


@pytest.mark.parametrize("file", sorted({NEWEST, NEWEST_SHARDED, *KEPT.glob("*.backup")}), ids=lambda path: path.name)
def test_a_backup_of_each_format_is_restored(file, start, tmp_path):
    assert file.exists(), "python -m tests.system.kept_backup makes it"
    want = json.loads(file.with_suffix(".json").read_text())
    dkv("restore", file, "--data-dir", tmp_path / "n1")
    node = start("n1")
    with client_of(node) as client:
        assert found(client) == want["keys"]
        assert client.lock_state("held").holder.token == want["locks"]["held"]
    dkv("backup", tmp_path / "again", "-n", node.ready["rest"])
    dkv("restore", tmp_path / "again", "--data-dir", tmp_path / "n2")
    assert answer("recover", "--data-dir", tmp_path / "n2", "--dry-run")["survivor"]["keys"] == len(want["keys"])


def test_stalled_backup_downloads_block_neither_writes_nor_other_backups(start, tmp_path):
    node, readers = start("n1"), []
    with client_of(node) as client, ExitStack() as stack:
        for number in range(12):  # This is more than the kernel's buffers take.
            client.set(f"large/{number}", "x" * 1_000_000)
        for number in range(BACKUPS_MAX):
            revision = client.set("count", str(number))
            reader = stack.enter_context(closing(http.client.HTTPConnection(node.ready["rest"], timeout=PATIENCE_S)))
            reader.connect()
            reader.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 256 * 1024)
            reader.request("GET", "/v1/backup")
            readers.append(stack.enter_context(reader.getresponse()))
            assert int(readers[-1].headers["X-DKV-Index"]) >= revision
        assert node.ask("GET", "/v1/backup").status == 429
        (tmp_path / "slow").write_bytes(readers[0].read())
        assert answer("backup", "--check", tmp_path / "slow")["revision"] == int(readers[0].headers["X-DKV-Index"])
        readers[1].close()
        eventually(lambda: "cut short" in node.output(), True)
        dkv("backup", tmp_path / "next", "-n", node.ready["rest"])

        assert node.end() == 0
    assert "Traceback" not in node.output()


def test_a_backup_writes_a_new_checkpoint_only_if_that_is_smaller_or_the_old_one_is_damaged(start, tmp_path):
    node = start("n1", "--groups", "1")
    command = ("backup", tmp_path / "file", "-n", node.ready["rest"])
    node.put("large", "x" * 1_000_000)
    assert answer(*command)["checkpoint_bytes"] == 0
    for letter in "abcd":
        node.put("large", letter * 1_000_000)
    assert answer(*command)["size_bytes"] < 4_100_000  # The value and its history; the log has five values.

    [checkpoint] = (tmp_path / "n1").glob("checkpoint-*")
    with checkpoint.open("r+b") as file:
        file.seek(-500_000, os.SEEK_END)
        file.write(b"rot")
    with pytest.raises((http.client.IncompleteRead, ConnectionResetError)):
        node.ask("GET", "/v1/backup")
    assert answer(*command)["keys"] == 1
    assert node.ask("GET", "/status").json["integrity"]["repairs"] == 1


def test_a_backup_over_tls_needs_an_admin_token_and_preserves_the_tokens(start, tmp_path):
    pki, root, file = Pki(tmp_path / "pki"), tmp_path / "root", tmp_path / "file"
    root.write_text("a-root-token-for-this-test")
    node = start("n1", *pki.flags("n1"), "--plain-http", "refuse", "--token-file", str(root), "--groups", "2")
    reach = ("-n", node.ready["rest"], "--tls-ca", pki.ca, "--token-file")
    token = answer("token", "create", "reader", "--read", "a", *reach, root)["token"]
    (tmp_path / "reader").write_text(token)
    dkv("set", "a", "x" * 900_000, *reach, root)
    assert "FORBIDDEN" in dkv("backup", file, *reach, tmp_path / "reader", code=1).stderr
    assert not file.exists()
    eventually(lambda: len(answer("backup", file, *reach, root)["parts"]), 2)
    assert file.stat().st_mode & 0o077 == 0
    dkv("restore", file, "--data-dir", tmp_path / "r1", "--id", "r1")
    with client_of(start("r1", "--token-file", str(root)), token=token) as client:
        assert len(client.get("a")) == 900_000


def test_a_backup_writes_no_checkpoint_if_the_disk_is_nearly_full(start, tmp_path):
    node = start("n1", "--groups", "1", "--fault-port", "0", wait=False)
    port = json.loads(node.child.stdout.readline())["port"]
    node.wait_ready()
    for number in range(12):
        node.put(f"large/{number % 4}", "x" * 1_000_000)
    with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=PATIENCE_S)) as faults:
        faults.request("PUT", "/faults/disk", json.dumps({"free_bytes": default_reserve_bytes(tmp_path) + 3_000_000}))
        assert faults.getresponse().status == 200
    assert answer("backup", tmp_path / "file", "-n", node.ready["rest"])["checkpoint_bytes"] == 0
    node.put("small", "1")
