"""An aiohttp server with a fixed reply, which ``machine`` puts under load to measure the machine's speed.

Its rate shows what a Python HTTP server that does no work achieves on this machine at that moment.
"""

import asyncio

import uvloop
from aiohttp import web

from dkv_harness.cluster.processes.child_process import Parent

BODY = b'{"val":"0123456789abcdef","revision":123456,"found":true}'


async def _answer(request: web.BaseRequest) -> web.Response:
    await request.read()
    return web.Response(body=BODY, content_type="application/json")


def serve(host: str, parent: Parent) -> None:
    """Start the server on a free port, send the port number to ``parent``, and serve until the process is killed."""

    async def listen() -> None:
        runner = web.ServerRunner(web.Server(_answer, access_log=None))
        await runner.setup()
        await web.TCPSite(runner, host, 0).start()
        parent.send(runner.addresses[0][1])
        await asyncio.Event().wait()

    uvloop.run(listen())
