"""What a busy program costs a modest one, and itself: ``python -m tests.benchmarks.busy``.

The modest program makes 100 sets and 100 gets a second, and holds a lock of 2 s. The busy one is another process at the
lowest priority, which sends its next request at once, also after a refusal. Three nodes hold 100,000 keys. Failures,
lost locks and elections are summed over the runs; the other figures are medians. etcd is asked by JSON, without a lock.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import json
import multiprocessing
import os
import resource
import ssl
import time
from base64 import b64encode
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from contextlib import AsyncExitStack, suppress

import uvloop

from dkv.client import AsyncClient, Client, LockLost, Set
from tests.benchmarks import callers

KINDS = ("batches", "values", "scans", "gets", "watchers", "expiry", "connections")
LARGE = "v" * 1_000_000


def pairs_of(kind):
    if kind == "values":
        return [[(f"large/{number}", LARGE)] for number in range(8)]
    return [[(f"k/{first + each:06}", "v" * 100) for each in range(1000)] for first in range(0, 100_000, 1000)]


def request_of(pairs, system):
    """The path and body of a write."""
    if system == "dkv":
        commands = [{"cmd": "set", "key": key, "val": value} for key, value in pairs]
        return "/", json.dumps(commands if len(pairs) > 1 else commands[0]).encode()
    puts = [
        {"key": b64encode(key.encode()).decode(), "value": b64encode(value.encode()).decode()} for key, value in pairs
    ]
    if len(pairs) == 1:
        return "/v3/kv/put", json.dumps(puts[0]).encode()
    return "/v3/kv/txn", json.dumps({"success": [{"request_put": each} for each in puts]}).encode()


async def busy_call(kind, caller, target, stack, until):
    """Return the function that makes one request of the busy program."""
    tls = ssl.create_default_context(cafile=target.ca) if target.ca else True
    session = await stack.enter_async_context(callers.plain_session(ssl=tls, force_close=kind == "connections"))

    async def watch(_):
        with suppress(TimeoutError):
            async with asyncio.timeout(until - time.monotonic()), session.get(f"{target.url}/v1/watch") as reply:
                reply.raise_for_status()
                async for _ in reply.content.iter_any():
                    pass

    if kind in ("watchers", "expiry"):
        return watch if kind == "watchers" else lambda _: asyncio.sleep(until - time.monotonic())
    paths = {"scans": "/v1/kv?prefix=k/", "gets": "/v1/kv/large/0", "connections": "/v1/kv/k/000000"}
    if kind in paths:
        return lambda _: callers.ask(session, target.url + paths[kind])
    if caller == "http":
        requests = [
            (target.url + path, body) for path, body in (request_of(each, target.system) for each in pairs_of(kind))
        ]
        return lambda number: callers.ask(session, *requests[number % len(requests)])
    client = await stack.enter_async_context(AsyncClient(target.urls, ca=target.ca))
    if kind == "values":
        return lambda number: client.set(f"large/{number % 8}", LARGE)
    batches = [[Set(*pair) for pair in pairs] for pairs in pairs_of(kind)]
    return lambda number: client.batch(batches[number % len(batches)])


def busy(kind, caller, in_flight, target, began):
    async def run():
        async with AsyncExitStack() as stack:
            call = await busy_call(kind, caller, target, stack, began + target.seconds)
            await asyncio.sleep(began - time.monotonic())
            return await callers.constantly(call, in_flight, began + target.seconds)

    tally = uvloop.run(run())
    unknown = sum(count for name, count in tally.failures.items() if name.endswith("unknown"))
    return {
        "rate": sum(due + took_s < began + target.seconds for due, took_s in tally.calls) / target.seconds,
        "unknown": 100 * unknown / max(1, unknown + len(tally.calls)),
        "refused": tally.failures.total() - unknown,
    }


async def modest(target, began):
    async def measure(*calls):
        await asyncio.sleep(began - time.monotonic())
        steady = [callers.steadily(call, 100, lambda: time.monotonic() > began + target.seconds) for call in calls]
        sets, gets = await asyncio.gather(*steady)
        times = {"set": sets.quantile_ms(0.5), "get": gets.quantile_ms(0.5), "p99": sets.quantile_ms(0.99)}
        return {**times, "failures": sets.failures + gets.failures}

    if target.system == "etcd":
        async with callers.plain_session() as session:
            return await measure(
                lambda _: callers.ask(session, f"{target.url}/v3/kv/put", b'{"key": "bQ==", "value": "dg=="}'),
                lambda _: callers.ask(session, f"{target.url}/v3/kv/range", b'{"key": "bQ=="}'),
            )
    async with AsyncClient(target.urls, ca=target.ca) as client:
        try:
            async with client.lock("modest", ttl=2):
                calls = (
                    lambda number: client.set(f"m/{number % 100}", "v"),
                    lambda number: client.get(f"k/{number:06}"),
                )
                measuring = asyncio.create_task(measure(*calls))
                await asyncio.shield(measuring)
        except LockLost:
            (await measuring)["failures"]["lock lost"] += 1
        return await measuring


async def fill(target):
    async with callers.plain_session(ssl=ssl.create_default_context(cafile=target.ca)) as session:
        for path, body in (request_of(each, target.system) for each in pairs_of("batches") + pairs_of("values")):
            await callers.ask(session, target.url + path, body)


def prepare_expiry(target):
    """Set 200,000 keys that expire at one moment, and return a time just before it."""
    expires_at = time.monotonic() + 20
    with Client(target.urls, ca=target.ca) as client:
        for first in range(0, 200_000, 1000):
            ttl = expires_at - time.monotonic()
            client.batch([Set(f"e/{first + each}", "v", ttl=ttl) for each in range(1000)])
    return expires_at - 1


def terms_and_memory(cluster, target):
    """The sum of all groups' terms, and the most memory that a node has ever had. Also finds the leader."""
    status = cluster.run("status")
    nodes = sorted(status["nodes"], key=lambda node: node["role"] != "leader")
    target.urls = [node["url"].replace("tcp:", "http:") for node in nodes]
    target.url, peaks_kib = target.urls[0], []
    for node in nodes:
        with open(f"/proc/{node['pid']}/status") as lines:
            peaks_kib += [int(line.split()[1]) for line in lines if line.startswith("VmHWM")]
    terms = callers.metric(target.url.partition("://")[2], "dkv_group_term") if status["shards"] else status["term"]
    return int(terms), max(peaks_kib) // 1024


