"""The connection over which a backup is sent."""

import asyncio
import socket

import pytest

from dkv.api.routes.backups import Download
from dkv.backup.take import Backup
from dkv.protocol.backup_format import CHUNK_BYTES
from tests.dkv.protocol.chunks import one_by_one

pytestmark = pytest.mark.asyncio


async def test_a_backup_download_times_out_if_the_client_never_reads():
    ours, theirs = socket.socketpair()
    chunks = one_by_one([bytes(CHUNK_BYTES)] * 100)
    with theirs:
        ours.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)
        transport, _ = await asyncio.get_running_loop().create_connection(asyncio.Protocol, sock=ours)
        download = Download(timeout_s=0.01)
        download.begin(transport)
        with pytest.raises(TimeoutError):
            await download.send(Backup(1, 100 * CHUNK_BYTES, chunks, lambda: None))
        assert transport.is_closing()
        assert len([chunk async for chunk in chunks]) == 99
