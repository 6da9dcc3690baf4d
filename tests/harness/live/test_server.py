"""The page's server: what it serves, whom it listens to, what it does."""

import asyncio
import http.client
import json
import re
import subprocess
from collections.abc import Generator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec
import pytest
from dkv_harness.errors import UsageError
from dkv_harness.live.clicks import check
from dkv_harness.live.dashboard import Command
from dkv_harness.live.server import ASSETS, LOGO, First, policy, refusal, render
from dkv_harness.live.timeline import Timeline

from tests.browser import Page, program
from tests.browser import browser as chromium
from tests.harness.command import VERB_S, Harness
from tests.harness.live.polls import page_of, poll

OURS = {"Host": "127.0.0.1:8000", "Origin": "http://127.0.0.1:8000", "X-DKV-Token": "secret"}
FORWARDED = "localhost:9"
BY_NAME = {"Host": "localhost:8000", "Origin": "http://localhost:8000", "X-DKV-Token": "secret"}


@pytest.mark.parametrize(
    ("method", "headers", "admitted"),
    [
        ("POST", OURS, True),
        ("POST", BY_NAME, True),
        ("GET", {"Host": "127.0.0.1:8000"}, True),
        ("GET", {"Host": "evil.example:8000"}, False),
        ("GET", {"Host": "127.0.0.1:9000"}, True),
        ("GET", {"Host": "localhost"}, True),
        ("GET", {"Host": "localhost.evil.example:8000"}, False),
        ("GET", {"Host": "127.0.0.1.evil.example"}, False),
        ("GET", {"Host": "192.168.0.7:8000"}, False),
        ("POST", {**OURS, "Host": "[::1]:9000", "Origin": "http://[::1]:9000"}, True),
        ("POST", {**OURS, "Host": "localhost:9000", "Origin": "http://localhost:9000"}, True),
        ("POST", {**OURS, "Origin": "http://127.0.0.1:9000"}, False),
        ("GET", {}, False),
        ("POST", {**OURS, "Host": "evil.example:8000", "Origin": "http://evil.example:8000"}, False),
        ("POST", {**OURS, "Origin": "http://evil.example"}, False),
        ("POST", {**OURS, "Origin": "null"}, False),
        ("POST", {**OURS, "X-DKV-Token": "guess"}, False),
        ("POST", {"Host": "127.0.0.1:8000", "Origin": "http://127.0.0.1:8000"}, False),
        ("POST", {"Host": "127.0.0.1:8000", "X-DKV-Token": "secret"}, False),
    ],
)
def test_the_server_admits_or_refuses_a_request_by_its_method_and_headers(
    method: str, headers: dict[str, str], admitted: bool
) -> None:
    assert (refusal(method, headers, "secret") is None) == admitted


@pytest.mark.parametrize(
    ("command", "allowed"),
    [
        (Command("kill", ("n1",)), True),
        (Command("cut", ("n1", "n2")), True),
        (Command("heal"), True),
        (Command("heal", ("n1", "n2")), True),
        (Command("heal", ("n1",)), False),
        (Command("kill", ()), False),
        (Command("kill", ("n9",)), False),
        (Command("kill", ("--help",)), False),
        (Command("clean"), False),
        (Command("add"), True),
        (Command("add", ("n1",)), False),
        (Command("remove", ("n2",)), True),
        (Command("remove", ("leader",)), False),
    ],
)
def test_only_allowed_commands_can_be_run_from_the_page(command: Command, allowed: bool) -> None:
    if allowed:
        check(command, ["n1", "n2"])
    else:
        with pytest.raises(UsageError):
            check(command, ["n1", "n2"])


def test_the_page_forbids_network_requests_and_escapes_markup_in_its_data() -> None:
    assets = {**dict.fromkeys((*ASSETS, LOGO), ""), "page.html": "%%nonce%%|%%first%%|%%script%%"}
    page = render(First(Timeline().see(poll(10)), ["</script><b>"], "t", "s"), "abc", assets)
    nonce, first, _ = page.split("|")
    assert nonce == "abc"
    assert "<" not in first
    assert json.loads(first)["options"] == ["</script><b>"]
    assert "default-src 'none'" in policy("abc")


@dataclass
class Browser:
    """What one does with the page at ``host:port``, through a forwarded port."""

    host: str

    def page(self) -> str:
        return self._exchange("GET", "/", {})[1]

    def act(self, command: dict[str, Any], token: str) -> tuple[int, dict[str, Any]]:
        headers = {"Origin": f"http://{FORWARDED}", "X-DKV-Token": token}
        status, text = self._exchange("POST", "/deeds", headers, json.dumps(command))
        return status, json.loads(text)

    def dashboards(self) -> Generator[dict[str, Any]]:
        with closing(http.client.HTTPConnection(self.host, timeout=VERB_S)) as connection:
            connection.request("GET", "/scenes")
            with connection.getresponse() as response:
                for line in response:
                    if line.startswith(b"data: {"):
                        yield json.loads(line.removeprefix(b"data: "))

    def _exchange(self, method: str, path: str, headers: dict[str, str], body: str | None = None) -> tuple[int, str]:
        with closing(http.client.HTTPConnection(self.host, timeout=VERB_S)) as connection:
            connection.request(method, path, body, {"Host": FORWARDED, **headers})
            response = connection.getresponse()
            return response.status, response.read().decode()


