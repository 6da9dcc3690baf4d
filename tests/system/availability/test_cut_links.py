"""Real nodes with one broken link: between two of them, and between a client and the leader."""

import asyncio
import io
import json
import signal
import socket
import subprocess
import sys
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import pytest

from dkv.cli.importer import Importer
from dkv.client import AsyncClient, Client
from tests.benchmarks.callers import metric
from tests.system.processes import PATIENCE_S, cluster, leading
from tests.waiting import eventually

pytestmark = pytest.mark.slow


def dkv(*words):
    command = [sys.executable, "-m", "dkv", *words]
    return subprocess.run(command, capture_output=True, text=True, timeout=2 * PATIENCE_S, check=False).stdout


def test_a_sharded_cluster_with_tokens_keeps_serving_despite_a_cut_link_and_reports_the_link(testbed):
    testbed.verb("up", "3", "-d", "--groups", "per-node", "--tokens")
    addresses = testbed.addresses
    token_file = testbed.run_dir.path / "cluster.secrets" / "root.token"
    with Client(addresses, PATIENCE_S, token=token_file.read_text().split()[0]) as client:
        headers = {"Authorization": f"Bearer {client.create_token('shop', write='shop/')}"}
    testbed.verb("partition", "n1/n2")

    def first_error():
        try:
            for address in addresses:
                urlopen(f"http://{address}/readyz?groups", timeout=PATIENCE_S).close()
                for number in range(12):
                    request = Request(f"http://{address}/v1/kv/shop/{number}?raw", b"tea", headers, method="PUT")
                    urlopen(request, timeout=PATIENCE_S).close()
        except HTTPError as error:
            with error:  # It is an open response, which warns if it is collected.
                return str(error)
        except OSError as error:
            return str(error)
        return None

    def status():
        return dkv("status", "-n", ",".join(addresses), "--token-file", str(token_file))

    eventually(lambda: [metric(address, "dkv_network_peer_link_down") for address in addresses], [1, 1, 0])
    eventually(first_error, None)
    eventually(lambda: "link_down: n1 has no working link with n2" in status(), True)
    verdict = "the link between n1 and n2 is down: the cluster can lose no more nodes"
    eventually(lambda: status().splitlines()[-1], verdict)


def test_the_testbed_reports_the_nodes_at_both_ends_of_a_cut_link_as_unstable(testbed):
    testbed.verb("up", "3", "-d", "--groups", "per-node")

    def unstable():
        return {node for status in testbed.survey().statuses.values() for node in status.unstable}

    testbed.verb("partition", "n2/n3")
    eventually(lambda: unstable() >= {"n2", "n3"}, True)
    eventually(lambda: any(sample.avoided for sample in testbed.survey().samples.values()), True)


def test_both_clients_write_and_lock_through_a_follower_if_the_leader_is_unreachable(start, monkeypatch):
    nodes = cluster(start, 3, "--on-slow-leader", "stay")
    addresses = [node.ready["rest"] for node in nodes]
    leader_port = int(leading(nodes).ready["rest"].rpartition(":")[2])
    connect = socket.socket.connect
    refused = []

    def connect_through_firewall(connection, address):
        if address[1] == leader_port:
            refused.append(address)
            raise ConnectionRefusedError
        connect(connection, address)

    async def count_under_lock():
        async with AsyncClient(addresses, PATIENCE_S) as client, client.lock("job", ttl=PATIENCE_S):
            return await client.incr("count")

    monkeypatch.setattr(socket.socket, "connect", connect_through_firewall)
    with Client(addresses, PATIENCE_S) as client, client.lock("job", ttl=PATIENCE_S):
        assert client.incr("count") == 1
    assert refused
    refused.clear()
    assert asyncio.run(count_under_lock()) == 2
    assert refused


def test_an_import_goes_on_when_its_packets_to_the_leader_are_dropped(start, monkeypatch):
    nodes = cluster(start, 3, "--on-slow-leader", "stay")
    leader_port = int(leading(nodes).ready["rest"].rpartition(":")[2])
    send = socket.socket.send
    dropped = []

    def send_through_firewall(connection, data, *flags):
        if importer.stored and connection.getpeername()[1] == leader_port:
            dropped.append(data)
            return len(data)
        return send(connection, data, *flags)

    lines = "".join(json.dumps({"key": str(number), "val": "v"}) + "\n" for number in range(1500))
    monkeypatch.setattr("dkv.cli.importer.SLOW_TIMEOUT_S", 3600.0)  # No timeout ends the wait.
    with Client([node.ready["rest"] for node in nodes], PATIENCE_S) as client:
        importer = Importer(client, keep=False, first=1, allows_slow_link=True)
        monkeypatch.setattr(socket.socket, "send", send_through_firewall)
        list(importer.run(io.BytesIO(lines.encode())))
    assert dropped
    assert importer.stored == 1500


def test_dkv_status_reports_a_frozen_node_even_with_a_short_timeout(start):
    nodes = cluster(start, 3)
    leader = leading(nodes)
    frozen = next(node for node in nodes if node is not leader)

    def names_the_frozen_node():
        """The link times out after 3 s, so each try freezes the node again."""
        frozen.child.send_signal(signal.SIGSTOP)
        output = dkv("status", "-n", leader.ready["rest"], "--timeout", "400ms")
        frozen.child.send_signal(signal.SIGCONT)
        return f"{frozen.name} does not answer: the cluster can lose no more nodes" in output

    eventually(names_the_frozen_node, True)
