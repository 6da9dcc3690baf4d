"""A client that closes its sending side gets the replies to its whole requests, and then the connection ends."""

import asyncio
import re
from contextlib import closing

import pytest

from dkv.api.admission.limits import Limits
from dkv.api.lane.protocol import BODY_BYTES_MAX
from tests.dkv.api.raw_requests import GENEROUS_S, request
from tests.waiting import until

pytestmark = pytest.mark.asyncio

SET, HASHKV = request("PUT", "/v1/kv/a?raw", b"v"), request("GET", "/hashkv")
LARGE = request("PUT", "/v1/kv/a?raw", b"v" * 5 * BODY_BYTES_MAX)
PATIENT = Limits(keepalive_timeout_s=600, body_timeout_s=600)


async def statuses(edge, said, meanwhile=None):
    reader, writer = await asyncio.open_connection("127.0.0.1", edge.port)
    with closing(writer):
        writer.write(said)
        writer.write_eof()
        await edge.ask("GET", "/livez")  # By its reply the node has read the end of a short conversation.
        async with asyncio.timeout(GENEROUS_S):
            if meanwhile is not None:
                await meanwhile()
            return [int(status) for status in re.findall(rb"HTTP/1.1 (\d+)", await reader.read())]


@pytest.mark.parametrize(
    ("said", "answered"),
    [
        (b"", 0),
        (SET * 3, 3),
        (SET + HASHKV + SET * 100, 102),
        (SET + LARGE + SET, 3),
        (SET + SET[:10], 1),
        (request("PUT", "/v1/locks/jobs?id=a&ttl=10&wait=5"), 1),
    ],
    ids=["nothing", "sets", "another route", "a large body", "half a head", "a free lock"],
)
async def test_every_complete_request_is_answered_after_the_client_half_closes(start_edge, said, answered):
    async with start_edge(limits=PATIENT) as edge:
        edge.store.gate = asyncio.Event()

        async def serve():
            edge.store.gate.set()

        assert await statuses(edge, said, serve) == [200] * answered


async def test_a_body_truncated_by_a_half_close_gets_400_at_once_and_is_not_applied(start_edge):
    async with start_edge(limits=PATIENT) as edge:
        assert await statuses(edge, LARGE[:5000]) == [400]
        assert edge.store.writes == []


async def test_a_client_that_half_closes_while_waiting_for_a_lock_gets_409_and_no_lock(start_edge):
    async with start_edge() as edge:
        await edge.ask("PUT", "/v1/locks/jobs?id=a&ttl=10")

        async def release():
            await until(lambda: len(edge.store.locks()))
            await edge.ask("DELETE", "/v1/locks/jobs?id=a")

        assert await statuses(edge, request("PUT", "/v1/locks/jobs?id=b&ttl=10&wait=50"), release) == [409]
        assert (await edge.ask("GET", "/v1/locks/jobs")).body["holder"] is None
