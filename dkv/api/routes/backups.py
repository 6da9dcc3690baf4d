"""``GET /v1/backup``: streams the whole state of the cluster as one file, as fast as the client reads it."""

import asyncio
import logging
from typing import Final

from dkv.api.admission.limits import Limits
from dkv.api.envelope import Envelope
from dkv.api.exchange import Exchange
from dkv.api.guard import Guard
from dkv.api.response import BYTES, Response, StreamedResponse
from dkv.api.routes.operations import Operations
from dkv.api.routing import Resource
from dkv.backup.take import Backup
from dkv.errors import Busy, DkvError

BACKUPS_MAX: Final = 4
"""How many backups one node sends at once. Each may keep a checkpoint file on disk that would otherwise be deleted."""

HAND_OVER_S: Final = 5.0
"""How long ``Download.send`` waits for the HTTP server to hand over the connection.

Normally the handover happens in the same pass of the event loop. It never happens if the client has disconnected.
"""

_CONTENT_TYPE: Final = f"Content-Type: {BYTES}\r\n"

log = logging.getLogger(__name__)


class Download(asyncio.Protocol):
    """The connection that carries one backup. A chunk is read only after the kernel has accepted the previous one."""

    def __init__(self, timeout_s: float) -> None:
        """A client that reads nothing for ``timeout_s`` is disconnected."""
        self._timeout_s = timeout_s
        self._transport: asyncio.Transport | None = None
        self._writable = asyncio.Event()

    def begin(self, transport: asyncio.Transport) -> None:
        """Take the connection over, after the head of the reply was sent."""
        self._transport = transport
        self._writable.set()
        transport.set_protocol(self)
        if not transport.is_closing():
            transport.set_write_buffer_limits(high=0)

    def eof_received(self) -> bool:
        """Keep the connection open, because a client that has half-closed it may still read.

        If the client is really gone, the next write fails.
        """
        return True

    def pause_writing(self) -> None:
        self._writable.clear()

    def resume_writing(self) -> None:
        self._writable.set()

    def connection_lost(self, exc: BaseException | None) -> None:
        self._writable.set()

    async def send(self, backup: Backup) -> None:
        """Send the backup, and close the connection in any case. Raises ``DkvError``, ``TimeoutError`` or another
        ``OSError``.
        """
        await asyncio.wait_for(self._writable.wait(), HAND_OVER_S)
        transport = self._transport
        assert transport is not None, "the backup's connection is writable but has no transport"
        try:
            async for chunk in backup.chunks:
                if transport.is_closing():
                    raise ConnectionResetError("the client closed the connection")
                transport.write(chunk)
                async with asyncio.timeout(self._timeout_s):
                    await self._writable.wait()
        except BaseException:
            transport.abort()
            raise
        transport.close()


class BackupRoutes:
    """The handler of ``GET /v1/backup``, which limits the number of backups in progress."""

    def __init__(self, operations: Operations, guard: Guard, envelope: Envelope, limits: Limits) -> None:
        self._guard = guard
        self._operations = operations
        self._envelope = envelope
        self._limits = limits
        self._preparing = 0
        self._sending: set[asyncio.Task[None]] = set()

    def resource(self) -> Resource:
        return Resource("/v1/backup", {"GET": self._get})

    async def _get(self, exchange: Exchange) -> Response:
        exchange.parse_parameters(frozenset())
        if exchange.method == "HEAD":  # HEAD makes no backup, and may omit the length (RFC 9110 §9.3.2).
            return Response(200, self._envelope.head(exchange, _CONTENT_TYPE), b"")
        if self._preparing + len(self._sending) >= BACKUPS_MAX:
            raise Busy(f"{BACKUPS_MAX} backups are under way at this node, which is its limit. Try another node.")
        self._preparing += 1
        try:
            backup = await self._operations.backup(exchange.deadline(self._limits.request_timeout_s))
        finally:
            self._preparing -= 1
        try:
            self._guard.check_read(exchange, ("",))  # The backup may be newer than the token's revocation.
        except DkvError:
            backup.close()
            raise
        download = Download(self._limits.write_timeout_s)
        task = asyncio.create_task(_send(download, backup, exchange.caller()))
        self._sending.add(task)
        task.add_done_callback(self._sending.discard)
        name = f'Content-Disposition: attachment; filename="dkv-{backup.index}.backup"\r\n'
        content = f"{_CONTENT_TYPE}Content-Length: {backup.size_bytes}\r\n{name}"
        return StreamedResponse(self._envelope.head(exchange, content, backup.index), download.begin)


async def _send(download: Download, backup: Backup, reader: str) -> None:
    try:
        await download.send(backup)
        log.info("sent a backup of revision %d (%d bytes) to %s", backup.index, backup.size_bytes, reader)
    except (OSError, DkvError) as error:
        log.warning("the backup for %s was cut short: %s", reader, str(error) or "the client read nothing for too long")
    finally:
        backup.close()
