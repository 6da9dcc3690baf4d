"""``ui`` serves the live page, streams each ``Dashboard`` to every browser, and runs the commands that are clicked."""

import asyncio
import hmac
import re
import secrets
from collections.abc import Mapping, Sequence
from contextlib import aclosing, suppress
from importlib import resources

import msgspec
from aiohttp import web
from aiohttp.typedefs import Handler

from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.cluster.views.view import View
from dkv_harness.errors import Refused, UsageError
from dkv_harness.live.clicks import Clicks, check
from dkv_harness.live.dashboard import Command, Dashboard, Result
from dkv_harness.live.monitor import Adapted, dashboards
from dkv_harness.report import theme
from dkv_harness.report.page import embedded
from dkv_harness.runtime import signals

# ---- which requests are accepted


TOKEN_HEADER = "X-DKV-Token"
LOCAL = re.compile(r"(127(\.\d{1,3}){3}|localhost|\[::1\])(:\d{1,5})?", re.ASCII | re.IGNORECASE)
"""Matches a ``Host`` header that names the loopback address, with any port.

Any port is accepted because, with port forwarding, the browser uses a different port than the server.
"""


def refusal(method: str, headers: Mapping[str, str], token: str) -> str | None:
    """Return the reason for refusing an HTTP request, or None if it is accepted.

    Requests to this server can kill nodes, and any web page in the user's browser can send requests to 127.0.0.1. There
    are therefore two rules:

    - ``Host`` must be a loopback address. Otherwise another site could point its own name at 127.0.0.1 (DNS rebinding).
      The browser would then let that site read our page, including the token.
    - A request that changes something must have our ``Origin``, and must carry the random token that is embedded in our
      page. Other sites cannot read that token.
    """
    host = headers.get("Host", "")
    if not LOCAL.fullmatch(host):
        return "this page is served as 127.0.0.1 or localhost only: from another machine, forward a port (ssh -L)"
    if method in ("GET", "HEAD"):
        return None
    if headers.get("Origin") != f"http://{host}":
        return "only this server's own page may send commands"
    if not hmac.compare_digest(headers.get(TOKEN_HEADER, "").encode(), token.encode()):
        return "this page came from an earlier `dkv-harness ui`: load it again"
    return None


# ---- the page


SCRIPTS = (
    "document.js",
    "nodes.js",
    "controls.js",
    "pointer.js",
    "links.js",
    "groups.js",
    "timeline.js",
    "traffic.js",
    "news.js",
    "page.js",
)
"""The page's scripts, in the order in which they are joined. The last one starts the page."""
ASSETS = ("page.html", "page.css", *SCRIPTS)
LOGO = "logo.svg"
"""The project's logo, from ``dkv/docs``."""


class First(msgspec.Struct, frozen=True, rename={"dashboard": "scene"}):
    """The data that is embedded in the page, so that it can draw before the stream begins.

    ``options`` are the ``dkv-harness`` options, such as ``--dir``, for the command lines that the page displays.
    ``token`` authorizes the page's requests. ``server`` is a random id of this server process, by which the page
    notices a restart.
    """

    dashboard: Dashboard
    options: Sequence[str]
    token: str
    server: str


def render(first: First, nonce: str, assets: Mapping[str, str]) -> str:
    """Return the page as one HTML document that loads nothing from elsewhere.

    Invariant: text from the nodes reaches the document as JSON, never as markup. The browser runs only the style and
    script that carry ``nonce``. ``assets`` has the content of each file in ASSETS, and of LOGO.
    """
    parts = {
        "nonce": nonce,
        "style": theme.stylesheet(assets["page.css"]),
        "logo": assets[LOGO],
        "first": embedded(msgspec.to_builtins(first)),
        "script": "(() => {{\n'use strict';\n{}\n}})();".format("\n".join(assets[name] for name in SCRIPTS)),
    }
    pieces = assets["page.html"].split("%%")
    return "".join(parts[piece] if number % 2 else piece for number, piece in enumerate(pieces))


