"""What a fleet's reconnects cost when the nodes are short of CPU time: ``python -m tests.benchmarks.reconnects``.

Three nodes run with ``--production``. Each instance has its own client, two mirrors, an ephemeral key and a lock. All
start at once. When they have settled, the events happen, and the fleet is observed for longer than its TTL. A flag
changes every second. The exit code is 1 if a lock or a key was lost, or a mirror was stale at the end.
"""

from __future__ import annotations

import argparse
import asyncio
import multiprocessing
import ssl
import sys
import threading
import time
from collections import Counter
from contextlib import AsyncExitStack, ExitStack, suppress
from itertools import count

from dkv.client import AsyncClient, Client, DkvError
from dkv.node.process import allow_open_files
from tests.benchmarks import callers

TTL_S = 30
PROCESSES = 4
START_S_MAX = 240
SETTLING_S = 25
"""Long enough for every client to have refreshed its list of members twice."""
STALE_S = 3
"""A mirror is stale if it lacks a flag that was acknowledged this long ago."""


class Instance:
    """One instance of a service. It starts again after an error, as under a supervisor."""

    def __init__(self, name):
        self.name, self.is_up = name, False

    def parts(self, client):
        yield client.mirror("flags/")
        yield client.mirror("peers/")
        yield client.ephemeral(f"peers/{self.name}", "address", ttl=TTL_S)
        yield client.lock(self.name, ttl=TTL_S)

    def run(self, client):
        while True:
            with suppress(DkvError), ExitStack() as stack:
                self.begin(*[stack.enter_context(part) for part in self.parts(client)])
                threading.Event().wait()

    async def run_async(self, client):
        while True:
            with suppress(DkvError):
                async with AsyncExitStack() as stack:
                    self.begin(*[await stack.enter_async_context(part) for part in self.parts(client)])
                    await asyncio.Event().wait()

    def begin(self, flags, peers, key, lock):
        self.mirrors, self.key, self.lock, self.revision = (flags, peers), key, lock, key.revision
        self.is_up = True

    def facts(self, flag):
        if not self.is_up:
            return Counter()
        stale = sum(int(mirror.get(f"{prefix}/flag", -1)) < flag for prefix, mirror in self._by_prefix())
        lost = (not self.lock.is_held) + (self.key.revision != self.revision)
        return Counter(up=1, stale=stale, lost=lost)

    def _by_prefix(self):
        return zip(("flags", "peers"), self.mirrors, strict=True)


def count_handshakes():
    """Return a list that grows with each TLS handshake that this process begins."""
    begun = []

    def counting(wrap):
        def counted(*arguments, **options):
            if not options.get("server_side"):  # ``trust.clear_errors`` makes such an object, and no handshake.
                begun.append(1)
            return wrap(*arguments, **options)

        return counted

    ssl.SSLContext.wrap_socket = counting(ssl.SSLContext.wrap_socket)
    ssl.SSLContext.wrap_bio = counting(ssl.SSLContext.wrap_bio)
    return begun


def work(pipe, kind, names, addresses, credentials):
    """Run instances, and answer each flag that arrives on ``pipe`` with their facts."""
    begun = count_handshakes()
    instances = [Instance(name) for name in names]

    async def run_all():
        await asyncio.gather(*(each.run_async(AsyncClient(addresses, **credentials)) for each in instances))

    if kind == "AsyncClient":
        threading.Thread(target=asyncio.run, args=(run_all(),), daemon=True).start()
    for each in instances if kind == "Client" else ():
        threading.Thread(target=each.run, args=(Client(addresses, **credentials),), daemon=True).start()
    while True:
        flag = pipe.recv()
        pipe.send(sum((each.facts(flag) for each in instances), Counter(handshakes=len(begun))))


class Fleet:
    def __init__(self, stack, kind, size, addresses, credentials):
        self._pipes, self._written = [], [(0.0, -1)]
        context = multiprocessing.get_context("spawn")
        for first in range(PROCESSES):
            pipe, theirs = context.Pipe()
            names = [f"i{number}" for number in range(first, size, PROCESSES)]
            process = context.Process(target=work, args=(theirs, kind, names, addresses, credentials))
            process.start()
            stack.callback(process.kill)
            self._pipes.append(pipe)
        stop = threading.Event()
        stack.callback(stop.set)
        threading.Thread(target=self._write, args=(Client(addresses, **credentials), stop), daemon=True).start()

    def _write(self, client, stop):
        for flag in count():
            with suppress(DkvError):
                client.set("flags/flag", str(flag))
                client.set("peers/flag", str(flag))
                self._written.append((time.monotonic(), flag))
            if stop.wait(1):
                return

    def facts(self):
        flag = max(flag for at, flag in self._written if at < time.monotonic() - STALE_S)
        for pipe in self._pipes:
            pipe.send(flag)
        facts = sum((pipe.recv() for pipe in self._pipes), Counter())
        facts["unwritten"] = self._written[-1][0] < time.monotonic() - STALE_S
        return facts

    def observe(self, seconds, until=lambda facts: False):
        """Return the facts of each second, with their times."""
        began, seen = time.monotonic(), []
        while time.monotonic() < began + seconds and not (seen and until(seen[-1][1])):
            time.sleep(1)
            seen.append((time.monotonic() - began, self.facts()))
        return seen


def measure(cluster, kind, options):
    size = options.instances
    with ExitStack() as stack:
        fleet = Fleet(stack, kind, size, [node["rest"] for node in cluster.nodes()], cluster.credentials())
        start_s, started = fleet.observe(START_S_MAX, lambda facts: facts["up"] == size)[-1]
        before = fleet.observe(SETTLING_S)[-1][1]
        began = time.monotonic()
        for event in options.events.split(";"):
            cluster.run(*event.split())
        events_s = time.monotonic() - began
        seen = fleet.observe(options.seconds)
        watchers = [callers.metric(node["rest"], "dkv_http_watchers") for node in cluster.nodes()]
    after = seen[-1][1]
    stale_until_s = max((events_s + at for at, facts in seen if facts["stale"] or facts["unwritten"]), default=0.0)
    row = {
        "client": kind,
        "up": started["up"],
        "start, s": start_s,
        "handshakes each, start": started["handshakes"] / size,
        "events, s": events_s,
        "handshakes each, events": (after["handshakes"] - before["handshakes"]) / size,
        "watchers at one node, %": 100 * max(watchers) / max(sum(watchers), 1),
        "stale until, s": stale_until_s,
        "lost": after["lost"],
    }
    return row, after["up"] == size and not (after["lost"] or after["stale"] or after["unwritten"])


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--instances", type=int, default=80)
    parser.add_argument("--cpu", default="0.1", help="each node's share of a core, or '' for no limit")
    parser.add_argument("--events", default="kill leader; start all", help="commands of dkv-harness")
    parser.add_argument("--seconds", type=float, default=40, help="how long to observe after the events")
    parser.add_argument("--clients", default="Client,AsyncClient")
    options = parser.parse_args()
    allow_open_files()
    limit = ["--cpu", options.cpu] if options.cpu else []
    has_passed = True
    for number, kind in enumerate(options.clients.split(",")):
        with callers.three_nodes("--production", *limit) as cluster:
            row, is_well = measure(cluster, kind, options)
        if not number:
            callers.print_header(*row)
        callers.print_row(*row.values())
        has_passed &= is_well
    return 0 if has_passed else 1


if __name__ == "__main__":
    sys.exit(main())
