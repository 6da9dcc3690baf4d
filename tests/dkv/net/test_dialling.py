"""A name's dead address does not keep a link from its living one."""

import asyncio
import socket

import pytest

from dkv.net.dialling import dial
from tests.dkv.resolver import resolve_by


@pytest.mark.asyncio
async def test_dialling_tries_a_hosts_next_address_while_the_first_does_not_answer() -> None:
    reached: list[str] = []

    class Caller(asyncio.Protocol):
        def connection_made(self, transport: asyncio.BaseTransport) -> None:
            reached.append(transport.get_extra_info("peername")[0])
            transport.close()

    resolve_by({"db": ["127.0.0.2", "127.0.0.1"]})
    with socket.create_server(("127.0.0.1", 0)) as living:
        dead = ("127.0.0.2", living.getsockname()[1])
        # Linux ignores whoever dials a port whose queue is full.
        with socket.create_server(dead, backlog=0), socket.create_connection(dead):
            async with asyncio.timeout(60):
                await dial(Caller, "db", dead[1], None)
    assert reached == ["127.0.0.1"]
