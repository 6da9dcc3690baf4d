"""The first load test works as it is printed, and the manual's locustfile is the shop's, which other tests run."""

import json
import re
from urllib.error import URLError
from urllib.request import ProxyHandler, build_opener

import pytest

from tests.free_ports import free_pair
from tests.system.locust_command import SHOP
from tests.system.testbed import PATIENCE_S
from tests.system.tutorial_reader import Reader, Step, assert_shown
from tests.waiting import eventually

pytestmark = pytest.mark.real_starts

RATE_PER_S = 20
SHORTER = f"dkv-rate = {RATE_PER_S}\ndkv-event-time = 0.5\ndkv-step-time = 0.5\n"
"""For ``locust.conf``: the page's commands stay as they are, but take little time and suit any machine."""


def without_figures(step):
    """Leave out the figures of the tables, whose form depends on their values."""
    return Step(step.command, re.sub(r"(?<=\S)  +\d.*", "", step.shown))


def fetched(url, form=None):
    try:
        with build_opener(ProxyHandler({})).open(url, form, PATIENCE_S) as answer:
            return answer.read().decode()
    except URLError:
        return ""


@pytest.mark.slow
def test_the_load_test_tutorial_works_as_printed(tmp_path):
    def statistics():
        return json.loads(fetched(f"{url}/stats/requests"))

    port, _ = free_pair()
    url = f"http://127.0.0.1:{port}"
    (tmp_path / "locust.conf").write_text(f"{SHORTER}web-port = {port}\n")
    with Reader("harness/docs/first-load-test.md", tmp_path) as reader:
        up, page, kill, start, events, search, down, clean = map(without_figures, reader.steps)
        reader.follow(up)

        with reader.started(page.command) as told:
            eventually(lambda: fetched(url))
            assert json.loads(fetched(f"{url}/swarm", b"user_count=2&spawn_rate=2"))["success"]
            assert statistics()["state"] in ("spawning", "running"), "the page would go back to its form"
            # A command gets no row in a test's first second, which has no quiet time to compare with.
            eventually(lambda: statistics()["stats"][-1]["num_requests"] > 2 * RATE_PER_S)
            reader.follow(kill)
            reader.follow(start)
            eventually(lambda: re.search("kill leader, by hand.*start all, by hand", fetched(f"{url}/dkv/section")))
        assert_shown(page, told.read_text())

        reader.follow(events)

        with reader.started(search.command) as told:  # A whole search takes long, and its end depends on speed.
            eventually(lambda: re.search(r"%  (held|missed)", told.read_text()))
        assert_shown(Step(search.command, search.shown.splitlines()[0]), told.read_text())
        assert re.search(r"^limit: .*held.*^plots: ", told.read_text(), re.MULTILINE | re.DOTALL), told.read_text()

        reader.follow(down)
        reader.follow(clean)


def test_the_manual_shows_the_shops_locustfile(tmp_path):
    (shown,) = Reader("harness/docs/locust.md", tmp_path).files.values()
    assert (SHOP / "locustfile.py").read_text().partition("\n\n")[2] == shown
