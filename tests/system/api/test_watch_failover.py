"""Watches and mirrors of both clients leave a node that has failed, without waiting for their stream to end."""

import asyncio
from contextlib import AsyncExitStack, ExitStack

import pytest

from dkv.client import AsyncClient, Client, Set
from dkv.client.watches import watching
from tests.system.processes import PATIENCE_S
from tests.system.watching import gathering
from tests.waiting import eventually

pytestmark = pytest.mark.slow

NODES = 3
KEYS = [f"{{app}}/{number}" for number in range(100)]


@pytest.mark.parametrize(
    ("fault", "options"),
    [("pause", {"tls": True, "tokens": True}), ("isolate", {}), ("app-cut", {"groups": 2})],
    ids=["pause with TLS", "isolate", "app-cut with groups"],
)
def test_watches_and_mirrors_move_to_another_node_and_miss_nothing(dkv_cluster, monkeypatch, fault, options):
    """A client takes the nodes in turn, so one of each three watches is at the node that fails.

    Without pings, a silent stream would be kept for longer than this test waits. An isolated node ends its streams by
    itself, so the test also requires that some watch moved before that. It is a follower, as an election may be slow.
    """
    monkeypatch.setattr(watching, "HEARTBEATS_MISSED", 1000)
    monkeypatch.setattr(watching, "SILENCE_S", 10 * PATIENCE_S)
    moves = []
    settle = watching.Watching.settle_standby
    monkeypatch.setattr(watching.Watching, "settle_standby", lambda *given: moves.append(settle(*given)) or moves[-1])
    cluster = dkv_cluster(n=NODES, **options)
    application = cluster.application("app")
    addresses = application.addresses if fault == "app-cut" else cluster.addresses
    inject = application.cut if fault == "app-cut" else getattr(cluster, fault)
    access = {"token": cluster.token, "ca": cluster.ca}
    leader = cluster.leader()
    victim = next(name for name in cluster.members if name != leader) if fault == "isolate" else leader
    others = [cluster.address(name) for name in cluster.members if name != victim]
    expected = [(key, value) for value in ("before", "after") for key in KEYS]

    async def follow(writer: Client, check_blocking) -> None:
        async with AsyncClient(addresses, PATIENCE_S, **access) as client, AsyncExitStack() as stack:
            watches = [await stack.enter_async_context(client.watch("{app}/")) for _ in range(NODES)]
            mirror = await stack.enter_async_context(client.mirror("{app}/"))
            writer.batch([Set(key, "before") for key in KEYS])
            async with inject(victim), asyncio.timeout(PATIENCE_S):
                await asyncio.to_thread(writer.batch, [Set(key, "after") for key in KEYS])
                for watch in watches:
                    events = [await anext(watch) for _ in expected]
                    assert [(event.key, event.val) for event in events] == expected
                snapshot = mirror.snapshot()
                while snapshot != dict(expected):
                    assert len(set(snapshot.values())) <= 1
                    snapshot = await mirror.wait(snapshot)
                await asyncio.to_thread(check_blocking)

    with Client(addresses, PATIENCE_S, **access) as client, ExitStack() as stack:
        writer = stack.enter_context(Client(others, PATIENCE_S, **access))
        heard = [stack.enter_context(gathering(client, "{app}/")) for _ in range(NODES)]
        mirror = stack.enter_context(client.mirror("{app}/"))

        def check_blocking() -> None:
            eventually(lambda: [[(event.key, event.val) for event in each] for each in heard], [expected] * NODES)
            eventually(mirror.snapshot, dict(expected))

        asyncio.run(follow(writer, check_blocking))
    assert any(moves)
