"""A node that may have missed a revocation serves no keys until it has caught up."""

import asyncio
from types import SimpleNamespace as Double

import pytest

from dkv.errors import NoLeader
from dkv.sharding.revocation import Revocation
from dkv.sharding.tasks import Tasks


@pytest.mark.asyncio
async def test_a_node_out_of_touch_with_token_revocations_refuses_requests_until_it_has_caught_up():
    clock = Double(at=0.0, now=lambda: clock.at)
    home = Double(
        replica=Double(machine=Double(system={"\0token/a": None})), store=Double(view=lambda: Double(leader="n2"))
    )
    routing = Double(clock=clock, home=home, rpc=Double(serve=lambda *_: None), confirm=lambda _: asyncio.sleep(0))
    revocation = Revocation(routing, Tasks(pytest.fail), 2.4)
    for _ in ("after its start", "after a pause"):
        revocation.follow()
        with pytest.raises(NoLeader):
            revocation.check()
        for _ in range(3):
            await asyncio.sleep(0)
        revocation.check()
        clock.at += 5
        with pytest.raises(NoLeader):
            revocation.check()
