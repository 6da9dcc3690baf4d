"""A cluster with a node of the released version: new kinds of entries wait for it, also while it is away."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from dkv.client import AnswerLost, Client, DkvError, Get, Set
from dkv.client.requests.calls import batch, put
from dkv.kv.features import MARKED_CALLS, SCOPED_IDS, USUAL
from dkv.slots import slot_of
from tests.system.kept_data import settle
from tests.system.processes import PATIENCE_S, Process, Start, cluster, eventually, leading
from tests.system.releases import released

TXN = {"compare": [], "then": [{"cmd": "set", "key": "by", "val": "txn"}]}

pytestmark = pytest.mark.slow


def transact(node: Process) -> str:
    reply = node.ask("POST", "/v1/txn?forward=1", TXN)
    return "OK" if reply.status == 200 else reply.json["code"]


def level(node: Process) -> int:
    return node.ask("GET", "/status").json["feature_level"]


def test_a_node_can_be_downgraded_only_until_all_nodes_have_run_the_new_version_together(
    start: Start, tmp_path: Path
) -> None:
    start_old = released("0.1.0", start, tmp_path)
    old = start_old("n1")
    assert old.ask("GET", "/status").json["version"] == "0.1.0"
    old.put("by", "old")
    new = [start(name, "--join", old.ready["gossip"]) for name in ("n2", "n3")]
    for node in new:
        eventually(node.voters, ["n1", "n2", "n3"])

    # All that live are new, but nobody knows which version the dead one will come back with.
    old.end(signal.SIGKILL)
    for node in new:
        eventually(lambda node=node: node.gossip()["n1"], "failed")
    eventually(lambda: transact(new[0]), "UPGRADE_PENDING")
    with Client([node.ready["rest"] for node in new], timeout=PATIENCE_S) as client:
        client.set("by", "new")
    old = start_old("n1")
    assert old.get("by") == "new"
    eventually(lambda: len({node.ask("GET", "/hashkv").json["digest"] for node in (old, *new)}), 1)
    assert [level(node) for node in new] == [1, 1]
    leader = leading([old, *new])
    assert leader.ask("PATCH", "/v1/shards", {"groups": 2}).status == (404 if leader is old else 501)

    assert old.end() == 0
    upgraded = start("n1")
    eventually(lambda: transact(new[0]), "OK")
    assert (upgraded.get("by"), level(upgraded)) == ("txn", USUAL)

    # From now on the old version neither opens its data nor joins, and trying does no harm.
    assert upgraded.end() == 0
    back = start_old("n1", wait=False)
    assert back.wait() == 2
    assert "format" in back.output().splitlines()[-1]
    stranger = start_old("n4", "--join", new[0].ready["gossip"], wait=False)
    eventually(lambda: "feature level" in stranger.output(), True)
    assert new[0].voters() == ["n1", "n2", "n3"]
    assert start("n1").get("by") == "txn"


@pytest.mark.parametrize(("groups", "level_before"), [(1, 2), (3, 3)])
def test_an_upgraded_node_can_be_downgraded_only_by_wiping_it_and_rejoining(
    start: Start, tmp_path: Path, groups: int, level_before: int
) -> None:
    start_old = released("0.5.0.dev0", start, tmp_path)
    nodes = {node.name: node for node in cluster(start_old, 3)}
    written: dict[str, str] = {}

    def restart(name: str, begin: Start) -> None:
        assert nodes[name].end() == 0
        nodes[name] = begin(name)
        for number in range(6):
            written[f"{len(written)}/{number}"] = name
        client.batch([Set(key, value) for key, value in list(written.items())[-6:]])

    with Client([node.ready["rest"] for node in nodes.values()], timeout=PATIENCE_S) as client:
        if groups > 1:
            client.set_shards(groups=groups)
            settle(client)
        for name in ("n1", "n2"):
            restart(name, start)
            assert (level(nodes[name]), (tmp_path / name / "journal").exists()) == (level_before, True)

        identity = nodes["n2"].ready["identity"]
        assert nodes["n2"].end(signal.SIGKILL) != 0
        back = start_old("n2", wait=False)
        assert back.wait() == 2
        assert "written by a newer dkv (format 4" in back.output().splitlines()[-1]
        nodes["n2"] = start("n2")
        assert nodes["n2"].ready["identity"] == identity

        # The way back, as the manual has it.
        assert nodes["n1"].end() == 0
        client.remove("n1")
        shutil.rmtree(tmp_path / "n1")
        nodes["n1"] = start_old("n1", "--join", nodes["n3"].ready["gossip"])
        eventually(nodes["n2"].voters, ["n1", "n2", "n3"])
        if groups > 1:
            settle(client)
        restart("n3", start)
        assert level(nodes["n3"]) == level_before
        restart("n1", start)
        eventually(lambda: [level(node) for node in nodes.values()], [USUAL] * 3)
        assert {key: nodes["n1"].get(key) for key in written} == written


def test_a_damaged_node_repairs_itself_among_members_of_an_older_version(start: Start, tmp_path: Path) -> None:
    nodes = cluster(released("0.5.0.dev0", start, tmp_path), 3)
    nodes[0].put("kept", "1")
    assert nodes[0].end() == 0
    (tmp_path / "n1" / "log.db").unlink()
    founder = start("n1", wait=False).wait_damaged().wait_ready()
    assert (founder.get("kept"), founder.ready["cluster"]) == ("1", nodes[1].ready["cluster"])
    assert founder.ready["identity"] != nodes[0].ready["identity"]


@pytest.mark.parametrize("groups", [1, 3])
def test_request_ids_are_separate_for_each_token_after_an_upgrade(start: Start, tmp_path: Path, groups: int) -> None:
    (tmp_path / "token").write_text(root := "r" * 20)
    flags = ("--token-file", str(tmp_path / "token"), "--anonymous", "allow")
    nodes = cluster(released("0.5.0.dev0", start, tmp_path), 2, *flags)
    addresses = [node.ready["rest"] for node in nodes]

    def order(token: str, key: str) -> int | str:
        with Client(addresses, timeout=PATIENCE_S, token=token) as client:
            try:
                return client._run(put(key, "17", cas=None, ttl_s=None, id="order-17")).revision
            except DkvError as error:
                return error.code

    def upgrade(place: int) -> None:
        assert nodes[place].end() == 0
        nodes[place] = start(nodes[place].name, *flags, rest=addresses[place])
        assert nodes[place].settled("GET", "/readyz").status == 200

    with Client(addresses, timeout=PATIENCE_S, token=root) as admin:
        books, toys = (admin.create_token(name, write=[""]) for name in ("books", "toys"))
        if groups > 1:
            admin.set_shards(groups=groups)
            settle(admin)
    first = order(books, "{shop}/books")
    upgrade(0)
    assert (order(books, "{shop}/books"), order(toys, "{shop}/toys")) == (first, "ID_REUSED")
    assert nodes[0].settled("POST", "/v1/unlock/a?forward=1").status in (404, 501)
    upgrade(1)
    eventually(lambda: [level(node) for node in nodes], [USUAL] * 2)
    second = order(toys, "{shop}/toys")
    assert [order(books, "{shop}/books"), order(toys, "{shop}/toys")] == [first, second]
    assert isinstance(first, int)
    assert isinstance(second, int)


OLD_CLIENT = """
import sys, dkv, dkv.client
with dkv.client.Client(sys.argv[1], timeout=60) as client:
    client.batch([dkv.client.Set(f"old/{number}", "v") for number in range(8)])
    client.set("old", dkv.__version__)
