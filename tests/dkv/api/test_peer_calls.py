"""A node's own requests, when the way to another node is cut, and from which address they leave."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest
from aiohttp import web

from dkv.api.forwarding.peer_calls import Egress, PeerCalls
from dkv.errors import Timeout
from dkv.runtime.clock import MonotonicClock


@asynccontextmanager
async def peer(seen: list[str | None]) -> AsyncIterator[str]:
    """A node that answers everything; its address."""

    async def handle(request: web.BaseRequest) -> web.StreamResponse:
        seen.append(request.remote)
        return web.json_response({"done": True})

    runner = web.ServerRunner(web.Server(handle))
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    try:
        yield f"127.0.0.1:{runner.addresses[0][1]}"
    finally:
        await runner.cleanup()


async def accept(rest: str, deadline: float) -> str:
    return ""


async def call(egress: Egress, rest: str, patience_s: float = 30.0) -> Any:
    clock = MonotonicClock()
    calls = PeerCalls(clock, egress, accept)
    try:
        return await calls.call(rest, "GET", "/nodes", None, clock.now() + patience_s)
    finally:
        await calls.close()


@pytest.mark.asyncio
async def test_peer_calls_use_the_configured_loopback_address_as_their_source() -> None:
    seen: list[str | None] = []
    async with peer(seen) as rest:
        assert await call(Egress(), rest) == {"done": True}
        assert await call(Egress(("127.0.0.3", 0)), rest) == {"done": True}
    assert seen == ["127.0.0.1", "127.0.0.3"]


@pytest.mark.asyncio
async def test_a_peer_call_waits_for_a_cut_link_to_heal_until_its_deadline() -> None:
    seen: list[str | None] = []
    way = asyncio.Event()

    async def passage(rest: str, size_bytes: int, is_reply: bool) -> None:
        await way.wait()

    async with peer(seen) as rest:
        with pytest.raises(Timeout):
            await call(Egress(passage=passage), rest, patience_s=0.1)
        assert seen == []
        waiting = asyncio.ensure_future(call(Egress(passage=passage), rest))
        await asyncio.sleep(0)
        way.set()
        assert await waiting == {"done": True}


@pytest.mark.asyncio
async def test_a_peer_call_times_out_if_the_link_is_cut_before_the_reply_arrives() -> None:
    seen: list[str | None] = []

    async def passage(rest: str, size_bytes: int, is_reply: bool) -> None:
        if seen:
            await asyncio.Event().wait()

    async with peer(seen) as rest:
        with pytest.raises(Timeout):
            await call(Egress(passage=passage), rest, patience_s=2)
    assert len(seen) == 1
