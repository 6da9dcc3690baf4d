"""What events cost a plain HTTP program: ``python -m tests.benchmarks.plain_http``. It needs HAProxy.

The program makes 300 sets and 300 gets a second at one address, is forwarded, sends no id and repeats nothing. A window
lasts 8 s, or until its event is over. Failures are summed over the runs, and times are their medians.
"""

from __future__ import annotations

import argparse
import asyncio
import statistics
import time
from collections import Counter
from contextlib import nullcontext

import uvloop

from dkv.client import AsyncClient
from tests.benchmarks import callers
from tests.system.haproxy import haproxy

EVENTS = (
    ("follower", "kill {leader}", "start {leader}"),
    ("follower", "pause {leader}", "resume {leader}"),
    ("follower", "isolate {leader}", "heal"),
    ("follower", "cut all {leader}", "heal"),
    ("AsyncClient", "cut all {leader}", "heal"),
    ("haproxy", "status", "status"),
    ("haproxy", "transfer", "status"),
    ("haproxy", "stop {leader}", "start {leader}"),
    ("haproxy", "roll all", "status"),
    ("haproxy", "slow-disk {follower} 100ms", "heal"),
    ("haproxy", "slow {follower} 100ms", "heal"),
    ("haproxy", "leave {leader}", "add"),
)
"""Where the program sends, the event, and what undoes it. ``status`` changes nothing, and is the control."""
SET, GET = b'{"cmd": "set", "key": "k%d", "val": "v"}', b'{"cmd": "get", "key": "k%d"}'
KEYS, RATE, WINDOW_S = 100, 300, 8


async def window(address, act, by_client):
    url = f"{address}/?forward=1"
    async with callers.plain_session() as session, AsyncClient(address) as client:
        await callers.ask(session, url, b"[%b]" % b",".join(SET % number for number in range(KEYS)))
        until, event = time.monotonic() + WINDOW_S, asyncio.create_task(asyncio.to_thread(act))

        def call(body, number):
            if not by_client:
                return callers.ask(session, url, body % number)
            return client.set(f"k{number}", "v") if body is SET else client.get(f"k{number}")

        def steadily(body):
            return callers.steadily(
                lambda number: call(body, number % KEYS),
                RATE,
                lambda: event.done() and time.monotonic() > until,
            )

        sets, gets, acted_at = await asyncio.gather(steadily(SET), steadily(GET), event)
    late = [took_s > 0.05 for due, took_s in gets.calls if due > acted_at + 3]
    slowest = {"set": sets.quantile_ms(1), "get": gets.quantile_ms(1)}
    return {**slowest, "failures": sets.failures + gets.failures, "late": 100 * statistics.fmean(late or [0])}


def run(cluster, target, event, undoing):
    nodes = [node for node in cluster.nodes() if node["state"] == "running"]
    names = {"leader": nodes[0]["name"], "follower": nodes[1]["name"]}

    def act():
        cluster.run(*event.format(**names).split())
        return time.monotonic()

    probe = "/readyz?slow&" if event.startswith("slow") else "/readyz?"
    servers = [node["url"].partition("//")[2] for node in nodes]
    balancer = haproxy(cluster.directory, servers, edit=lambda text: text.replace("/readyz?", probe))
    with balancer if target == "haproxy" else nullcontext(nodes[1]["url"]) as address:
        time.sleep(1.5)
        figures = uvloop.run(window(address, act, target == "AsyncClient"))
    cluster.run(*undoing.format(**names).split())
    return figures


async def rates(urls):
    async with callers.plain_session() as session:

        async def rate(url):
            began = time.monotonic()
            tally = await callers.constantly(lambda number: callers.ask(session, url, SET % number), 64, began + 1)
            return len(tally.calls) / (time.monotonic() - began)

        rounds = [{name: await rate(f"{url}/?forward=1") for name, url in urls.items()} for _ in range(9)]
    callers.print_header("sets, 64 in flight", "a second", "the follower's rate beside this")
    for name in urls:
        ratio = statistics.median(each["follower"] / each[name] for each in rounds)
        callers.print_row(name, callers.median_of(rounds, name), f"{ratio:.2f}")
    print()


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--build", help=callers.BUILD_HELP)
    parser.add_argument("--beside", help="another build, with which the rate of forwarded sets is compared")
    parser.add_argument("--groups", default="1")
    parser.add_argument("--shutdown-delay", default="2")
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--only", default="", help="the first words of the events to measure, with commas")
    options = parser.parse_args()
    command = callers.node_command(options.build, "--shutdown-delay", options.shutdown_delay)
    with callers.three_nodes("--node-command", command, "--groups", options.groups) as cluster:
        if options.beside:
            with callers.three_nodes(
                "--node-command", callers.node_command(options.beside), "--port-offset", "200"
            ) as other:
                leader, follower, _ = (node["url"] for node in cluster.nodes())
                uvloop.run(
                    rates({"follower": follower, "leader": leader, "other build's follower": other.nodes()[1]["url"]})
                )
        callers.print_header("at", "event", "failures", "slowest set, ms", "get", "% of gets above 50 ms after 3 s")
        for target, event, undoing in EVENTS:
            if event.startswith(tuple(options.only.split(","))):
                runs = [run(cluster, target, event, undoing) for _ in range(options.runs)]
                failures = dict(sum((each["failures"] for each in runs), Counter())) or 0
                times = [callers.median_of(runs, name) for name in ("set", "get", "late")]
                callers.print_row(target, event.format(leader="leader", follower="follower"), failures, *times)


if __name__ == "__main__":
    main()
