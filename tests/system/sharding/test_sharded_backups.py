"""Backups and recovery of two nodes that have one replica of each group, so that neither has all keys."""

import itertools
import random
import shutil
import threading
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from types import SimpleNamespace
from urllib.error import HTTPError

import pytest

from dkv.backup import bootstrap
from dkv.client import Client, Set
from dkv.protocol import backup_format
from dkv.slots import SLOTS, slot_of
from tests.system.commands import answer, dkv
from tests.system.kept_data import fill, found, settle, take
from tests.system.processes import PATIENCE_S, Process
from tests.waiting import eventually

pytestmark = pytest.mark.slow

ONCE = [{"cmd": "set", "key": f"once/{number}", "val": "1", "id": f"id-{number}"} for number in range(12)]
TOGETHER = [f"together/{number}" for number in range(12)]
IN_TURN = [f"in-turn/{number}" for number in range(12)]
BACKUPS = 12


def client_of(node):
    return Client(node.ready["rest"], timeout=PATIENCE_S)


def saved_at(node):
    """The state that a backup restores to. A node may refuse one while this machine stands still."""
    for _ in range(10):
        with (
            suppress(HTTPError),
            urllib.request.urlopen(f"http://{node.ready['rest']}/v1/backup", timeout=PATIENCE_S) as reply,
        ):
            reader = backup_format.Reader(reply.read)
            return bootstrap.load(
                bootstrap.blocks(bootstrap.Seed(10**9, reader.manifest.parts), reader.body(lambda *told: None))
            )
    raise AssertionError(f"{node.name} makes no backup")


def saved_under_load(nodes):
    """For each backup: how often each deed had been acknowledged before it began, and its state."""
    over, rng = threading.Event(), random.Random(1)
    deeds = {
        "together": lambda client, n: client.txn().then(*(Set(key, str(n)) for key in TOGETHER)).commit(),
        "in turn": lambda client, n: client.set(IN_TURN[n % len(IN_TURN)], str(n)),
        "expiring": lambda client, n: client.set(f"brief/{n}", "x", ttl=0.05),
        "moving": lambda client, n: client.move_slots([slot_of(rng.choice(TOGETHER + IN_TURN))], rng.randint(1, 3)),
    }
    done, states = dict.fromkeys(deeds, 0), []

    def repeat(name):
        with client_of(nodes[0]) as client:
            while not over.wait(0.002):
                deeds[name](client, done[name] + 1)
                done[name] += 1

    with ThreadPoolExecutor(len(deeds)) as pool:
        running = [pool.submit(repeat, name) for name in deeds]
        try:
            eventually(lambda: done["in turn"] > len(IN_TURN), True)
            for number, node in zip(range(BACKUPS), itertools.cycle(nodes)):
                eventually(lambda number=number: min(done.values()) > number, True)
                states.append((dict(done), saved_at(node)))
        finally:
            over.set()
            for each in running:
                each.result()
    return states


@pytest.fixture(scope="module")
def old(tmp_path_factory):
    """A cluster that was backed up and then killed. ``n1`` had all groups at first, and has closed one."""
    home, flags = tmp_path_factory.mktemp("old"), ("--groups", "3", "--replicas", "1")
    with closing(Process(home, "n1", *flags)) as first, client_of(first.wait_ready()) as client:
        settle(client)
        with closing(Process(home, "n2", *flags, "--join", first.ready["gossip"])) as second:
            eventually(second.wait_ready().voters, ["n1", "n2"])
            eventually(lambda: len(client.status(first.ready["rest"])["groups"]), 2)
            client.set_shards(balance=False)
            states = saved_under_load([first, second])
            client.delete_prefix("brief/")
            fill(client)
            for number in range(12):  # Each group has several chunks.
                client.set(f"large/{number}", "x" * 300_000)
            answers = [first.settled("POST", "/?forward=1", once).json for once in ONCE]
            token, keys = take(client, "held"), found(client)
            assert answer("backup", home / "file", "--direct", "-n", second.ready["rest"])["keys"] == len(keys)
            table = client.shards()
    return SimpleNamespace(home=home, states=states, answers=answers, token=token, keys=keys, table=table)


def has_all(node, old):
    with client_of(node) as client:
        settle(client)
        assert [node.settled("POST", "/?forward=1", once).json for once in ONCE] == old.answers
        assert found(client) == old.keys
        assert client.lock_state("held").holder.token == old.token
        assert min(client.set(key, "new") for key in TOGETHER) > 10**9


def slots_without(name, table):
    groups = {group["id"] for group in table["groups"] if name not in group["replicas"]}
    return [slot for slot in range(SLOTS) if table["slots"][slot] in groups]


def test_a_backup_is_a_consistent_snapshot_while_transactions_run_and_slots_move(old):
    for done, machine in old.states:
        [together] = {int(machine.get(key).value) for key in TOGETHER}
        in_turn = [int(machine.get(key).value) for key in IN_TURN]
        assert max(in_turn) - min(in_turn) == len(IN_TURN) - 1
        assert together >= done["together"]
        assert max(in_turn) >= done["in turn"]


def test_a_restored_cluster_is_sharded_again(old, start, tmp_path):
    assert dkv("restore", old.home / "file", "--data-dir", tmp_path / "n1").stdout.endswith("--groups 3\n")
    has_all(start("n1", "--groups", "3"), old)


def test_the_data_directories_of_two_surviving_nodes_are_recovered_into_one_cluster(old, start, tmp_path):
    shutil.copytree(old.home, tmp_path, dirs_exist_ok=True)
    both = ("recover", "--data-dir", tmp_path / "n1", "--data-dir", tmp_path / "n2", "--yes")
    assert "the majority is not lost" in dkv(*both, code=1).stderr
    told = answer(*both, "--force")
    assert (told["keys"], told["missing_slots"], told["outdated_slots"]) == (len(old.keys), [], [])
    assert "one cluster" in dkv(*both, code=1).stderr
    assert answer("restore", told["kept"], tmp_path / "n2", "--data-dir", tmp_path / "look")["keys"] == len(old.keys)
    has_all(start("n1", "--groups", "3"), old)


@pytest.mark.parametrize(("name", "said"), [("n1", "only an outdated copy"), ("n2", "Nobody has")])
def test_recovery_lists_the_missing_slots_and_continues_only_with_the_partial_flag(old, name, said, tmp_path):
    directory, lacking = shutil.copytree(old.home / name, tmp_path / name), slots_without(name, old.table)
    recover = ("recover", "--data-dir", directory, "--yes", "--force")
    for command in (recover, ("restore", directory, "--data-dir", tmp_path / "look")):
        refused = dkv(*command, code=1)
        assert said in refused.stdout.splitlines()[0]
        assert "--partial" in refused.stderr
    told = answer(*recover, "--partial")
    assert sorted(told["missing_slots"] + told["outdated_slots"]) == lacking
    assert told["keys"] == sum(slot_of(key) not in lacking for key in old.keys)
