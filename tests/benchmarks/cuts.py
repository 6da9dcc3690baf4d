"""How long requests fail after one link is cut: ``python -m tests.benchmarks.cuts``.

Each row has a new cluster with ``--production`` and an application's token. A Python client that knows all nodes, and a
program behind the manual's HAProxy that retries nothing, each make 40 requests per second: sets and gets in turn. The
times are from the cut to the start of the last request that failed, and to the last change of any group's leader.
The counts are in parentheses. A long pause of this program means that the machine has disturbed the row.
"""

import argparse
import asyncio
import itertools
import time
from functools import partial
from types import SimpleNamespace

import uvloop
from dkv_harness.cluster.verbs import partitions

from dkv.client import AsyncClient, Client
from tests.benchmarks import callers
from tests.system.haproxy import haproxy
from tests.system.processes import PATIENCE_S
from tests.waiting import eventually

RATE = 40
KEYS = [f"shop/{number}" for number in range(23)]
"""A prime number of keys, so that round-robin takes each to every node."""
WARM_UP_S = 2.0
POLL_S = 0.25

ROLES = {
    (3, 1): ("leader", "follower", "follower"),
    (5, 1): ("leader", "follower", "follower"),
    (3, 3): ("leader", "group leader", "group leader"),
    (5, 3): ("leader", "group leader", "group leader", "follower", "follower"),
}
"""By the numbers of nodes and groups. The leader is that of group 1, and a follower leads no group."""


def kinds_of_cuts(roles):
    """Return each kind once, as two roles with an arrow between them for the directions that are cut."""
    both_ways = [(one, "↔", other) for one, other in itertools.combinations(roles, 2)]
    one_way = [(one, "→", other) for one, other in itertools.permutations(roles, 2)]
    return list(dict.fromkeys(both_ways + one_way))


def names_by_role(table):
    leader, *group_leaders = (group["leader"]["id"] for group in table["groups"])
    followers = [name for name in table["groups"][0]["replicas"] if name not in (leader, *group_leaders)]
    return {"leader": [leader], "group leader": group_leaders, "follower": followers}


async def leader_changes(client, addresses, is_over):
    """Return the times at which some group's term has risen."""
    terms = {}
    times = []
    while not is_over():
        for address in addresses:
            for group in (await client.status(address))["groups"]:
                if group["term"] > terms.setdefault(group["id"], group["term"]):
                    terms[group["id"]] = group["term"]
                    times.append(time.monotonic())
        await asyncio.sleep(POLL_S)
    return times


async def longest_pause_s(is_over):
    longest_s = 0.0
    while not is_over():
        due = time.monotonic() + POLL_S
        await asyncio.sleep(POLL_S)
        longest_s = max(longest_s, time.monotonic() - due)
    return longest_s


async def measure(addresses, url, credentials, cut, duration_s):
    """Return the cells for the client's failures, HAProxy's failures, the changes of leader, and the pause."""
    cut_at = time.monotonic() + WARM_UP_S

    def is_over():
        return time.monotonic() > cut_at + duration_s

    async def cut_later():
        await asyncio.sleep(WARM_UP_S)
        await asyncio.to_thread(cut)

    async def by_client(number):
        key = KEYS[number % len(KEYS)]
        await (client.get(key) if number % 2 else client.set(key, "v"))

    async def by_proxy(number):
        key = KEYS[number % len(KEYS)]
        if number % 2:
            await callers.ask(session, f"{url}/v1/kv/{key}")
        else:
            await callers.ask(session, url, f'{{"cmd": "set", "key": "{key}", "val": "v"}}')

    async with (
        AsyncClient(addresses, **credentials) as client,
        AsyncClient(addresses, PATIENCE_S, **credentials) as observer,
        callers.plain_session(ssl=callers.tls_of(credentials)) as session,
    ):
        session.headers["Authorization"] = f"Bearer {credentials['token']}"
        direct, proxied, changes, pause_s, _ = await asyncio.gather(
            callers.steadily(by_client, RATE, is_over),
            callers.steadily(by_proxy, RATE, is_over),
            leader_changes(observer, addresses, is_over),
            longest_pause_s(is_over),
            cut_later(),
        )
    events = (direct.failed_at, proxied.failed_at, changes)
    cells = [f"{max(times) - cut_at:.1f} s ({len(times)})" if times else "none" for times in events]
    return [*cells, f"{pause_s:.1f} s"]


def run_one(cluster, kind, duration_s):
    one, arrow, other = kind
    addresses = [node["rest"] for node in cluster.nodes()]
    credentials = cluster.credentials()
    with Client(addresses, PATIENCE_S, **credentials) as admin:
        credentials["token"] = admin.create_token("shop", read="shop/", write="shop/")
        for key in KEYS:
            admin.set(key, "v")
        eventually(lambda: admin.shards()["settled"], True)
        names = names_by_role(admin.shards())
    ends = names[one].pop(), names[other].pop()
    if arrow == "↔":
        cut = partial(partitions.partition, cluster.testbed, "/".join(ends))
    else:
        cut = partial(partitions.cut, cluster.testbed, *ends)
    secrets = cluster.directory / "run" / "cluster.secrets"
    pki = SimpleNamespace(ca=credentials["ca"], issue=lambda _: (secrets / "n1.pem", secrets / "n1-key.pem"))
    with haproxy(cluster.directory, addresses, pki) as url:
        return uvloop.run(measure(addresses, url, credentials, cut, duration_s))


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nodes", type=int, nargs="+", choices=(3, 5), default=(3, 5))
    parser.add_argument("--groups", type=int, nargs="+", choices=(1, 3), default=(1, 3))
    parser.add_argument("--replicas", default="5")
    parser.add_argument("--only", default="", help="only the cuts whose name contains this text")
    parser.add_argument("--seconds", type=float, default=25, help="how long each cut is watched")
    parser.add_argument("--build", help=callers.BUILD_HELP)
    parser.add_argument("--port-offset", default="0")
    options = parser.parse_args()
    flags = ["--production", "--force", "--port-offset", options.port_offset]
    flags += ["--node-command", callers.node_command(options.build)]
    callers.print_header("nodes", "groups", "cut", "last failure: client", "HAProxy", "last new leader", "pause")
    for groups, nodes in itertools.product(options.groups, options.nodes):
        sharding = ["--groups", str(groups), "--replicas", options.replicas] if groups > 1 else []
        for kind in kinds_of_cuts(ROLES[nodes, groups]):
            if options.only in " ".join(kind):
                with callers.running(nodes, *flags, *sharding) as cluster:
                    callers.print_row(nodes, groups, " ".join(kind), *run_one(cluster, kind, options.seconds))


if __name__ == "__main__":
    main()