@contextmanager
def served(harness: Harness) -> Iterator[Browser]:
    process = subprocess.Popen(harness.command("-o", "json", "ui", "--bind", "127.0.0.1"), stdout=subprocess.PIPE)
    try:
        assert process.stdout is not None
        yield Browser(json.loads(process.stdout.readline())["url"].split("/")[2])
        process.terminate()
        assert process.wait(timeout=VERB_S) == 0
    finally:
        process.kill()
        process.communicate()


@pytest.mark.slow
def test_several_browsers_receive_the_dashboard_while_one_sends_commands(harness: Harness) -> None:
    harness.up("3")
    with served(harness) as browser:
        page = browser.page()
        assert not re.search(r"(src|href)=\"(?!data:)", page)
        first = json.loads(page.partition('id="first">')[2].partition("</script>")[0])
        assert first["scene"]["headline"].startswith("HEALTHY · leader n1")
        assert first["options"] == ["--dir", str(harness.directory)]
        with closing(browser.dashboards()) as one, closing(browser.dashboards()) as other:
            assert next(one)["health"] == next(other)["health"] == "healthy"
            act(browser, first["token"], [one, other])


def act(browser: Browser, token: str, looking: list[Generator[dict[str, Any]]]) -> None:
    """All who look see what one of them does."""
    assert browser.act({"verb": "pause", "nodes": ["n2"]}, "guess")[0] == 403
    assert browser.act({"verb": "clean", "nodes": []}, token)[0] == 400
    status, answer = browser.act({"verb": "pause", "nodes": ["n2"]}, token)
    assert (status, answer["done"]) == (200, True)
    assert answer["told"][0].startswith("paused n2 (pid ")
    for dashboards in looking:
        assert any(dashboard["cards"][1]["state"] == "paused" for dashboard in dashboards)
    assert browser.act({"verb": "start", "nodes": ["n1"]}, token) == (
        409,
        {"done": False, "told": ["n1 is already running"]},
    )


@pytest.mark.slow
def test_a_running_command_shows_progress_and_completes_even_if_the_server_stops(harness: Harness) -> None:
    harness.up("3")
    old_pid = harness.node("n2")["pid"]
    restart = {"verb": "restart", "nodes": ["n2"]}
    with ThreadPoolExecutor(1) as pool, served(harness) as browser, closing(browser.dashboards()) as dashboards:
        token = json.loads(browser.page().partition('id="first">')[2].partition("</script>")[0])["token"]
        next(dashboards)  # The stream is open before the command begins.
        reply = pool.submit(browser.act, restart, token)
        running = next(each for each in dashboards if any(it["progress"] or it["result"] for it in each["clicks"]))
    assert running["clicks"][0]["progress"]
    assert running["obstacles"]["leave n2"] == "`restart n2` is still running"
    assert reply.result()[0] == 200
    assert harness.node("n2")["pid"] not in (None, old_pid)


BUTTON = "[...document.querySelectorAll('#buttons button')].find(button => button.textContent === '{}')"
OFFERED = "[...document.querySelectorAll('#buttons :enabled')].map(button => button.textContent).join()"
CARD = "[...document.querySelectorAll('.card')].find(card => card.textContent.startsWith('{}'))"


@pytest.mark.slow
@pytest.mark.skipif(program() is None, reason="no Chromium is installed")
def test_the_buttons_of_the_page_add_remove_and_restart_nodes(harness: Harness) -> None:
    harness.up("3")
    old_pid = harness.node("n2")["pid"]

    async def click_all(url: str) -> None:
        async with chromium(program() or "") as page:
            await page.open(1024, 768)
            await page.visit(url, CARD.format("n3"))
            await double_click(page, "n1", "add a node", "added n4")
            await double_click(page, "n2", "restart n2", "started n2")
            await double_click(page, "n3", "leave n3", "n3 left")
            await double_click(page, "n1", "add a node", "added n5")
            await double_click(page, "n4", "remove n4", "removed n4")
            await page.until(f"!{CARD.format('n4')}")
            await page.until(f"{OFFERED} === 'add a node,heal all'")
            assert await page.evaluate(f"{BUTTON.format('remove n4')}.disabled"), "the selection stays with n4"
            await click_after_a_shift(page)
            await double_click(page, "n5", "kill -9 n5", "sent SIGKILL to n5")
            await page.until(f"{OFFERED} === 'start n5,remove n5,add a node,heal all'")
            await double_click(page, "n5", "start n5", "started n5")
            await page.until("document.querySelector('#throughput .step')")
            assert await page.evaluate("document.querySelector('#ticks').getBoundingClientRect().bottom < innerHeight")
            assert page.complaints == []

    with served(harness) as server:
        asyncio.run(click_all(f"http://{server.host}/"))
    states = {node["name"]: node["state"] for node in harness.status()["nodes"]}
    assert states == dict.fromkeys(("n1", "n2", "n5"), "running")
    assert harness.node("n2")["pid"] != old_pid


