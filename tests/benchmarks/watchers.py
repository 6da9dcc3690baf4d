"""What watchers cost a node: ``python -m tests.benchmarks.watchers``.

One node with its data on this disk. Memory: resident bytes of the node before and after so many idle watchers, each
with a prefix of its own. Latency: sets one after the other, in turns without and with those watchers. Apply: entries of
64 sets in this process, in turns with the history and with one that keeps nothing. Compare figures of one run only.
"""

from __future__ import annotations

import argparse
import json
import resource
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from pathlib import Path

import psutil

import dkv
from dkv.client import Client
from dkv.kv.commands import Batch, Command, Op, encode_batch
from dkv.kv.history import CHANGES_MAX, History
from dkv.kv.state_machine import KeyValue
from tests.system.processes import eventually

SETS = 400
TURNS = 3
APPLY_ENTRIES = 300
APPLY_ROUNDS = 12
FULL_ENTRIES = CHANGES_MAX // 64 + 20
"""After so many the history drops what is old, as it does in a node that runs."""


def connect(rest: str, count: int) -> list[socket.socket]:
    """So many watchers, all of them answered."""
    host, port = rest.split(":")
    watchers = []
    for number in range(count):
        sock = socket.create_connection((host, int(port)))
        sock.sendall(b"GET /v1/watch?prefix=idle%d/ HTTP/1.1\r\nHost: x\r\n\r\n" % number)
        watchers.append(sock)
    for sock in watchers:
        reply = sock.recv(4096)
        assert reply.startswith(b"HTTP/1.1 200"), f"a watcher was refused: {reply!r}"
    return watchers


def is_settled(rest: str, groups: int) -> bool:
    with closing(HTTPConnection(rest)) as connection:
        connection.request("GET", "/v1/shards")
        shards = json.load(connection.getresponse())
    return len(shards["groups"]) == groups and shards["settled"]


def set_ms(client: Client) -> list[float]:
    times = []
    for number in range(SETS):
        began = time.perf_counter()
        client.set(f"key{number % 100}", "0123456789abcdef")
        times.append((time.perf_counter() - began) * 1000)
    return times


def told(name: str, times: list[float]) -> str:
    ordered = sorted(times)
    return f"{name}: p50 {statistics.median(ordered):.3f} ms, p99 {ordered[len(ordered) * 99 // 100]:.3f} ms"


def measure_node(count: int, groups: int) -> None:
    """Memory and latency."""
    with tempfile.TemporaryDirectory() as directory, ExitStack() as stack:
        command = [sys.executable, "-m", "dkv", "serve", "--id", "n1", "--data-dir", str(Path(directory) / "n1")]
        command += [word for flag in ("--rest", "--gossip", "--raft") for word in (flag, "127.0.0.1:0")]
        command += ["--groups", str(groups)]
        node = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL))
        stack.callback(node.terminate)
        assert node.stdout is not None
        rest = json.loads(node.stdout.readline())["rest"]
        process = psutil.Process(node.pid)
        client = stack.enter_context(Client(rest))
        eventually(lambda: is_settled(rest, groups), True)
        set_ms(client)
        without: list[float] = []
        beside: list[float] = []
        for turn in range(TURNS):
            without += set_ms(client)
            before = process.memory_info().rss
            watchers = connect(rest, count)
            grown = process.memory_info().rss - before
            if not turn:
                print(f"{count} idle watchers: {grown / 1e6:.1f} MB resident, {grown / count / 1024:.2f} KB each")
            beside += set_ms(client)
            for sock in watchers:
                sock.close()
            time.sleep(1.0)
        print(told("a set without watchers", without))
        print(told(f"a set beside {count}", beside))


class Deaf(History):
    """Takes what it is told, and keeps nothing."""

    __slots__ = ()

    def close(self, index: int, size_bytes: int) -> None:
        self.keys.clear()
        self.records.clear()


def apply_us(history: History) -> float:
    """Microseconds a set."""
    commands = [Command(Op.SET, f"key{number:04d}", "0123456789abcdef") for number in range(64)]
    payload = encode_batch(Batch(1, commands))
    machine = KeyValue()
    machine._rows.history = history
    for index in range(1, FULL_ENTRIES):
        machine.apply(index, payload)
    began = time.process_time()
    for index in range(FULL_ENTRIES, FULL_ENTRIES + APPLY_ENTRIES):
        machine.apply(index, payload)
    return (time.process_time() - began) / APPLY_ENTRIES / len(commands) * 1e6


def measure_apply() -> None:
    """The least of many turns: what disturbs one only makes it longer."""
    turns = [(apply_us(Deaf()), apply_us(History())) for _ in range(APPLY_ROUNDS)]
    deaf, kept = (min(times) for times in zip(*turns, strict=True))
    print(f"apply: {deaf:.3f} µs a set with a history that keeps nothing, {kept:.3f} with ours ({kept / deaf:.3f})")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--watchers", type=int, default=10_000)
    parser.add_argument("--groups", type=int, default=1)
    asked = parser.parse_args()
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    if dkv.FORM == "plain":  # The compiled history takes no double.
        measure_apply()
    measure_node(asked.watchers, asked.groups)


if __name__ == "__main__":
    main()