"""


@pytest.mark.parametrize("groups", [1, 2])
def test_new_request_id_formats_are_enabled_only_after_the_last_old_node_is_upgraded(
    start: Start, tmp_path: Path, groups: int
) -> None:
    nodes = cluster(released("0.7.0.dev0", start, tmp_path), 2)
    addresses, answers = [node.ready["rest"] for node in nodes], dict[str, Any]()

    def load_and_repeat(id: str) -> None:
        """Each batch so far keeps its first answer, also after its slots have moved to and fro."""
        for each in (*answers, id):
            commands = [Set(f"{{{number % 2}}}{each}/{number}", "v") for number in range(12)]
            told = client._run(batch(commands, "none", each))
            assert answers.setdefault(each, told) == told
        if groups > 1:
            client.move_slots([slot_of("{0}")], len(answers) % 2 + 1)
            settle(client)
        eventually(lambda: len({node.ask("GET", "/hashkv").json["digest"] for node in nodes}), 1)

    def upgrade(place: int) -> None:
        assert nodes[place].end() == 0
        nodes[place] = start(nodes[place].name, rest=addresses[place])
        assert nodes[place].settled("GET", "/readyz").status == 200

    def marks() -> list[str | None]:
        return [node.ask("GET", "/livez").headers["X-DKV-Mark"] for node in nodes]

    with Client(addresses, timeout=PATIENCE_S) as client:
        if groups > 1:
            client.set_shards(groups=groups)
            settle(client)
            client.set_shards(balance=False)
        load_and_repeat("old")
        upgrade(0)
        load_and_repeat("mixed")
        assert (marks(), [level(node) for node in nodes]) == (["0", None], [SCOPED_IDS] * 2)
        upgrade(1)
        eventually(lambda: "0" in marks(), False)
        for id in ("new", "newer"):
            load_and_repeat(id)

        environment = {**os.environ, "PYTHONPATH": str(tmp_path / "0.7.0.dev0"), "PYTHONSAFEPATH": "1"}
        subprocess.run(
            [sys.executable, "-c", OLD_CLIENT, addresses[0]], env=environment, check=True, timeout=PATIENCE_S
        )
        assert (client.get("old"), client.get("old/7")) == ("0.7.0.dev0", "v")


OLD_REPEATER = """
import sys
from dkv.client import Client, DkvError, Get, Set
from dkv.client.calls import batch
with Client(sys.argv[1], timeout=60) as client:
    swap = batch([Get("{0}swapped"), Set("{0}swapped", "by an old client")], "none", "old client")
    first, again = client._run(swap), client._run(swap)
    assert first[0].val and isinstance(again[0], DkvError) and again[1] == first[1], (first, again)
