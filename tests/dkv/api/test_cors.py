"""Web pages in a browser: who is let in, what they may send and read, and that nobody else sees a header of it."""

import re
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web

import dkv
from dkv.api.handling import OnFollower
from dkv.api.openapi.operations import OPERATIONS
from dkv.errors import LeaderHint, NotLeader
from tests.browser import browser, program
from tests.dkv.api.conftest import FakeStore

APP, OTHER = "https://app.example", "https://evil.example"
ALLOW_ORIGIN, EXPOSE = "Access-Control-Allow-Origin", "Access-Control-Expose-Headers"


def cors_headers(answer: Any) -> set[str]:
    return {name for name in answer.headers if name.startswith("Access-Control") or name == "Vary"}


@pytest.mark.asyncio
async def test_an_allowed_origin_gets_cors_headers_on_replies_and_errors(start_edge: Any) -> None:
    async with start_edge(cors_origins=[APP]) as edge:
        answers = [
            await edge.ask("PUT", "/v1/kv/a", "1", Origin=APP),
            await edge.ask("GET", "/v1/kv/a", Origin=APP),
            await edge.ask("POST", "/", {"cmd": "get", "key": "a"}, Origin=APP),
            await edge.ask("GET", "/v1/kv/nothing", Origin=APP),
            await edge.ask("GET", "/v1/kv/a?level=odd", Origin=APP),
            await edge.ask("GET", "/nowhere", Origin=APP),
            await edge.ask("GET", "/status", Origin=APP),
        ]
    assert [answer.status for answer in answers] == [200, 200, 200, 404, 400, 404, 200]
    for answer in answers:
        assert (answer.headers[ALLOW_ORIGIN], answer.headers["Vary"]) == (APP, "Origin")
        assert {"ETag", "X-DKV-Index", "Retry-After"} <= set(answer.headers[EXPOSE].split(", "))


@pytest.mark.asyncio
@pytest.mark.parametrize("origins", [[], [APP]])
async def test_requests_without_an_allowed_origin_get_no_cors_headers(start_edge: Any, origins: list[str]) -> None:
    async with start_edge(cors_origins=origins) as edge:
        for headers in ({}, {"Origin": OTHER}, {"Origin": "null"}, {"Origin": f"{APP}:444"}):
            for target in ("/v1/kv", "/status"):
                assert cors_headers(await edge.ask("GET", target, **headers)) == set()


@pytest.mark.asyncio
async def test_a_wildcard_cors_origin_allows_every_origin(start_edge: Any) -> None:
    async with start_edge(cors_origins=["*"]) as edge:
        answer = await edge.ask("PUT", "/v1/kv/a", "1", Origin=OTHER)
        plain = await edge.ask("PUT", "/v1/kv/a", "1")
    assert (answer.headers[ALLOW_ORIGIN], "Vary" in answer.headers) == ("*", False)
    assert cors_headers(plain) == set()


@pytest.mark.asyncio
async def test_a_cors_preflight_succeeds_only_for_an_allowed_origin(start_edge: Any) -> None:
    question = {"Access-Control-Request-Method": "PUT", "Access-Control-Request-Headers": "idempotency-key"}
    async with start_edge(cors_origins=[APP]) as edge:
        edge.server.drain()  # it may ask whatever the node's state is
        yes = await edge.ask("OPTIONS", "/v1/kv/a%2Fb?cas=0", Origin=APP, **question)
        no = await edge.ask("OPTIONS", "/v1/kv/a", Origin=OTHER, **question)
        plain = await edge.ask("OPTIONS", "/v1/kv/a", Origin=APP)
    assert (yes.status, yes.headers[ALLOW_ORIGIN]) == (200, APP)
    assert yes.headers["Access-Control-Allow-Methods"] == "DELETE, GET, HEAD, PATCH, PUT"
    assert {"Idempotency-Key", "If-Match", "Content-Type"} <= set(
        yes.headers["Access-Control-Allow-Headers"].split(", ")
    )
    assert (no.status, cors_headers(no)) == (405, set())
    assert f"--cors-origin {OTHER}" in no.body["error"]
    assert plain.status == 405


@pytest.mark.asyncio
@pytest.mark.parametrize(("query", "status"), [("", 200), ("?forward=0", 307)])
async def test_a_follower_forwards_cross_origin_writes_instead_of_redirecting_by_default(
    start_edge: Any, query: str, status: int
) -> None:
    async with start_edge() as leader:
        hint = LeaderHint("n2", leader.rest)
        store = FakeStore(leader=hint, fail=NotLeader("It is n2.", leader=hint))
        async with start_edge(store, cors_origins=[APP], on_follower=OnFollower.REDIRECT) as edge:
            written = await edge.ask("PUT", f"/v1/kv/a{query}", "1", Origin=APP)
            other = await edge.ask("PUT", f"/v1/kv/a{query}", "1")
    assert (written.status, written.headers[ALLOW_ORIGIN]) == (status, APP)
    assert other.status == 307


