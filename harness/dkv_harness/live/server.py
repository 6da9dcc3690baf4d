"""``ui`` serves the live page, streams each ``Dashboard`` to every browser, and runs the commands that are clicked."""

from __future__ import annotations

import asyncio
import hmac
import json
import re
import secrets
from collections.abc import Collection, Mapping, Sequence
from contextlib import aclosing, suppress
from importlib import resources

import msgspec
from aiohttp import web

from dkv_harness import signals
from dkv_harness.cluster.process import module_command
from dkv_harness.cluster.rundir import RunDir
from dkv_harness.cluster.view import View
from dkv_harness.errors import Refused, UsageError
from dkv_harness.live.dashboard import Dashboard
from dkv_harness.live.monitor import Adapted, dashboards
from dkv_harness.report.page import embedded

# Who may speak to the page's server: the page that it served, in this machine's browser.
#
# Anybody's web page, open in the same browser, can send requests to 127.0.0.1, and these can kill nodes. So: ``Host``
# must be this machine's own address, or a stranger's name that was pointed at 127.0.0.1 (DNS rebinding) would make
# its page one of the same origin, which may read ours, token and all; ``Origin`` must be ours for whatever changes
# something; and that needs the random token of the page, which no other origin can read.


TOKEN_HEADER = "X-DKV-Token"
LOCAL = re.compile(r"(127(\.\d{1,3}){3}|localhost|\[::1\])(:\d{1,5})?", re.ASCII | re.IGNORECASE)
"""A loopback name with any port: the browser names its own end of a forwarded one, which this server cannot know."""


def refusal(method: str, headers: Mapping[str, str], token: str) -> str | None:
    """Why this request is not answered; None if it is."""
    host = headers.get("Host", "")
    if not LOCAL.fullmatch(host):
        return "this page is served as 127.0.0.1 or localhost only: from another machine, forward a port (ssh -L)"
    if method in ("GET", "HEAD"):
        return None
    if headers.get("Origin") != f"http://{host}":
        return "only the page that came from here may do that"
    if not hmac.compare_digest(headers.get(TOKEN_HEADER, "").encode(), token.encode()):
        return "this page came from an earlier `dkv-harness ui`: load it again"
    return None


# The page: one HTML file with everything in it. It asks nothing of any network but of who served it.
#
# Pure. Invariant: what nodes say reaches the document as JSON, never as markup.


SCRIPTS = ("document.js", "nodes.js", "links.js", "groups.js", "lanes.js", "news.js", "page.js")
"""In this order: the last one begins."""
ASSETS = ("page.html", "page.css", *SCRIPTS)
LOGO = "logo.svg"
"""The project's own, out of ``dkv/docs``."""


class First(msgspec.Struct, frozen=True, rename={"dashboard": "scene"}):
    """What the page knows before it hears anything. ``options``: of ``dkv-harness``, in the command lines it shows.

    ``token``: for its requests. ``server``: a name for this life of the server.
    """

    dashboard: Dashboard
    options: Sequence[str]
    token: str
    server: str


def render(first: First, nonce: str, assets: Mapping[str, str]) -> str:
    """``nonce``: only style and script that carry it are the page's own. ``assets``: ASSETS and LOGO, each
    with what is in it."""
    parts = {
        "nonce": nonce,
        "style": assets["page.css"],
        "logo": assets[LOGO],
        "first": embedded(msgspec.to_builtins(first)),
        "script": "(() => {{\n'use strict';\n{}\n}})();".format("\n".join(assets[name] for name in SCRIPTS)),
    }
    pieces = assets["page.html"].split("%%")
    return "".join(parts[piece] if number % 2 else piece for number, piece in enumerate(pieces))


