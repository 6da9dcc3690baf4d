"""The page's server: what it serves, whom it listens to, what it does."""

from __future__ import annotations

import http.client
import json
import re
import subprocess
from collections.abc import Generator, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from typing import Any

import pytest
from dkv_harness.errors import UsageError
from dkv_harness.live import server
from dkv_harness.live.server import ASSETS, LOGO, Command, First, policy, refusal, render
from dkv_harness.live.timeline import Timeline

from tests.harness.command import VERB_S, Harness
from tests.harness.live.polls import poll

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
def test_whom_the_gate_admits(method: str, headers: dict[str, str], admitted: bool) -> None:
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
    ],
)
def test_what_can_be_done_from_the_page(command: Command, allowed: bool) -> None:
    if allowed:
        server.check(command, ["n1", "n2"])
    else:
        with pytest.raises(UsageError):
            server.check(command, ["n1", "n2"])


def test_the_page_asks_nothing_of_any_network_and_takes_no_word_for_markup() -> None:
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
def test_several_browsers_look_and_one_acts(harness: Harness) -> None:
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
