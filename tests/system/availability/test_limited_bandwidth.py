"""Large writes, catch-ups, joins and leaves on real nodes whose links have a limited bandwidth.

The commands' timeouts are shortened, so that a transfer of a few seconds outlasts them.
"""

import json
import shlex
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest
from click.testing import CliRunner
from dkv_harness.cluster.access.exchange import exchange
from dkv_harness.cluster.startup import NODE_COMMAND
from dkv_harness.cluster.verbs import membership
from dkv_harness.errors import Undecided

from dkv.cli import commands
from dkv.cli.cluster import _leave, _remove
from dkv.client import Client
from dkv.errors import DkvError
from dkv.leadership.stuck_leader import CONFIRM_S, STUCK_S
from tests.system.commands import SMALL_FILE, dkv
from tests.system.testbed import PATIENCE_S
from tests.waiting import eventually

pytestmark = pytest.mark.slow

SHORT_S = 6.0
"""Enough for the steps that show no progress, also on a busy machine. A node's start gets twice as much."""


@contextmanager
def filled(testbed, megabytes):
    with Client(testbed.addresses, timeout=PATIENCE_S) as client:
        for number in range(10 * megabytes):
            client.set(f"data/{number}", "v" * 100_000)
        yield client


def test_an_import_that_takes_seconds_to_replicate_causes_no_election(testbed):
    testbed.up(3)
    testbed.verb("bandwidth", "all", "300kB/s")
    leader = testbed.healthy()
    began = time.monotonic()
    dkv("import", "--nodes", leader.rest, stdin=SMALL_FILE.encode())
    assert time.monotonic() - began > 3, "the limit had no effect"
    assert testbed.survey().term == leader.status.term


def test_a_leader_whose_writes_time_out_on_its_link_is_replaced(testbed):
    testbed.up(3)
    slow = testbed.healthy()
    testbed.verb("bandwidth", slow.name, "20kB/s")
    with Client(testbed.addresses, timeout=1) as client, ThreadPoolExecutor(4) as pool:
        writes = [pool.submit(client.set, f"k{number}", "v" * 500_000) for number in range(4)]
        assert all(isinstance(write.exception(), DkvError) for write in writes)
    with Client(testbed.addresses, timeout=PATIENCE_S) as client:
        client.set("colour", "green")
        assert client.leader()["id"] != slow.name


def test_a_single_large_write_and_its_retries_on_a_slow_link_cause_no_election(testbed):
    testbed.up(3)
    testbed.verb("bandwidth", "all", "20kB/s")
    leader = testbed.healthy()
    with Client(testbed.addresses, timeout=2) as client, pytest.raises(DkvError):
        client.set("large", "v" * 500_000)
    time.sleep(STUCK_S + 2 * CONFIRM_S)
    assert testbed.survey().term == leader.status.term


def test_a_catch_up_larger_than_the_send_queue_does_not_overflow_it(testbed, tmp_path):
    (tmp_path / "dkv.toml").write_text("[raft_options]\ncheckpoint_bytes = 200000000\n")
    testbed.verb("up", "3", "-d", "--node-command", shlex.join([*NODE_COMMAND, "--config", str(tmp_path / "dkv.toml")]))
    testbed.verb("kill", "n3")
    with filled(testbed, 100):
        testbed.verb("bandwidth", "n3", "25000kB/s")
        testbed.verb("start", "n3")
    assert len({digest.digest for digest in testbed.digests()}) == 1
    assert not [path for path in testbed.run_dir.path.glob("nodes/*/stderr.log") if "send queue" in path.read_text()]


def test_adding_a_node_does_not_time_out_while_the_join_makes_progress(testbed, monkeypatch):
    monkeypatch.setattr(membership, "CHANGE_S", 2 * SHORT_S)
    testbed.up(1)
    said = []
    testbed.cluster.say = said.append
    with filled(testbed, 13) as client:
        port = client.status()["config"]["fault_port"]
    limit = {"n2": {"send": {"rate_bytes_s": 1_000_000}}}
    assert exchange(f"127.0.0.1:{port}", "PUT", "/faults/links", limit, PATIENCE_S).status == 200
    began = time.monotonic()
    assert "2 voters now" in membership.add(testbed.cluster)[0]
    assert time.monotonic() - began > membership.CHANGE_S
    assert len({line for line in said if "(n2: " in line and " MiB)" in line}) > 3


def leave_by_testbed(testbed, name):
    with pytest.raises(Undecided, match="replicas have not moved"):
        membership.leave(testbed.cluster, name, timeout_s=2)
    membership.leave(testbed.cluster, name)


def leave_by_dkv(testbed, name):
    words = [name, "--nodes", testbed.survey().member(name).rest, "-o", "json"]
    assert CliRunner().invoke(_leave, [*words, "--timeout", "2s"]).exit_code != 0
    result = CliRunner().invoke(_leave, words)
    assert result.exit_code == 0, result.output
    assert json.loads(result.stdout)["left"]


@pytest.mark.parametrize("leave", [leave_by_testbed, leave_by_dkv])
def test_a_leaving_node_waits_for_its_replica_to_move_without_blocking_reads(testbed, monkeypatch, leave):
    monkeypatch.setattr(membership, "CHANGE_S", SHORT_S)
    monkeypatch.setattr(commands, "CHANGE_TIMEOUT_S", SHORT_S)
    testbed.verb("up", "3", "-d", "--groups", "2", "--replicas", "2")
    with filled(testbed, 12) as client:
        group = client.shards()["groups"][1]
    (name,) = set(group["replicas"]) - {group["leader"]["id"]}
    (target,) = {"n1", "n2", "n3"} - set(group["replicas"])
    testbed.verb("bandwidth", "all", "500kB/s")
    began = time.monotonic()
    with ThreadPoolExecutor() as threads, Client(testbed.survey().member(target).rest, timeout=SHORT_S) as reader:
        leaving = threads.submit(leave, testbed, name)
        while not leaving.done():
            assert [reader.get(f"absent/{number}") for number in range(4)] == [None] * 4
            time.sleep(0.1)
        leaving.result()
        assert time.monotonic() - began > SHORT_S + 2
        eventually(lambda: name in reader.nodes()["voters"], False)
        assert reader.count("data/") == 120


def remove_by_dkv(testbed, name):
    result = CliRunner().invoke(_remove, [name, "--nodes", ",".join(testbed.addresses)])
    assert result.exit_code == 0, result.output


@pytest.mark.parametrize("remove", [lambda testbed, name: membership.remove(testbed.cluster, name), remove_by_dkv])
def test_a_removal_survives_a_change_of_leader(testbed, remove):
    testbed.verb("up", "4", "-d", "--groups", "2", "--replicas", "2")
    with filled(testbed, 8) as client, ThreadPoolExecutor() as threads:
        client.set_shards(balance=False)
        group = client.shards()["groups"][1]
        (name,) = set(group["replicas"]) - {group["leader"]["id"]}
        client.transfer(group["leader"]["id"])
        testbed.verb("bandwidth", "all", "500kB/s")
        removing = threads.submit(remove, testbed, name)
        eventually(lambda: any(each.backlogs for each in testbed.survey().statuses.values()), True)
        time.sleep(3)  # The command has seen the progress by then.
        (target,) = client.shards()["groups"][1]["adding"]
        (idle,) = set(testbed.survey().names) - {*group["replicas"], target}
        client.transfer(idle)
        removing.result()
        eventually(lambda: name in client.nodes()["voters"], False)