def cell(cluster, pool, target, kind, caller, in_flight):
    runs, (first_terms, _) = [], terms_and_memory(cluster, target)
    for _ in range(target.runs):
        began = prepare_expiry(target) if kind == "expiry" else time.monotonic() + 0.7
        flood = pool.submit(busy, kind, caller, in_flight, target, began)
        runs.append({**uvloop.run(modest(target, began)), **flood.result()})
    terms, peak_mib = terms_and_memory(cluster, target)
    failures = dict(sum((run["failures"] for run in runs), Counter())) or 0
    medians = [callers.median_of(runs, name) for name in ("set", "get", "p99", "rate", "unknown", "refused")]
    callers.print_row(kind, caller, in_flight, failures, terms - first_terms, *medians, peak_mib)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "cells",
        nargs="*",
        default=["batches,values:http,client:1,4,64,256"],
        help=f"KINDS:CALLERS:IN_FLIGHT, each with commas. Kinds: {', '.join(KINDS)}",
    )
    parser.add_argument("--system", choices=("dkv", "etcd"), default="dkv")
    parser.add_argument("--build", help=callers.BUILD_HELP)
    parser.add_argument("--groups", default="1")
    parser.add_argument("--tls", action="store_true")
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=8)
    target = parser.parse_args()
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    os.environ |= {"ETCD_QUOTA_BACKEND_BYTES": str(8 << 30)}
    flags = ["--node-command", callers.node_command(target.build), "--groups", target.groups, *["--tls"] * target.tls]
    with (
        ProcessPoolExecutor(1, multiprocessing.get_context("spawn"), os.nice, (19,)) as pool,
        callers.three_nodes(*flags if target.system == "dkv" else ["--system", "etcd"]) as cluster,
    ):
        pool.submit(int).result()
        target.ca = next(map(str, cluster.directory.glob("run/cluster.secrets/ca.*[mt]")), None)
        terms_and_memory(cluster, target)
        uvloop.run(fill(target))
        callers.print_header(
            "busy with", "by", "in flight", "modest: failures", "elections", "median set, ms", "get", "p99 set",
            "busy: a second", "% unknown", "refused", "a node's peak, MiB",
        )  # fmt: skip
        for text in target.cells:
            for kind, caller, in_flight in itertools.product(*(part.split(",") for part in text.split(":"))):
                cell(cluster, pool, target, kind, caller, int(in_flight))


if __name__ == "__main__":
    main()