def policy(nonce: str) -> str:
    """Content-Security-Policy: nothing from elsewhere, and no other page may put this one into a frame."""
    own = f"'nonce-{nonce}'"
    return (
        f"default-src 'none'; script-src {own}; style-src {own}; img-src data:; connect-src 'self'; "
        "base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    )


# What can be done from the page: verbs of ``dkv-harness``, run as they are shown.
#
# Each is a process of its own, so that a click does exactly what its command line does, and a verb that waits for a
# node holds nobody up.


NODES = {
    "kill": (1,),
    "stop": (1,),
    "start": (1,),
    "pause": (1,),
    "resume": (1,),
    "isolate": (1,),
    "transfer": (1,),
    "cut": (2,),
    "heal": (0, 2),
}
"""Verb → how many nodes it may be given."""


class Command(msgspec.Struct, frozen=True):
    """``nodes``: their names. ``group`` says which leadership ``transfer`` is about."""

    verb: str
    nodes: tuple[str, ...] = ()
    group: int | None = None


class Result(msgspec.Struct, frozen=True):
    """What the verb said. ``done``: whether it was done."""

    done: bool
    told: tuple[str, ...]


def check(command: Command, names: Collection[str]) -> None:
    """UsageError unless it is one of ours on nodes that exist: whatever is sent becomes no other command line."""
    if len(command.nodes) not in NODES.get(command.verb, ()) or (
        command.group is not None and command.verb != "transfer"
    ):
        raise UsageError(f"the page has no such command: {command.verb} {' '.join(command.nodes)}")
    if strange := [name for name in command.nodes if name not in names]:
        raise UsageError(f"no node is called {strange[0]}: there are {', '.join(names)}")


async def do(run_dir: RunDir, command: Command) -> Result:
    """Run the verb, to its end."""
    words = [*module_command("dkv_harness"), "--dir", str(run_dir.path), "-o", "json", command.verb, *command.nodes]
    if command.group is not None:
        words += ["--group", str(command.group)]
    process = await asyncio.create_subprocess_exec(
        *words, stdin=asyncio.subprocess.DEVNULL, stdout=asyncio.subprocess.PIPE
    )
    try:
        lines = (await process.communicate())[0].splitlines()
    finally:
        if process.returncode is None:
            process.terminate()
    try:
        answer = json.loads(lines[-1])
        return Result(answer["ok"], tuple(answer["done"] if answer["ok"] else [answer["error"]]))
    except (IndexError, KeyError, ValueError):
        return Result(False, (f"the command ended with exit code {process.returncode} and said nothing",))


HOST = "127.0.0.1"
RETRY_MS = 1000
"""After which a browser that lost us tries again."""
FAREWELL_S = 0.5
"""For last answers; streams are ended before."""


class Broadcast:
    """The latest dashboard, for all browsers. A browser that is slow misses some, and holds up no other."""

    def __init__(self, dashboard: Dashboard) -> None:
        self.dashboard = dashboard
        self.closed = False
        self._changed = asyncio.Condition()

    async def show(self, dashboard: Dashboard | None) -> None:
        """The next one; None ends all streams."""
        async with self._changed:
            self.dashboard, self.closed = dashboard or self.dashboard, dashboard is None
            self._changed.notify_all()

    async def after(self, dashboard: Dashboard) -> Dashboard | None:
        """The latest dashboard that is not this one; None at the end."""
        async with self._changed:
            await self._changed.wait_for(lambda: self.closed or self.dashboard is not dashboard)
            return None if self.closed else self.dashboard


class Server:
    """One page's server, for as many browsers as come. ``options``: in the command lines that the page shows."""

    def __init__(self, run_dir: RunDir, broadcast: Broadcast, options: list[str]) -> None:
        self._run_dir, self._broadcast, self._options = run_dir, broadcast, options
        self._token, self._name = secrets.token_urlsafe(), secrets.token_hex(8)
        assets = resources.files(__package__) / "assets"
        self._assets = {name: (assets / name).read_text("utf-8") for name in ASSETS}
        self._assets[LOGO] = (resources.files("dkv") / "docs" / LOGO).read_text("utf-8")
        app = web.Application(middlewares=[self._admit])
        app.add_routes(
            [web.get("/", self._page), web.get("/scenes", self._dashboards), web.post("/deeds", self._command)]
        )
        self._runner = web.AppRunner(app, access_log=None, shutdown_timeout=FAREWELL_S)

    async def start(self, host: str, port: int) -> str:
        """Listen; the page's address. Refused if the port is taken."""
        await self._runner.setup()
        try:
            await web.TCPSite(self._runner, host, port).start()
        except OSError as error:
            raise Refused(f"cannot listen on {host}:{port}: {error.strerror}; `--port 0` takes a free one") from error
        bound, port, *_ = self._runner.addresses[0]
        name = "[::1]" if ":" in bound else bound if LOCAL.fullmatch(bound) else HOST
        return f"http://{name}:{port}/"

    async def stop(self) -> None:
        """End the streams first, or the server would wait for them."""
        await self._broadcast.show(None)
        await self._runner.cleanup()

    @web.middleware
    async def _admit(self, request: web.Request, handler: web.Handler) -> web.StreamResponse:  # type: ignore[name-defined]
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
        """Server-Sent Events: the latest dashboard, and each one after it."""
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
        told = await do(self._run_dir, command)
        return _answer(told, 200 if told.done else 409)


def ui(run_dir: RunDir, view: View, port: int, options: list[str], host: str, adapter: Adapted) -> None:
    """Serve the page until Ctrl-C."""
    with suppress(KeyboardInterrupt):
        signals.run(_serve(run_dir, view, host, port, options, adapter))


async def _serve(run_dir: RunDir, view: View, host: str, port: int, options: list[str], adapter: Adapted) -> None:
    async with aclosing(dashboards(run_dir, adapter)) as shown:
        broadcast = Broadcast(await anext(shown))
        server = Server(run_dir, broadcast, options)
        url = await server.start(host, port)
        try:
            if view.as_json:
                view.line({"event": "ready", "url": url})
            else:
                view.say(f"{url}  (Ctrl-C ends it; the cluster goes on)")
            async for dashboard in shown:
                await broadcast.show(dashboard)
        finally:
            await server.stop()


def _answer(told: Result, status: int) -> web.Response:
    return web.Response(body=msgspec.json.encode(told), status=status, content_type="application/json")
