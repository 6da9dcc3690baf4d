"""What many nodes and much data cost: ``python -m tests.benchmarks.size``.

nodes: clusters at rest; then the largest loses its leader, gets it back, and gains and loses a node, under 200 requests
a second. data: one node with keys of 100 bytes gets sets of one key, each an entry, from one checkpoint to the next. It
is killed when its log is longest, and then nine keys in ten are deleted. snapshot: a node fetches 160 MB. turnover:
nodes join and leave, one at a time.
"""

import argparse
import asyncio
import socket
import statistics
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from urllib.request import urlopen

import psutil
import uvloop
from dkv_harness.cluster.access.exchange import exchange
from dkv_harness.cluster.verbs import membership

from dkv.client import AsyncClient, Client, Set
from tests.benchmarks import callers
from tests.waiting import eventually

MB = 1e6
SETTLE_S, IDLE_S = 30, 16
"""Gossip is busier in a node's first half minute. A quiet link is pinged twice in ``IDLE_S``."""


def running(count, build=None, *flags):
    return callers.running(count, "--node-command", callers.node_command(build), *flags)


def builds(options):
    return {"this": None} | ({"beside": options.beside} if options.beside else {})


def ask(member, path="/status"):
    return exchange(member.rest, "GET", path, timeout_s=60).body


def processor_s(pid):
    return sum(psutil.Process(pid).cpu_times()[:2])


def memory_mb(pid):
    return psutil.Process(pid).memory_info().rss / MB


def seconds_of(call, *arguments):
    began = time.monotonic()
    call(*arguments)
    return time.monotonic() - began


def print_idle(clusters):
    """A row for each cluster. All are measured at the same time, because the machine's speed drifts."""
    surveys = {name: cluster.testbed.survey() for name, cluster in clusters.items()}
    time.sleep(SETTLE_S)
    before = {member.pid: processor_s(member.pid) for survey in surveys.values() for member in survey.members}
    took_s = seconds_of(time.sleep, IDLE_S)
    percent = {pid: 100 * (processor_s(pid) - used_s) / took_s for pid, used_s in before.items()}
    rounds = [{name: seconds_of(each.run, "status") for name, each in clusters.items()} for _ in range(3)]
    for name, cluster in clusters.items():
        survey = cluster.testbed.survey()
        followers = [member.pid for member in survey.members if member is not survey.leader]
        leader, others = percent[survey.leader.pid], sum(map(percent.get, followers))
        callers.print_row(
            *name, cluster.started["first_write_s"], cluster.started["all_voters_s"], survey.term,
            f"{others / len(followers):.2f}", leader, leader + others, statistics.mean(map(memory_mb, followers)),
            f"{callers.median_of(rounds, name):.2f}",
        )  # fmt: skip


async def print_events(cluster):
    def carry_out(event):
        cluster.run(*event.split())
        time.sleep(3)

    def request(number):
        key = f"k/{number // 2 % 1000}"
        return client.get(key) if number % 2 else client.set(key, "v")

    callers.print_header("event", "requests", "failures", "median, ms", "slowest", "new terms")
    before = cluster.testbed.survey()
    async with AsyncClient([member.rest for member in before.members]) as client:
        for event in ("kill leader", "start all", "add", "leave follower"):
            done = asyncio.create_task(asyncio.to_thread(carry_out, event))
            tally = await callers.steadily(request, 200, done.done)
            await done
            after, times_ms = cluster.testbed.survey(), map(tally.quantile_ms, (0.5, 1))
            callers.print_row(event, len(tally.calls), dict(tally.failures) or 0, *times_ms, after.term - before.term)
            before = after
    logs = [cluster.testbed.run_dir.log(name).read_text() for name in before.names]
    print("\nTerms that began because a slow leader handed over:", sum(log.count("has handed group") for log in logs))


def nodes(options):
    callers.print_header(
        "build", "nodes", "`up`: first write, s", "all vote", "term", "% of a core: a follower", "the leader", "all",
        "a follower, MB", "`status`, s",
    )  # fmt: skip
    flags = ["--groups", options.groups, *["--force"] * options.force]
    with ExitStack() as stack:
        clusters = {(name, 5): stack.enter_context(running(5, each, *flags)) for name, each in builds(options).items()}
        with running(options.nodes, None, *flags) as large:
            print_idle(clusters | {("this", options.nodes): large})
            stack.close()
            print()
            uvloop.run(print_events(large))