"""


@pytest.mark.parametrize("groups", [1, 2])
def test_reads_in_a_batch_get_request_ids_only_after_the_last_old_node_is_upgraded(
    start: Start, tmp_path: Path, groups: int
) -> None:
    nodes = cluster(released("0.8.0.dev0", start, tmp_path), 2)
    addresses = [node.ready["rest"] for node in nodes]

    def swap(id: str, atomic: bool = True) -> list[Any]:
        commands = [Get("{0}swapped"), Set("{0}swapped", id), Get("{1}kept"), Get("{0}swapped")]
        answers = client._run(batch(commands, "none", id, atomic=atomic))
        eventually(lambda: len({node.ask("GET", "/hashkv").json["digest"] for node in nodes}), 1)
        return answers

    def upgrade(place: int) -> None:
        assert nodes[place].end() == 0
        nodes[place] = start(nodes[place].name, rest=addresses[place])
        assert nodes[place].settled("GET", "/readyz").status == 200

    def move(*owners: int) -> None:
        for tag, group in enumerate(owners if groups > 1 else ()):
            client.move_slots([slot_of(f"{{{tag}}}")], group)

    with Client(addresses, timeout=PATIENCE_S) as client:
        if groups > 1:
            client.set_shards(groups=groups)
            settle(client)
            client.set_shards(balance=False)
        move(2, 1)
        client.set("{1}kept", "kept")
        upgrade(0)
        client.transfer(nodes[0].name)
        assert swap("mixed")[1:] == swap("mixed")[1:]
        assert [level(node) for node in nodes] == [MARKED_CALLS] * 2
        upgrade(1)
        eventually(lambda: [level(node) for node in nodes], [USUAL] * 2)
        firsts = {atomic: swap(f"new {atomic}", atomic) for atomic in (True, False)}
        move(1, 2)
        for atomic, first in firsts.items():
            lost, *others = swap(f"new {atomic}", atomic)
            assert (type(lost), others) == (AnswerLost, first[1:])

    environment = {**os.environ, "PYTHONPATH": str(tmp_path / "0.8.0.dev0"), "PYTHONSAFEPATH": "1"}
    subprocess.run([sys.executable, "-c", OLD_REPEATER, addresses[0]], env=environment, check=True, timeout=PATIENCE_S)
