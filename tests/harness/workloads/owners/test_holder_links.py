"""The links of the lock holder that chaos cuts off."""

import asyncio

import pytest
from dkv_harness.workloads.owners.scripted import cast_for

from dkv.client import AsyncClient

pytestmark = pytest.mark.slow


def test_the_lock_holder_can_reach_a_node_that_joins_later(dkv_cluster):
    cluster = dkv_cluster(n=1)

    async def check():
        async with cast_for(cluster._target.system) as cast, cast.proxied(AsyncClient, "n1") as (holder, links):
            joiner = await asyncio.to_thread(cluster.add)
            await asyncio.to_thread(cluster.transfer, joiner)
            await holder.api.set("key", "value")
            assert joiner in links.addresses

    asyncio.run(check())
