"""What bursts of uploads cost a cluster of three and a modest program: ``python -m tests.benchmarks.bursts``.

The senders are connected to all nodes, which forward, and set one of 100 keys each at the same moment. A sender that
is refused returns when it is told to. Any other answer, and a broken connection, is a failure. The modest program is
another process: it holds locks of 5 s, renews one more through a follower, and makes 50 sets a second. Five times a
second it also probes the leader's ``/livez`` on a new connection.
"""

import argparse
import asyncio
import json
import re
import sys
import time
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from contextlib import AsyncExitStack, suppress
from functools import cache, partial
from multiprocessing import get_context

import uvloop

from dkv.client import AsyncClient, Client, LockLost
from dkv.node.process import allow_open_files
from tests.benchmarks import callers

BURST_S_MAX = 300.0
KEYS = 100


class Sender:
    """A program with one connection, which it keeps from burst to burst."""

    def __init__(self, rest, tls):
        self._dial = partial(asyncio.open_connection, *rest.split(":"), ssl=tls)
        self.reader = self.writer = None

    async def connect(self):
        """Return the connection, or a new one if the node has closed it."""
        if self.writer is None or self.writer.is_closing() or self.reader.at_eof():
            self.reader, self.writer = await self._dial()
        return self.reader, self.writer

    async def greet(self, request):
        """Make a request, so that the node does not close the connection as idle just when the burst begins."""
        reader, writer = await self.connect()
        with suppress(OSError, EOFError):
            writer.write(request)
            await read_reply(reader)


async def read_reply(reader):
    head = await reader.readuntil(b"\r\n\r\n")
    return head, json.loads(await reader.readexactly(int(re.findall(rb"Content-Length: (\d+)", head)[0])))


async def send(sender, request, ends):
    try:
        async with asyncio.timeout(BURST_S_MAX):
            while True:
                reader, writer = await sender.connect()
                writer.write(request)
                await writer.drain()
                head, answer = await read_reply(reader)
                ends[answer.get("code", "served")] += 1
                if answer.get("code", "BUSY") != "BUSY" and ends[answer["code"]] == 1:
                    print(answer["error"], file=sys.stderr)
                if answer.get("code") != "BUSY":
                    return
                if b"Connection: close" in head:
                    writer.close()
                await asyncio.sleep(answer["retry_after_s"])
    except (OSError, EOFError) as error:
        ends[type(error).__name__] += 1
        sender.writer.close()


@cache
def senders_state():
    """The event loop and the connections of the senders' process, which last from ``connect_all`` to ``burst``."""
    return uvloop.new_event_loop(), []


def connect_all(rests, credentials, senders):
    loop, connected = senders_state()
    tls = callers.tls_of(credentials)
    del connected[senders:]
    connected += [Sender(sorted(rests)[number % len(rests)], tls) for number in range(len(connected), senders)]
    request = callers.head_of("GET /v1/kv/none", credentials)
    greetings = [partial(sender.greet, request) for sender in connected]
    for count in range(1000, senders + 2000, 1000):  # Handshakes may take longer than the first senders may be idle.
        loop.run_until_complete(callers.in_groups(greetings[:count], 200))


def burst(credentials, value_bytes):
    """Return how often each answer came, and the seconds until the last."""
    loop, connected = senders_state()
    heads = [callers.head_of(f"PUT /v1/kv/report/{key}?raw", credentials, value_bytes) for key in range(KEYS)]
    requests = [head + b"x" * value_bytes for head in heads]
    ends = Counter()

    async def run():
        await asyncio.sleep(0.5)
        began = time.monotonic()
        await asyncio.gather(*(send(sender, requests[at % KEYS], ends) for at, sender in enumerate(connected)))
        return ends, time.monotonic() - began

    return loop.run_until_complete(run())


async def forwarded_lock(session, rest, credentials):
    """Take a lock through this node, and return the call that renews it there. The client would go to the leader."""
    url = f"{'https' if credentials else 'http'}://{rest}/v1/locks/forwarded?id=modest&ttl=5"
    headers = {"Authorization": f"Bearer {credentials['token']}"} if credentials else {}

    async def put(query):
        async with session.put(url + query, headers=headers) as reply:
            answer = await reply.json()
        if reply.status != 200:
            raise callers.Refused(f"forwarded lock: {answer['code']}")
        return answer

    token = (await put(""))["token"]
    return lambda _: put(f"&token={token}")


