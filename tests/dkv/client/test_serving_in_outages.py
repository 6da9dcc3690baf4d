"""What a service has in an outage: the ``trouble`` of its ephemeral key, and the saved keys of its mirror."""

import asyncio
import time
from contextlib import suppress

import pytest

from dkv.client import AsyncClient, BadArgument, Client, DkvError
from dkv.client.locking import locks
from dkv.client.mirrors import cache, followers
from dkv.store.cursors import Cursor, Position, encode_cursor
from tests.dkv.client.conftest import Answer
from tests.dkv.client.streaming import PATIENCE_S, driver
from tests.waiting import eventually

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


@pytest.mark.parametrize("kind", [Client, AsyncClient])
@pytest.mark.parametrize("is_saved", [False, True])
def test_a_fallback_is_used_only_without_a_cache_and_is_never_saved(kind, is_saved, node, tmp_path, monkeypatch):
    monkeypatch.setattr(followers, "FRESH_S", 0.05)
    node.script = [NO_LEADER]
    path = tmp_path / "flags"
    if is_saved:
        cache.store(str(path), cache.Saved("flags/", "c1", "t", time.time(), {"flags/a": "saved"}))
    fallback = {"flags/b": "given"}
    with driver(kind, [node.address]) as made:
        flags = made.mirror("flags/", cache=path, fallback=fallback).result(PATIENCE_S)
        fallback.clear()
        assert flags == ({"flags/a": "saved"} if is_saved else {"flags/b": "given"})
    assert path.exists() == is_saved


@pytest.mark.parametrize(
    ("wrong", "message"),
    [({"a": "1"}, "must begin with 'flags/'"), ({"flags/a": 1}, "text or bytes"), ({1: ""}, "text"), ([], "mapping")],
)
def test_a_fallback_must_map_keys_of_the_prefix_to_values(wrong, message):
    with pytest.raises(BadArgument, match=message):
        Client("127.0.0.1:1").mirror("flags/", fallback=wrong)


REFUSED = Answer(401, {"error": "No.", "code": "UNAUTHORIZED", "outcome": "not_applied", "retryable": False})


@pytest.mark.parametrize("kind", [Client, AsyncClient])
@pytest.mark.parametrize(
    ("meanwhile", "recent_s", "fallback", "skips"),
    [
        pytest.param(None, 600, {}, True, id="still down"),
        pytest.param(None, 0, {}, False, id="long ago"),
        pytest.param(None, 600, None, False, id="no older keys"),
        pytest.param(STORED, 600, {}, False, id="served since"),
        pytest.param(REFUSED, 600, {}, False, id="refused since"),
    ],
)
def test_a_mirror_skips_its_wait_if_another_has_just_waited_in_vain(
    kind, node, monkeypatch, meanwhile, recent_s, fallback, skips
):
    monkeypatch.setattr(followers, "FRESH_S", 0.05)
    monkeypatch.setattr(followers, "RECENT_S", recent_s)
    node.answer = lambda request: NO_LEADER if "prefix" in request.path else meanwhile
    with driver(kind, [node.address]) as made:
        made.mirror("first/", fallback={}).result(PATIENCE_S)
        if meanwhile is not None:
            with suppress(DkvError):
                made.start(lambda: made.client.get("k")).result(PATIENCE_S)
        monkeypatch.setattr(followers, "FRESH_S", 600)
        entering = made.mirror("second/", fallback=fallback)
        if skips:
            assert entering.result(PATIENCE_S).trouble is not None
        else:
            eventually(lambda: any("second" in seen.path for seen in node.seen), True)
            node.answer = lambda request: REFUSED
            assert entering.exception(PATIENCE_S).code == "UNAUTHORIZED"