@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("site", "origin", "host", "is_served"),
    [
        (None, None, "n1:7400", True),
        ("same-origin", "https://dkv.example", "inner:7400", True),
        ("none", None, "n1:7400", True),
        ("same-site", "http://n1:3000", "n1:7400", False),
        ("cross-site", OTHER, "n1:7400", False),
        ("cross-site", None, "n1:7400", False),
        ("cross-site", "http://n1:7400", "n1:7400", False),
        ("cross-site", APP, "n1:7400", True),
        (None, APP, "n1:7400", True),
        (None, "http://n1:7400", "N1:7400", True),
        (None, "https://n1", "n1", True),
        (None, "https://n1", "n1:443", True),
        (None, "http://n1:3000", "n1:7400", False),
        (None, "http://n1", "n1:7400", False),
        (None, "null", "n1:7400", False),
    ],
)
async def test_browser_writes_are_accepted_only_from_the_same_or_an_allowed_origin(
    start_edge: Any, site: str | None, origin: str | None, host: str, is_served: bool
) -> None:
    headers = {name: text for name, text in {"Sec-Fetch-Site": site, "Origin": origin, "Host": host}.items() if text}
    async with start_edge(cors_origins=[APP]) as edge:
        answer = await edge.ask("POST", "/", {"cmd": "set", "key": "a", "val": "1"}, **headers)
        assert (await edge.ask("GET", "/status", **headers)).status == 200
    assert (answer.status, len(edge.store.writes)) == ((200, 1) if is_served else (403, 0))


@pytest.mark.asyncio
async def test_every_route_refuses_a_request_with_an_unlisted_host_header(start_edge: Any) -> None:
    async with start_edge(allowed_hosts=["localhost"]) as edge:
        for place in OPERATIONS:
            method, target = re.sub("[{}]", "", place).split()
            assert (await edge.ask(method, target, Host="other.example")).status == 403, place
            assert method == "GET" or (await edge.ask(method, target, Origin=OTHER)).status == 403, place
    assert edge.store.writes == edge.store.reads == edge.operations.calls == []


@pytest.mark.asyncio
async def test_allowed_hosts_accepts_listed_names_and_ip_addresses_and_refuses_others(start_edge: Any) -> None:
    good = ["localhost", "LocalHost.:7400", "127.0.0.1:9", "[::1]:7400", "192.0.2.1"]
    bad = ["other.example:7400", "localhost.other.example", "127.0.0.1.other.example", "a.localhost"]
    async with start_edge(allowed_hosts=["localhost"]) as strict, start_edge() as plain:
        for host in (*good, *bad, *good):
            assert (await strict.ask("GET", "/v1/kv", Host=host)).status == (403 if host in bad else 200), host
            assert (await plain.ask("GET", "/v1/kv", Host=host)).status == 200


@pytest.mark.asyncio
async def test_cors_allows_every_request_and_response_header_in_the_http_manual(start_edge: Any) -> None:
    manual = (Path(dkv.__file__).parent / "docs" / "http-api.md").read_text()
    tables = manual.partition("\n## Headers\n")[2].partition("\n## ")[0].split("| response | meaning |")
    sent, read = (set(re.findall(r"`([A-Z][\w-]+)`", "".join(re.findall(r"(?m)^\|[^|]*", each)))) for each in tables)
    async with start_edge(cors_origins=[APP]) as edge:
        answer = await edge.ask("OPTIONS", "/", Origin=APP, Access_Control_Request_Method="POST")
    assert {"X-DKV-Shards"} < read <= set(answer.headers[EXPOSE].split(", "))
    assert {"Authorization"} < sent <= set(answer.headers["Access-Control-Allow-Headers"].split(", "))


@pytest.mark.slow
@pytest.mark.asyncio
@pytest.mark.skipif(program() is None, reason="needs Chromium or Chrome")
async def test_a_real_browser_can_use_the_api_only_from_an_allowed_origin(start_edge: Any) -> None:
    command = program()
    assert command is not None

    async def blank(_: web.Request) -> web.Response:
        return web.Response(text="<!doctype html><title>app</title>", content_type="text/html")

    app = web.Application()
    app.router.add_get("/", blank)
    runner = web.AppRunner(app)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    origin = f"http://127.0.0.1:{runner.addresses[0][1]}"
    ask = """fetch('http://{}/v1/kv/a', {{method: 'PUT', body: '"1"', headers: {{'Idempotency-Key': 'x'}}}})
        .then(async (reply) => [reply.status, reply.headers.get('ETag'), (await reply.json()).val], () => null)"""
    try:
        async with start_edge(cors_origins=[origin]) as friend, start_edge() as stranger, browser(command) as page:
            await page.open(400, 400)
            await page.visit(origin, "document.title === 'app'")
            assert await page.evaluate(ask.format(friend.rest)) == [200, f'"{friend.store.index}"', "1"]
            assert await page.evaluate(ask.format(stranger.rest)) is None
            form = "fetch('http://{}/', {{method: 'POST', mode: 'no-cors', body: '{}'}}).then(() => true)"
            assert await page.evaluate(form.format(stranger.rest, '{"cmd": "set", "key": "a", "val": "1"}'))
            assert stranger.store.writes == []
    finally:
        await runner.cleanup()


@pytest.mark.asyncio
async def test_by_default_only_local_host_names_and_the_nodes_own_names_are_served(start_edge: Any) -> None:
    good = ["box:7400", "127.0.0.1:9", "[::1]", "a.localhost", "host.docker.internal:7400", "localhost.localdomain"]
    bad = ["page.example:7400", "box.page.example", "a.localhost.page.example", "notlocalhost", "a.internal.example"]
    async with start_edge(own_hosts=["box"]) as edge:
        for host in (*good, *bad, *good):
            for target in ("/v1/kv", "/status"):
                assert (await edge.ask("GET", target, Host=host)).status == (403 if host in bad else 200), host


@pytest.mark.asyncio
async def test_the_allowed_hosts_option_replaces_the_default_list_of_host_names(start_edge: Any) -> None:
    async with start_edge(allowed_hosts=["dkv.example"], own_hosts=["box"]) as edge:
        for host, status in [("dkv.example", 200), ("box", 403), ("a.localhost", 403)]:
            assert (await edge.ask("GET", "/status", Host=host)).status == status, host
