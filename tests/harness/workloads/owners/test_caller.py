"""What a caller makes of the bytes that a node sends."""

import asyncio
import random
from unittest.mock import AsyncMock, Mock

import pytest
from dkv_harness.cluster.access.exchange import ANONYMOUS
from dkv_harness.workloads.owners.caller import Caller
from dkv_harness.workloads.owners.wire import request


@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("reply", "status", "is_kept"),
    [
        (b"200 OK\r\nContent-Length: 2\r\n\r\nab", 200, True),
        (b"304 Not Modified\r\n\r\n", 304, True),
        (b"200 OK\r\nContent-Length: 2\r\nConnection: close\r\n\r\nab", 200, False),
        (b"200 OK\r\nContent-Length: 2\r\n\r\na", 0, False),
        (b"200 OK\r\nContent-Type: text/event-stream\r\nTransfer-Encoding: chunked\r\n\r\n", 200, False),
    ],
    ids=["whole", "no body", "last", "cut off", "accepted watch"],
)
async def test_the_caller_keeps_its_connection_open_only_if_the_reply_allows_reuse(
    monkeypatch, reply: bytes, status: int, is_kept: bool
) -> None:
    reader = Mock(read=AsyncMock(side_effect=[b"HTTP/1.1 ", reply, TimeoutError]))
    writer = Mock(is_closing=lambda: False)
    monkeypatch.setattr(asyncio, "open_connection", AsyncMock(return_value=(reader, writer)))
    caller = Caller(random.Random(0), lambda: {"n1": "127.0.0.1:1"}, ANONYMOUS)
    _, response = await caller.send(request("GET", "/"), "n1", 60)
    assert response.status == status
    assert writer.transport.abort.called is not is_kept
