"""A watch never looks healthy while it is deaf: with the clients, the command, a browser and the manual."""

import asyncio
import re
import shutil
import signal
import threading
from contextlib import AsyncExitStack, ExitStack
from http.server import BaseHTTPRequestHandler, HTTPServer, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.request import urlopen

import pytest

from dkv.client import AsyncClient, Client, ClusterReplaced
from tests.browser import browser, program
from tests.paths import DOCS
from tests.system.commands import dkv
from tests.system.processes import PATIENCE_S, Process, Start, cluster
from tests.system.testbed import Testbed
from tests.system.watching import command, gathering, rest
from tests.waiting import eventually

pytestmark = pytest.mark.slow


def test_watches_move_to_another_node_when_their_leader_is_cut_off(testbed: Testbed) -> None:
    testbed.up(3)
    leader, addresses = testbed.healthy(), testbed.addresses
    others = [address for address in addresses if address != leader.rest]

    async def listen(client: Client) -> list[Any]:
        """A client takes the nodes in turn, so one of its three watches is at the leader."""
        async with AsyncClient(addresses, PATIENCE_S) as aio, AsyncExitStack() as stack:
            watches = [await stack.enter_async_context(aio.watch("k")) for _ in addresses]
            client.set("k", "before")
            testbed.verb("isolate", leader.name)
            client.set("k", "behind")
            async with asyncio.timeout(PATIENCE_S):
                return [[(await anext(each)).val for _ in range(2)] for each in watches]

    with Client(addresses, PATIENCE_S) as watcher, Client(others, PATIENCE_S) as client, ExitStack() as stack:
        heard = [stack.enter_context(gathering(watcher, "k")) for _ in addresses]
        assert asyncio.run(listen(client)) == [["before", "behind"]] * 3
        eventually(lambda: [[event.val for event in each] for each in heard], [["before", "behind"]] * 3)


def test_a_removed_node_sends_an_end_event_to_its_watchers(start: Start) -> None:
    first, _, third = cluster(start, 3)
    with urlopen(f"http://{third.ready['rest']}/v1/watch", timeout=PATIENCE_S) as watch:
        with Client(rest(first), PATIENCE_S) as client:
            client.remove(third.name, timeout=PATIENCE_S)
        assert b"event: end" in watch.read()


@pytest.mark.parametrize("is_restored", [True, False], ids=["restored", "founded anew"])
def test_a_watch_reports_that_its_cluster_was_replaced(start: Start, tmp_path: Path, is_restored: bool) -> None:
    node = start("n1")
    dkv("backup", tmp_path / "backup", "-n", node.ready["rest"])
    with command(node, "a") as child, Client(rest(node), PATIENCE_S) as client, client.watch("b") as events:
        assert child.stdout is not None
        assert child.stderr is not None
        try:
            reading = threading.Thread(target=child.stdout.readline)
            reading.start()
            eventually(lambda: node.put("a", "1") and reading.is_alive(), False)
            node.end()
            assert "the watch may be behind, and keeps trying" in child.stderr.readline()
            shutil.rmtree(tmp_path / "n1")
            if is_restored:
                dkv("restore", tmp_path / "backup", "--data-dir", tmp_path / "n1")
            other = start("n1", rest=node.ready["rest"])
            assert child.wait(PATIENCE_S) == 1
            assert "The cluster of this watch was replaced" in child.stderr.read()
        finally:
            child.kill()
        with pytest.raises(ClusterReplaced):
            next(events)
        refusal = other.ask("GET", f"/v1/watch?from={events.token}")
        assert (refusal.status, "from another cluster" in refusal.json["error"]) == (400, True)


def example(page: str, language: str, word: str) -> str:
    (code,) = [
        code for code in re.findall(rf"```{language}\n(.*?)```", (DOCS / page).read_text(), re.S) if word in code
    ]
    return str(code)


@pytest.mark.parametrize(
    ("change", "copy"),
    [
        ('client.set("config/colour", "red")', {"config/a/1": "1", "config/b": "2", "config/colour": "red"}),
        ('client.delete("config/b")', {"config/a/1": "1"}),
        ('client.delete_prefix("config/a/")', {"config/b": "2"}),
        ('client.delete_prefix("con")', {}),
    ],
)
def test_the_manuals_example_of_a_local_copy_stays_in_sync_after_every_kind_of_change(
    start: Start, change: str, copy: dict[str, str]
) -> None:
    node = start("n1")
    node.put("config/a/1", "1")
    node.put("config/b", "2")
    shown = example("python-client.md", "python", "client.mirror(")
    code = re.sub(r'Client\("[^"]*"\)', f"Client({rest(node)}, {PATIENCE_S})", shown)
    names: dict[str, Any] = {}
    exec(code.replace('client.set("config/colour", "red")', change), names)
    assert names["config"] == copy


class EmptyPage(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response(200)
        self.send_header("Content-Type", "text/html")
        self.end_headers()

    def log_message(self, *arguments: Any) -> None:
        """Nothing is printed."""


def test_a_cross_origin_browser_event_source_survives_a_restart_and_an_election(start: Start, tmp_path: Path) -> None:
    """The script is the manual's. The page's node comes back alone, and has no majority for a while."""
    if (chromium := program()) is None:
        pytest.skip("There is no Chromium or Chrome on PATH, so no real EventSource was tried.")

    async def watch(site: HTTPServer) -> None:
        origin = f"http://127.0.0.1:{site.server_port}"
        flags = ("--cors-origin", origin)
        first, second = cluster(start, 2, *flags)
        script = re.sub(r"127\.0\.0\.1:\d+", first.ready["rest"], example("http-guide.md", "js", "EventSource"))

        def again(node: Process) -> Process:
            return start(node.name, *flags, rest=node.ready["rest"])

        async with browser(chromium) as page:
            await page.open(400, 300)
            await page.visit(origin, f"location.origin === '{origin}'")
            await page.evaluate("said = []; console.log = (...words) => said.push(words.join(' '))")
            await page.evaluate(f"{script}; window.source = events; 0")
            await page.until("source.readyState === EventSource.OPEN", PATIENCE_S)
            first.put("config/a", "1")
            await page.until("said.length", PATIENCE_S)
            second.end(signal.SIGKILL)
            await page.until("said.includes('behind: NO_LEADER')", PATIENCE_S)
            first.end(signal.SIGKILL)
            await page.evaluate("said = said.filter((line) => line.startsWith('set'))")
            first = again(first)
            await page.until("said.includes('behind: NO_LEADER')", PATIENCE_S)
            second = again(second)
            second.put("config/b", "2")
            await page.until("said.includes('set config/b 2')", PATIENCE_S)
            assert await page.evaluate("said.filter((line) => !line.startsWith('behind'))") == [
                "set config/a 1",
                "set config/b 2",
            ]
            for node in (first, second):
                node.end(signal.SIGKILL)
            shutil.rmtree(tmp_path / first.name)
            again(first)
            await page.until("said.some((line) => line.startsWith('ended: The token is from another'))", PATIENCE_S)

    with ThreadingHTTPServer(("127.0.0.1", 0), EmptyPage) as site:
        threading.Thread(target=site.serve_forever).start()
        try:
            asyncio.run(watch(site))
        finally:
            site.shutdown()