async def click_after_a_shift(page: Page) -> None:
    """Move n2's card under a pointer that rests on n1's. A click selects n2 only after the pointer has moved."""
    x, y = await page.evaluate(f"(box => [box.x + 20, box.y + 20])({CARD.format('n1')}.getBoundingClientRect())")
    await page.move_pointer(x, y)
    await page.evaluate(f"{CARD.format('n1')}.style.order = 1")
    await page.move_pointer(x + 1, y)
    await page.click_at(x + 1, y)
    assert "click was ignored" in await page.evaluate("document.querySelector('#told').textContent")
    assert await page.evaluate(f"Boolean({BUTTON.format('remove n4')})")
    await page.move_pointer(x + 30, y)
    await page.click_at(x + 30, y)
    assert await page.evaluate(f"Boolean({BUTTON.format('remove n2')})")


async def double_click(page: Page, node: str, label: str, result: str) -> None:
    button = BUTTON.format(label)
    await page.until(CARD.format(node))
    await page.evaluate(f"{CARD.format(node)}.click()")
    await page.until(f"!{button}.disabled")
    is_current = "document.querySelector('#lost').hidden"  # On a busy machine the page can be briefly out of date.
    await page.until(f"{is_current} && ({button}.click(), {button}.click(), true)")
    await page.until(f"document.querySelector('#told').textContent.includes('{result}')")


SILENT_SERVER = """<script>
  var stream, nowMs = 0, posts = 0;
  EventSource = class { constructor() { stream = this; } addEventListener() {} };
  Date.now = () => nowMs;
  fetch = () => { posts++; return new Promise(() => {}); };
</script>"""
"""Stands in for a server whose stream stays open, and for the browser's clock."""
ANSWER = "document.querySelector('#answer b').textContent"
BAR_END = "parseFloat(document.querySelector('#leaders [title*=leads]').style.right)"


@pytest.mark.slow
@pytest.mark.skipif(program() is None, reason="no Chromium is installed")
def test_the_page_says_that_it_is_out_of_date_while_its_server_hangs(tmp_path: Path) -> None:
    timeline = Timeline()
    *_, last = [timeline.see(poll(at_s)) for at_s in range(100, 111)]
    path = tmp_path / "page.html"
    path.write_text(page_of(last).replace("<body>", f"<body>{SILENT_SERVER}"), "utf-8")

    async def send(page: Page, dashboard: object) -> str:
        data = json.dumps(msgspec.json.encode(dashboard).decode())
        return await page.evaluate(f"stream.onmessage({{data: {data}}}), {ANSWER}")

    async def hang_and_resume() -> None:
        async with chromium(program() or "") as page:
            await page.open(1024, 768)
            await page.visit(path.as_uri(), "document.querySelector('#answer b')")
            assert await page.evaluate(f"[{ANSWER}, {BAR_END}]") == ["HEALTHY", 0]
            await page.evaluate("nowMs = 10000")
            await page.until(f"{ANSWER} === 'OUT OF DATE'")
            assert await page.evaluate(BAR_END) == 50, "the last 10 of 20 s are blank"
            assert "healthy" not in await page.evaluate("document.title")
            assert await page.evaluate(f"{BUTTON.format('kill -9 n1')}.click(), posts") == 0
            assert await send(page, last) == "OUT OF DATE", "the same poll again is no news"
            told = "document.querySelector('#told').textContent"
            assert "not sent" in await page.evaluate(told)
            assert await send(page, timeline.see(poll(120))) == "HEALTHY"
            assert await page.evaluate(told) == ""
            assert await page.evaluate(BAR_END) == 50
            assert page.complaints == []

    asyncio.run(hang_and_resume())


@pytest.mark.slow
@pytest.mark.skipif(program() is None, reason="no Chromium is installed")
def test_a_follower_that_has_left_keeps_its_row_on_the_timeline(tmp_path: Path) -> None:
    timeline = Timeline()
    timeline.see(poll(100))
    path = tmp_path / "page.html"
    path.write_text(
        page_of(timeline.see(poll(101, names=("n1", "n2")))).replace("<body>", f"<body>{SILENT_SERVER}"), "utf-8"
    )

    async def rows() -> list[str]:
        async with chromium(program() or "") as page:
            await page.open(1024, 768)
            await page.visit(path.as_uri(), "document.querySelector('#leaders bdi')")
            return await page.evaluate("[...document.querySelectorAll('#leaders bdi')].map((one) => one.textContent)")

    assert asyncio.run(rows()) == ["n1", "n2", "n3"]
