"""``dkv import`` and ``dkv export`` over a link on which one value takes longer than their default timeout."""

import json
import signal
import socket
import subprocess
import sys
import threading
import time
from contextlib import contextmanager, suppress
from socketserver import BaseRequestHandler, ThreadingTCPServer
from urllib.request import Request, urlopen

import pytest

from dkv.cli.commands import TIMEOUT_S
from dkv.cli.exporter import Exporter
from dkv.cli.slow_requests import SLOW_TIMEOUT_S
from dkv.client import Client
from dkv.errors import ClientExit
from dkv.slots import slot_of
from tests.system.commands import SMALL_FILE
from tests.system.processes import PATIENCE_S, cluster, leading
from tests.waiting import eventually

pytestmark = pytest.mark.slow

BYTES_PER_S = 125_000
VALUE = "v" * int(BYTES_PER_S * (TIMEOUT_S + 1))
LINE = json.dumps({"key": "k", "val": VALUE}) + "\n"


def relay(source, target, is_slow, copy=None):
    with suppress(OSError):
        while data := source.recv(8192):
            if is_slow:
                time.sleep(len(data) / BYTES_PER_S)
            if copy is not None:
                copy += data
            target.sendall(data)
    with suppress(OSError):
        target.shutdown(socket.SHUT_RDWR)


@contextmanager
def slow_link(node, direction, uploaded=None):
    """Yield the address of a proxy to the node that is slow "up" or "down"."""

    class Handler(BaseRequestHandler):
        def handle(self):
            with socket.create_connection(tuple(node.ready["rest"].split(":"))) as to_node:
                replies = threading.Thread(target=relay, args=(to_node, self.request, direction == "down"))
                replies.start()
                relay(self.request, to_node, direction == "up", uploaded)
                replies.join()

    with ThreadingTCPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            yield f"127.0.0.1:{server.server_address[1]}"
        finally:
            server.shutdown()


def dkv(address, *words, lines=LINE):
    command = [sys.executable, "-m", "dkv", *words, "--nodes", address]
    return subprocess.run(command, input=lines, capture_output=True, text=True, timeout=SLOW_TIMEOUT_S / 2)


def test_an_import_over_a_slow_link_does_not_time_out(start):
    node = start("n1")
    with slow_link(node, "up") as address:
        result = dkv(address, "import")
    assert result.returncode == 0, result.stderr
    assert node.get("k") == VALUE


def test_an_import_sent_to_a_follower_is_redirected_before_its_data_is_uploaded(start):
    nodes = cluster(start, 3)
    leader = leading(nodes)
    uploaded = bytearray()
    with slow_link(next(node for node in nodes if node is not leader), "up", uploaded) as address:
        result = dkv(address, "import", lines=SMALL_FILE)
    assert result.returncode == 0, result.stderr
    assert 0 < len(uploaded) < len(SMALL_FILE) / 10
    assert leader.get("899") == "v" * 1000


def test_an_export_over_a_slow_link_does_not_time_out(start):
    node = start("n1")
    node.put("k", VALUE)
    with slow_link(node, "down") as address:
        result = dkv(address, "export")
    assert result.returncode == 0, result.stderr
    assert json.loads(result.stdout) == json.loads(LINE)


def test_a_small_export_completes_although_its_node_is_killed_after_the_first_item(start):
    node = start("n1")
    sets = [{"cmd": "set", "key": str(number), "val": "v" * 1000} for number in range(500)]
    assert node.settled("POST", "/", sets).status == 200
    with Client(node.ready["rest"], timeout=PATIENCE_S) as client:
        items = Exporter(client, allows_slow_link=True).scan("")
        next(items)
        node.end(signal.SIGKILL)
        assert len(list(items)) == 499


@pytest.mark.parametrize("command", ["import", "export"])
def test_an_explicit_timeout_ends_a_slow_transfer_even_if_it_makes_progress(start, command):
    node = start("n1")
    node.put("k", VALUE)
    with slow_link(node, "down") as address:
        assert "did not answer in time" in dkv(address, command, "--timeout", "1").stderr


