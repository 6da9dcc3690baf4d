"""The fault port, through which tests inject faults into a node. It exists only with ``--fault-port``, on 127.0.0.1.

``GET /faults`` shows the active faults, ``PUT /faults/{links,clock,disk,points}`` replaces one part of them, and
``DELETE /faults`` heals all. Each answers with the faults that are active afterwards.

The port has its own listener and server, and needs nothing from the node. So it answers while the node recovers, joins,
stalls or has no leader. Only a blocked event loop silences it.
"""

import logging
from typing import Any, Final

import msgspec
from aiohttp import web

from dkv.api.connection import ContainedHandler, new_request
from dkv.errors import BadRequest, DkvError, MethodNotAllowed, RouteNotFound, StartupError, TooLarge
from dkv.faults.state import Faults

HOST: Final = "127.0.0.1"

BODY_BYTES_MAX: Final = 256 * 1024
"""The size limit of a request's body. It is enough for link faults toward a thousand peers."""

SHUTDOWN_S: Final = 0.2
"""How long a shutdown waits for a last answer to be sent."""

_LOCAL: Final = frozenset({HOST, "localhost"})
_PREFIX: Final = "/faults/"
_log = logging.getLogger("dkv.api")
_encode: Final = msgspec.json.Encoder().encode


class _Server(web.Server):
    def __call__(self) -> web.RequestHandler:
        return ContainedHandler(self, loop=self._loop, **self._kwargs)


class FaultPort:
    """The HTTP server of the fault port."""

    def __init__(self, faults: Faults) -> None:
        self._faults = faults
        server = _Server(self._handle, request_factory=new_request, access_log=None)
        self._runner = web.ServerRunner(server, shutdown_timeout=SHUTDOWN_S)

    async def start(self, port: int) -> int:
        """Listen on ``port``, or on a free one for 0, and return the port. Raises ``StartupError``."""
        await self._runner.setup()
        site = web.TCPSite(self._runner, HOST, port)
        try:
            await site.start()
        except OSError as error:
            raise StartupError(f"--fault-port: cannot listen on {HOST}:{port}: {error.strerror or error}.") from None
        bound: int = self._runner.addresses[0][1]
        _log.warning("fault port open on %s:%d: for tests only, whoever reaches it can break this node", HOST, bound)
        return bound

    async def stop(self) -> None:
        await self._runner.cleanup()

    async def _handle(self, request: web.BaseRequest) -> web.StreamResponse:
        status = 200
        try:
            document = await self._answer(request)
        except DkvError as error:
            status = error.status
            document = {
                "error": error.message,
                "code": error.code,
                "outcome": error.outcome,
                "retryable": error.retryable,
            }
        headers = {"Cache-Control": "no-store"}
        return web.Response(status=status, body=_encode(document), headers=headers, content_type="application/json")

    async def _answer(self, request: web.BaseRequest) -> dict[str, Any]:
        if request.host.partition(":")[0].lower() not in _LOCAL:
            raise BadRequest("The Host of a request to the fault port must be 127.0.0.1 or localhost.")
        if request.path == "/faults":
            if request.method == "DELETE":
                _log.warning("faults healed")
                self._faults.heal()
            elif request.method != "GET":
                raise MethodNotAllowed("/faults supports only GET and DELETE.")
            return self._faults.status()
        part = request.path.removeprefix(_PREFIX)
        if part not in self._faults.parts:
            known = ", ".join(f"{_PREFIX}{name}" for name in self._faults.parts)
            raise RouteNotFound(f"There is nothing at {request.path[:200]!r}; the valid paths are /faults, {known}.")
        if request.method != "PUT":
            raise MethodNotAllowed(f"{request.path} supports only PUT; GET /faults shows the active faults.")
        self._faults.set(part, await _body(request))
        _log.warning("fault injection updated: %s", part, extra={"faults": self._faults.status()[part]})
        return self._faults.status()


async def _body(request: web.BaseRequest) -> Any:
    content = await request.content.read(BODY_BYTES_MAX + 1)
    while len(content) <= BODY_BYTES_MAX and not request.content.at_eof():
        content += await request.content.read(BODY_BYTES_MAX + 1 - len(content))
    if len(content) > BODY_BYTES_MAX:
        raise TooLarge(f"The body exceeds {BODY_BYTES_MAX} bytes. No fault was changed.")
    try:
        return msgspec.json.decode(content)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise BadRequest(f"The body is not JSON: {error}. No fault was changed.") from None