def policy(nonce: str) -> str:
    """Return the Content-Security-Policy: load nothing from elsewhere, and let no other page frame this one."""
    own = f"'nonce-{nonce}'"
    return (
        f"default-src 'none'; script-src {own}; style-src {own}; img-src data:; connect-src 'self'; "
        "base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    )


# ---- the server


HOST = "127.0.0.1"
RETRY_MS = 1000
"""How long a browser that has lost the stream waits before it reconnects."""
SHUTDOWN_S = 0.5
"""How long a shutdown waits for the last replies. The event streams have been ended by then."""
FINISH_S = 15.0
"""How long a shutdown waits for a restart or a change of members, before it interrupts that command."""


class Broadcast:
    """Hands the latest dashboard to all browsers. A slow browser skips some dashboards, and holds up no other."""

    def __init__(self, dashboard: Dashboard) -> None:
        self.dashboard = dashboard
        self.closed = False
        self._changed = asyncio.Condition()

    async def show(self, dashboard: Dashboard | None) -> None:
        """Publish the next dashboard. None ends all streams."""
        async with self._changed:
            self.dashboard = dashboard or self.dashboard
            self.closed = self.closed or dashboard is None
            self._changed.notify_all()

    async def after(self, dashboard: Dashboard) -> Dashboard | None:
        """Wait for a dashboard newer than this one, and return the latest. Return None once the broadcast is closed."""
        async with self._changed:
            await self._changed.wait_for(lambda: self.closed or self.dashboard is not dashboard)
            return None if self.closed else self.dashboard


class Server:
    """The HTTP server of the live web page, for any number of browsers.

    ``options`` are the ``dkv-harness`` options, such as ``--dir``, for the command lines that the page displays.
    """

    def __init__(self, run_dir: RunDir, broadcast: Broadcast, options: list[str]) -> None:
        self._clicks = Clicks(run_dir, lambda: self.show(self._polled))
        self._polled = broadcast.dashboard
        self._broadcast = broadcast
        self._options = options
        self._token = secrets.token_urlsafe()
        self._name = secrets.token_hex(8)
        self._assets = {name: theme.asset(__package__, name) for name in ASSETS}
        self._assets[LOGO] = (resources.files("dkv") / "docs" / LOGO).read_text("utf-8")
        app = web.Application(middlewares=[self._admit])
        app.add_routes(
            [web.get("/", self._page), web.get("/scenes", self._dashboards), web.post("/deeds", self._command)]
        )
        self._runner = web.AppRunner(app, access_log=None, shutdown_timeout=SHUTDOWN_S)

    async def start(self, host: str, port: int) -> str:
        """Start listening, and return the page's URL. Raises Refused if the port is taken."""
        await self._runner.setup()
        try:
            await web.TCPSite(self._runner, host, port).start()
        except OSError as error:
            raise Refused(f"cannot listen on {host}:{port}: {error.strerror}; `--port 0` takes a free one") from error
        bound, port, *_ = self._runner.addresses[0]
        name = "[::1]" if ":" in bound else bound if LOCAL.fullmatch(bound) else HOST
        return f"http://{name}:{port}/"

    async def show(self, dashboard: Dashboard) -> None:
        """Send a dashboard to all browsers, with the present state of their commands."""
        self._polled = dashboard
        obstacles = dashboard.obstacles | self._clicks.conflicts(card.name for card in dashboard.cards)
        await self._broadcast.show(msgspec.structs.replace(dashboard, obstacles=obstacles, clicks=self._clicks.shown))

    async def finish_commands(self, view: View) -> None:
        """Wait up to FINISH_S for running restarts and membership changes, which should not be interrupted halfway."""
        running = self._clicks.stepwise
        if not running:
            return
        for command in running.values():
            view.say(f"waiting up to {FINISH_S:g} s for `{command.text}`; Ctrl-C again interrupts it")
        _, unfinished = await asyncio.wait(running, timeout=FINISH_S)
        for task in unfinished:
            view.say(f"interrupting `{running[task].text}`; `dkv-harness status` shows how far it got")

    async def stop(self) -> None:
        """Stop the server. The streams are ended first, or the server would wait for them."""
        await self._broadcast.show(None)
        await self._runner.cleanup()

    @web.middleware
    async def _admit(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        if why := refusal(request.method, request.headers, self._token):
            return _answer(Result(False, (why,)), 403)
        response: web.StreamResponse = await handler(request)
        return response

    async def _page(self, _: web.Request) -> web.Response:
        nonce = secrets.token_urlsafe(16)
        first = First(self._broadcast.dashboard, self._options, self._token, self._name)
        headers = {"Content-Security-Policy": policy(nonce), "Cache-Control": "no-store"}
        return web.Response(text=render(first, nonce, self._assets), content_type="text/html", headers=headers)

    async def _dashboards(self, request: web.Request) -> web.StreamResponse:
        """Stream the latest dashboard and each later one as Server-Sent Events."""
        response = web.StreamResponse(headers={"Content-Type": "text/event-stream", "Cache-Control": "no-store"})
        await response.prepare(request)
        dashboard: Dashboard | None = self._broadcast.dashboard
        with suppress(ConnectionError):
            await response.write(f"retry: {RETRY_MS}\nevent: server\ndata: {self._name}\n\n".encode())
            while dashboard is not None:
                await response.write(b"data: " + msgspec.json.encode(dashboard) + b"\n\n")
                dashboard = await self._broadcast.after(dashboard)
        return response

    async def _command(self, request: web.Request) -> web.Response:
        try:
            command = msgspec.json.decode(await request.read(), type=Command)
            check(command, [card.name for card in self._broadcast.dashboard.cards])
        except (msgspec.MsgspecError, UsageError) as error:
            return _answer(Result(False, (str(error),)), 400)
        result = await self._clicks.run(command)
        return _answer(result, 200 if result.done else 409)


def ui(run_dir: RunDir, view: View, port: int, options: list[str], host: str, adapter: Adapted) -> None:
    """Serve the page until Ctrl-C."""
    with suppress(KeyboardInterrupt):
        signals.run(_serve(run_dir, view, host, port, options, adapter))


async def _serve(run_dir: RunDir, view: View, host: str, port: int, options: list[str], adapter: Adapted) -> None:
    async with aclosing(dashboards(run_dir, adapter, lists_clients=True)) as shown:
        broadcast = Broadcast(await anext(shown))
        server = Server(run_dir, broadcast, options)
        url = await server.start(host, port)
        try:
            if view.as_json:
                view.line({"event": "ready", "url": url})
            else:
                view.say(f"{url}  (Ctrl-C ends it; the cluster keeps running)")
            async for dashboard in shown:
                await server.show(dashboard)
        except asyncio.CancelledError:
            await server.finish_commands(view)
            raise
        finally:
            await server.stop()


def _answer(result: Result, status: int) -> web.Response:
    return web.Response(body=msgspec.json.encode(result), status=status, content_type="application/json")
