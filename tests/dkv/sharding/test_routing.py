"""What ``Routing`` keeps of replicas that come and go, and how long it waits for a leader."""

from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from dkv.errors import NotLeader
from dkv.sharding.routing import GroupRequest, Routing


def local_group(repairs):
    return SimpleNamespace(replica=SimpleNamespace(me="n1.00000001", state=SimpleNamespace(repairs=repairs)))


@pytest.mark.plain
def test_the_repair_count_includes_replicas_that_were_removed():
    routing = Routing(local_group(1), Mock(), Mock(), Mock())
    routing.local[2] = local_group(3)
    routing.remove(2)
    assert (routing.repairs, list(routing.local)) == (4, [1])
    routing.local[2] = local_group(2)
    assert routing.repairs == 6


@pytest.mark.plain
@pytest.mark.asyncio
async def test_time_spent_asking_a_former_leader_does_not_count_as_time_without_a_leader():
    routing = Routing(local_group(0), Mock(), Mock(), Mock())
    routing.table = SimpleNamespace(groups={2: SimpleNamespace(hosts=["n2"])})
    routing.leader = lambda group: "n2"
    routing.rpc = SimpleNamespace(ask=AsyncMock(side_effect=[NotLeader("It has handed over."), "done"]))
    routing.clock = SimpleNamespace(now=lambda: 10.0 * routing.rpc.ask.await_count)
    assert await routing.ask(GroupRequest(2), str, deadline=60.0) == "done"