@pytest.mark.parametrize(("command", "direction"), [("import", "up"), ("export", "down")])
def test_the_timeout_does_not_limit_the_total_time_of_an_import_or_export_of_small_values(start, command, direction):
    node = start("n1")
    if command == "export":
        assert dkv(node.ready["rest"], "import", lines=SMALL_FILE).returncode == 0
    with slow_link(node, direction) as address:
        result = dkv(address, command, "--timeout", "5s", lines=SMALL_FILE)
    assert result.returncode == 0, result.stderr
    assert len(dkv(node.ready["rest"], "export").stdout.splitlines()) == 900


def test_an_import_exits_with_the_code_for_unreachable_if_no_node_is_running(start):
    node = start("n1")
    node.end(signal.SIGKILL)
    result = dkv(node.ready["rest"], "import", lines=SMALL_FILE)
    assert result.returncode == ClientExit.UNREACHABLE, result.stderr


def test_an_import_to_a_frozen_node_fails_and_says_from_which_line_to_resume(start):
    node = start("n1")
    node.child.send_signal(signal.SIGSTOP)
    result = dkv(node.ready["rest"], "import")
    assert result.returncode == ClientExit.UNKNOWN
    assert "--from-line 1" in result.stderr


def test_an_import_fails_promptly_if_the_cluster_loses_its_majority(start):
    nodes = cluster(start, 2, "--on-follower", "forward")
    leader = leading(nodes)
    (follower,) = [node for node in nodes if node is not leader]
    command = [sys.executable, "-m", "dkv", "import", "--nodes", follower.ready["rest"]]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as importing:
        try:
            print(2 * LINE, end="", file=importing.stdin, flush=True)  # The last line is sent when the input ends.
            eventually(lambda: follower.ask("GET", "/v1/kv/k").status, 200)
            leader.child.send_signal(signal.SIGSTOP)
            _, errors = importing.communicate(timeout=SLOW_TIMEOUT_S / 3)
        finally:
            importing.kill()
    assert "--from-line" in errors


def test_an_export_does_not_time_out_on_a_slow_link_between_nodes(start):
    nodes = {node.name: node for node in cluster(start, 2, "--groups", "2", "--replicas", "1", "--fault-port", "0")}

    def table():
        return nodes["n1"].ask("GET", "/v1/shards").json

    eventually(lambda: len(table()["groups"]) > 1 and table()["settled"], True)
    group = table()["groups"][-1]
    slots = table()["slots"]
    key = next(key for key in map(str, range(100)) if slots[slot_of(key)] == group["id"])
    owner = nodes.pop(group["replicas"][0])
    (other,) = nodes.values()
    owner.put(key, VALUE)
    rule = json.dumps({other.name: {"send": {"rate_bytes_s": BYTES_PER_S}}}).encode()
    port = owner.ready["fault_port"]
    urlopen(Request(f"http://127.0.0.1:{port}/faults/links", rule, method="PUT"), timeout=PATIENCE_S).close()
    result = dkv(other.ready["rest"], "export")
    assert result.returncode == 0, result.stderr
    assert json.loads(result.stdout) == {"key": key, "val": VALUE}


def test_an_import_fails_promptly_if_one_group_loses_its_majority(testbed):
    testbed.verb("up", "5", "-d", "--groups", "3", "--replicas", "3")
    lines = "".join(json.dumps({"key": f"k/{number}", "val": "v" * 50}) + "\n" for number in range(4000))
    command = [sys.executable, "-m", "dkv", "import", "--nodes", ",".join(testbed.addresses)]
    with (
        Client(testbed.addresses, PATIENCE_S) as client,
        subprocess.Popen(command, stdin=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as importing,
    ):
        try:
            print(lines, end="", file=importing.stdin, flush=True)
            eventually(lambda: client.get("k/2000"), "v" * 50)
            testbed.verb("pause", ",".join(client.shards()["groups"][-1]["replicas"][:2]))
            _, errors = importing.communicate(lines, timeout=SLOW_TIMEOUT_S / 2)
        finally:
            importing.kill()
    assert "--from-line" in errors