def fill(member, keys, value_bytes):
    """Nine keys in ten begin with ``most/``."""
    batch, value = min(1000, 10**6 // value_bytes), "v" * value_bytes
    with Client(member.rest, timeout=60) as client:
        for first in range(0, keys, batch):
            client.batch([Set(f"{'most' if n % 10 else 'rest'}/{n:08}", value) for n in range(first, first + batch)])


def files_mb(folder, pattern):
    size_bytes = 0
    for path in folder.glob(pattern):
        with suppress(FileNotFoundError):
            size_bytes += path.stat().st_size
    return size_bytes / MB


def await_checkpoint(folder):
    """Wait until none is being written, and return the size of the only one."""
    eventually(lambda: ["part" in path.name for path in folder.glob("checkpoint-1-*")], [False])
    time.sleep(1)
    return files_mb(folder, "checkpoint-1-*")


def set_until_checkpoint(member, folder, value_bytes):
    """Return the number of sets and the MB of log after which a checkpoint has begun."""
    count, known, first = max(1, min(1000, 10**6 // value_bytes)), set(folder.glob("checkpoint-1-*")), ask(member)
    request = b"PUT /v1/kv/hot?raw HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n" % value_bytes
    log_bytes = 0
    for sets in range(count, 10**7, count):
        with socket.create_connection(member.rest.split(":"), 60) as connection, connection.makefile("rb") as replies:
            connection.sendall((request + b"v" * value_bytes) * count)
            connection.shutdown(socket.SHUT_WR)
            assert replies.read().count(b" 200 OK") == count
        log_bytes = max(log_bytes, ask(member)["log_bytes"] - first["log_bytes"])
        if set(folder.glob("checkpoint-1-*")) - known:
            return sets, log_bytes / MB
    raise AssertionError("no checkpoint has begun")


def data_of(cluster, keys):
    testbed, found = cluster.testbed, {}
    member, folder = testbed.survey().leader, testbed.run_dir.data("n1")
    fill(member, keys, 100)
    await_checkpoint(folder)
    set_until_checkpoint(member, folder, 100_000)
    for value_bytes in (100_000, 1000, 100):
        checkpoint_mb = await_checkpoint(folder)
        sets, log_mb = set_until_checkpoint(member, folder, value_bytes)
        found[f"sets of {value_bytes:,} bytes between two checkpoints"] = f"{sets:,}"
        found[f"bytes of checkpoint for a byte of their log ({value_bytes:,})"] = checkpoint_mb / log_mb
    found["memory with the longest log, MB"] = memory_mb(member.pid)
    testbed.operator.signal(["n1"], 9)
    testbed.start("n1")
    member = testbed.survey().leader
    found["restart with that log, processor s"] = processor_s(member.pid)
    found["checkpoint, MB"], found["disk, MB"] = await_checkpoint(folder), files_mb(folder, "*")
    with Client(member.rest, timeout=60) as client:
        client.delete_prefix("most/")
    time.sleep(60)
    return found | {
        "a minute after the deletion: state, MB": ask(member)["state_bytes"] / MB,
        "then: checkpoint, MB": await_checkpoint(folder),
        "then: disk, MB": files_mb(folder, "*"),
        "then: memory, MB": memory_mb(member.pid),
    }


def data(options):
    found = {}
    for name, build in builds(options).items():
        with running(1, build) as cluster:
            found[name] = data_of(cluster, options.keys)
    callers.print_header(f"{options.keys:,} keys", *found)
    for figure in found["this"]:
        callers.print_row(figure, *(each[figure] for each in found.values()))


def snapshot_mb_per_s(testbed, name, size_mb):
    """The rate from the first bytes of the new node's snapshot to the last."""
    folder = testbed.run_dir.data(name)
    eventually(lambda: files_mb(folder, "checkpoint-1-*") > 0, True)
    left_mb = size_mb - files_mb(folder, "checkpoint-1-*")
    return left_mb / seconds_of(eventually, lambda: files_mb(folder, "checkpoint-1-*") >= size_mb, True)


def snapshot(options):
    callers.print_header("round trip, ms", "snapshot, MB", "MB a second")
    with running(1) as cluster, ThreadPoolExecutor(1) as pool:
        testbed = cluster.testbed
        fill(testbed.survey().leader, 20_000, 10_000)
        size_mb = await_checkpoint(testbed.run_dir.data("n1"))
        testbed.operator.ports.put("links", {"n1": {"n3": {"send": {"delay_s": 0.15}}}})
        for name, trip_ms in (("n2", 0), ("n3", 150)):
            added = pool.submit(membership.add, testbed, timeout_s=120)
            callers.print_row(trip_ms, size_mb, snapshot_mb_per_s(testbed, name, size_mb))
            added.result()


def holdings(testbed):
    """What must not grow with the nodes that have left."""
    member = testbed.survey().member("n1")
    with urlopen(f"{member.url}/metrics", timeout=60) as reply:
        labelled = reply.read().count(b'peer="')
    return {
        "supervisor: descriptors": psutil.Process(testbed.run_dir.supervisor_pid()).num_fds(),
        "node: descriptors": psutil.Process(member.pid).num_fds(),
        "members": len(ask(member, "/nodes")["members"]),
        "peers": len(ask(member)["peers"]),
        "series of peers": labelled,
    }


def join_and_leave(testbed):
    membership.add(testbed)
    membership.leave(testbed, testbed.survey().names[-1])


def turnover(options):
    with running(2) as cluster:
        testbed, member = cluster.testbed, cluster.testbed.survey().member("n1")
        callers.print_header("cycles", *holdings(testbed), "left, in gossip", "supervisor, MB", "node, MB")
        for cycle in range(1, options.cycles + 1):
            join_and_leave(testbed)
            if cycle in (1, options.cycles // 2, options.cycles):
                time.sleep(16)  # A former member is dialled for a while, and gossip reaps every 15 s.
                sizes_mb = map(memory_mb, (testbed.run_dir.supervisor_pid(), member.pid))
                callers.print_row(cycle, *holdings(testbed).values(), len(ask(member, "/nodes")["others"]), *sizes_mb)


def main():
    parts = {part.__name__: part for part in (nodes, data, snapshot, turnover)}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", action="append", choices=parts, help="repeatable")
    parser.add_argument("--beside", help="another build, with which five idle nodes and the data are compared")
    parser.add_argument("--nodes", type=int, default=25, help="the size of the large cluster")
    parser.add_argument("--groups", default="1")
    parser.add_argument("--force", action="store_true", help="as for `up`")
    parser.add_argument("--keys", type=int, default=1_000_000, help="at least 500000")
    parser.add_argument("--cycles", type=int, default=80)
    options = parser.parse_args()
    for name in options.only or parts:
        parts[name](options)
        print()


if __name__ == "__main__":
    main()