async def beside(begin, nodes, credentials, locks):
    """Run the modest program during a burst. Return the burst's result, and the tallies of its three calls."""
    async with (
        AsyncClient(nodes, **credentials) as client,
        callers.plain_session(ssl=callers.tls_of(credentials) or True) as holder,
        callers.plain_session(force_close=True) as session,
    ):
        try:
            async with AsyncExitStack() as stack:
                for number in range(locks):
                    await stack.enter_async_context(client.lock(f"modest/{number}", ttl=5))
                for calls in (1, 8, 8):  # It has been running and renewing, and so has its connections.
                    await asyncio.gather(*(client.set("modest", "v") for _ in range(calls)))
                    await asyncio.sleep(0.7)
                renew = await forwarded_lock(holder, nodes[-1], credentials)
                ends = begin()
                tallies = asyncio.gather(
                    callers.steadily(lambda _: client.set("modest", "v"), 50, ends.done),
                    callers.steadily(lambda _: callers.ask(session, f"http://{nodes[0]}/livez"), 5, ends.done),
                    callers.steadily(renew, 1, ends.done),
                )
                await asyncio.shield(tallies)
        except LockLost:
            (await tallies)[0].failures["lock lost"] += 1
        return ends.result(), *await tallies


def terms(rests, credentials):
    """The sum of all groups' terms."""
    with Client(rests, timeout=60, **credentials) as client:
        return sum(group["term"] for group in client.status(rests[0])["groups"])


def measure(cluster, pool, senders, value_bytes, locks):
    nodes = cluster.nodes()
    rests = [node["rest"] for node in nodes]
    credentials = cluster.credentials()
    terms_before = terms(rests, credentials)
    pool.submit(connect_all, rests, credentials, senders).result()
    begin = partial(pool.submit, burst, credentials, value_bytes)
    (ends, took_s), sets, probes, renewals = uvloop.run(beside(begin, rests, credentials, locks))
    return {
        "senders": senders,
        "bytes": value_bytes,
        "seconds": took_s,
        "elections": terms(rests, credentials) - terms_before,
        "served": ends.pop("served", 0),
        "refusals": ends.pop("BUSY", 0),
        "failures": dict(ends) or 0,
        "modest: failures, lost locks": dict(sets.failures + probes.failures + renewals.failures) or 0,
        "median set, ms": sets.quantile_ms(0.5),
        "p99": sets.quantile_ms(0.99),
        "slowest forwarded renewal": renewals.quantile_ms(1),
        "slowest probe": probes.quantile_ms(1),
        "highest peak, MiB": max(callers.memory_mib(node["pid"], "VmHWM") for node in nodes),
    }


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("shapes", nargs="*", default=["4000x100000", "1000x1000000"], help="SENDERSxBYTES")
    parser.add_argument("--bursts", type=int, default=5, help="of each shape")
    parser.add_argument("--locks", type=int, default=1, help="how many the modest program holds")
    parser.add_argument("--quota", help="the nodes' --state-bytes-max (default: theirs, or that of --production)")
    parser.add_argument("--groups", type=int, default=1)
    parser.add_argument("--production", action="store_true", help="TLS, tokens, and the quota of a node with 1 GiB")
    parser.add_argument("--build", help=callers.BUILD_HELP)
    options = parser.parse_args()
    allow_open_files()
    quota = ["--state-bytes-max", options.quota] if options.quota else []
    command = callers.node_command(options.build, *quota, "--on-follower", "forward")
    flags = ["--node-command", command]
    if options.groups > 1:
        flags += ["--groups", str(options.groups)]
    if options.production:
        flags.append("--production")
    with ProcessPoolExecutor(1, get_context("spawn")) as pool, callers.three_nodes(*flags) as nodes:
        for number, shape in enumerate(shape for shape in options.shapes for _ in range(options.bursts)):
            row = measure(nodes, pool, *map(int, shape.split("x")), options.locks)
            if not number:
                callers.print_header(*row)
            callers.print_row(*row.values())


if __name__ == "__main__":
    main()
