"""An aiohttp server with a fixed reply, which ``machine`` puts under load to measure the machine's speed.

Its rate shows what a Python HTTP server that does no work achieves on this machine at that moment.
"""

from __future__ import annotations

import asyncio

import uvloop
from aiohttp import web

BODY = b'{"val":"0123456789abcdef","revision":123456,"found":true}'


async def _answer(request: web.BaseRequest) -> web.Response:
    await request.read()
    return web.Response(body=BODY, content_type="application/json")


async def main() -> None:
    """Print the port, and serve until the process is killed."""
    runner = web.ServerRunner(web.Server(_answer, access_log=None))
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    print(runner.addresses[0][1], flush=True)
    await asyncio.Event().wait()


if __name__ == "__main__":
    uvloop.run(main())
