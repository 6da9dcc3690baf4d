"""What a service has in an outage: the ``trouble`` of its ephemeral key, and the saved keys of its mirror."""

import asyncio
import time

import pytest

from dkv.client import AsyncClient, Client
from dkv.client.locking import locks
from dkv.client.mirrors import cache, followers
from dkv.store.cursors import Cursor, Position, encode_cursor
from tests.dkv.client.conftest import Answer
from tests.system.processes import eventually

STORED = Answer(body={"val": "v", "revision": 7})
NO_LEADER = Answer(503, {"error": "None.", "code": "NO_LEADER", "outcome": "not_applied", "retryable": True})


def test_an_ephemeral_key_has_trouble_while_its_renewals_fail(node):
    with Client(node.address, timeout=60.0) as client, client.ephemeral("k", "v", ttl=0.3) as key:
        node.script = [NO_LEADER]
        eventually(lambda: key.trouble is None, False)
        node.script = [STORED]
        eventually(lambda: key.trouble, None)


def test_an_ephemeral_key_has_trouble_once_a_ttl_has_passed_without_a_renewal(node, monkeypatch, caplog):
    now = [0.0]
    monkeypatch.setattr(locks, "now", lambda: now[0])
    with Client(node.address, timeout=60.0) as client, client.ephemeral("k", "v", ttl=10) as key:
        with client._renewals._lock:  # So its threads stand still, as in a frozen process.
            now[0] = 10.0
            assert key.trouble is None
            now[0] = 10.1
            assert (key.trouble.code, key.trouble.node, key.is_lost) == ("TIMEOUT", None, False)
        eventually(lambda: key.trouble, None)
    assert caplog.messages == []


def entered(address, path):
    with Client(address, timeout=60.0) as client, client.mirror("flags/", cache=path) as flags:
        return flags.snapshot(), flags.trouble


def entered_async(address, path):
    async def enter():
        async with AsyncClient(address, timeout=60.0) as client, client.mirror("flags/", cache=path) as flags:
            return flags.snapshot(), flags.trouble

    return asyncio.run(enter())


@pytest.mark.parametrize("enter", [entered, entered_async])
def test_a_mirror_begins_with_the_keys_of_its_cache_file_if_no_node_serves(enter, node, tmp_path, monkeypatch):
    monkeypatch.setattr(followers, "FRESH_S", 0.05)
    node.script = [NO_LEADER]
    path = str(tmp_path / "flags")
    token = encode_cursor(Cursor(7, (Position(1, 5),)))
    cache.store(path, cache.Saved("flags/", "c1", token, time.time(), {"flags/colour": "red"}))
    keys, trouble = enter(node.address, path)
    assert keys == {"flags/colour": "red"}
    assert trouble is not None
