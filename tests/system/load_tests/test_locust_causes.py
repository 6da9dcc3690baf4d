"""A real test's cause, and where Locust's page shows it."""

import asyncio
import socket

import pytest
from dkv_harness.measure.locust_words import USERS_FILE
from dkv_harness.results import recording

from tests.browser import browser, program
from tests.free_ports import free_pair
from tests.system.locust_command import AFTER, LOCUST, run, started
from tests.system.testbed import PATIENCE_S, Testbed
from tests.waiting import eventually

pytestmark = pytest.mark.slow

LOAD = ("--dkv-keys", "10", "-u", "3", "-r", "3")
"""A closed loop, since a rate has a warm-up whose requests are not counted."""


@pytest.fixture(scope="module")
def run_dir(tmp_path_factory):
    testbed = Testbed(tmp_path_factory.mktemp("causes") / "cluster")
    testbed.up(1)
    yield str(testbed.run_dir.path)
    testbed.down()


@pytest.mark.parametrize("client", ["raw", "Client", "AsyncClient"])
def test_each_client_reports_which_node_answered(run_dir, tmp_path, client):
    (tmp_path / "until.py").write_text(AFTER % "env.dkv.latencies.successes('set') > 3")
    words = ("-f", f"{USERS_FILE},until.py", "--headless", "--dkv-client", client, "--dkv-out", "run")
    code, out = run(tmp_path, *LOCUST, *words, *LOAD, DKV_RUN_DIR=run_dir)
    assert code == 0, out
    (result,) = recording.read(tmp_path / "run").results
    assert result.nodes["n1"].writes.succeeded > 3
    assert "write p99" in out


def is_listening(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def test_locusts_statistics_are_visible_without_scrolling_after_a_test(run_dir, tmp_path):
    if not (chromium := program()):
        pytest.skip("There is no Chromium or Chrome on PATH.")
    port, _ = free_pair()

    async def tops(*selectors):
        async with browser(chromium) as page:
            await page.open(1280, 800)
            await page.visit(f"http://127.0.0.1:{port}/", "document.querySelector('[role=tablist]')")
            await page.until("document.querySelector('.cause')", PATIENCE_S)
            found = [
                await page.evaluate(f"document.querySelector('{each}').getBoundingClientRect().top")
                for each in selectors
            ]
            assert await page.overlaps() == []
            return found

    words = ("-f", str(USERS_FILE), "--web-host", "127.0.0.1", "--web-port", str(port), "--autostart", "-t", "3s")
    with started(tmp_path, *LOCUST, *words, *LOAD, DKV_RUN_DIR=run_dir):
        eventually(lambda: is_listening(port))
        parts = (".headline", ".cause", "#dkv-timeline", "[role=tablist]", "#dkv-events", "#dkv-profile")
        headline, cause, timeline, tabs, events, profile = asyncio.run(tops(*parts))
    assert headline < cause < timeline < tabs < events < profile
    assert tabs < 600
