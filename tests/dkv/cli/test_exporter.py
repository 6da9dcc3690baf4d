"""An export tells a slow link from a cluster that has stopped working, whichever error the link causes."""

import pytest

from dkv.cli import slow_requests
from dkv.cli.exporter import PAGE_KEYS_MIN, Exporter
from dkv.client import Client
from dkv.errors import NoLeader, Timeout
from tests.dkv.client.conftest import Answer

pytestmark = pytest.mark.parametrize("error", [Timeout, NoLeader])

PAGE = {"items": [{"key": "k", "val": "v", "revision": 1}], "next": None, "token": "w"}


@pytest.fixture
def client(node, monkeypatch, error):
    """A client whose first page with values fails with ``error``."""
    node.script = [Answer(200, PAGE)]
    errors = [error("It failed.")]
    with Client(node.address) as client:
        fetch = client._page

        def fail_once(paging):
            if paging.snapshot and errors:
                raise errors.pop()
            return fetch(paging)

        monkeypatch.setattr(client, "_page", fail_once)
        yield client


def test_a_failed_page_is_requested_again_if_the_cluster_is_alive(client, monkeypatch):
    monkeypatch.setattr(slow_requests, "check_alive", lambda *_: None)
    assert [item.key for item in Exporter(client, allows_slow_link=True).scan("")] == ["k"]


def test_a_failed_page_ends_the_export_if_the_cluster_has_no_majority(client, monkeypatch, error):
    monkeypatch.setattr(slow_requests, "check_alive", lambda *_: NoLeader("No majority."))
    with pytest.raises(error, match="It failed"):
        list(Exporter(client, allows_slow_link=True).scan(""))


def test_with_an_explicit_timeout_a_failed_page_is_followed_by_a_smaller_one(client, node):
    assert [item.key for item in Exporter(client, allows_slow_link=False).scan("")] == ["k"]
    assert f"limit={PAGE_KEYS_MIN}&" in node.seen[-1].path
