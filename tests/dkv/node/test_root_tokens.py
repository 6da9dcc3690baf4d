"""Which tokens of a node's token file are root tokens, also while the node's state lags."""

import asyncio

import pytest

from dkv.errors import NoLeader
from dkv.kv.commands import Batch, Command, Op, Row, encode_batch
from dkv.node.root_tokens import LIMITED_FILE, RootTokens, load_limited
from dkv.protocol.auth import ROW_PREFIX, hash_of
from dkv.raft.contracts import Entry

ROOT, WEB = "r" * 20, "w" * 20
KEY = ROW_PREFIX + "web"


def stored(token, admin="false"):
    return f'{{"sha256": "{hash_of(token)}", "rights": {{"admin": {admin}}}}}'


class Node:
    def __init__(self, directory, rows, unapplied=()):
        self.rows = rows
        self.tokens = RootTokens(load_limited(directory))
        self.tokens.listed = (WEB, ROOT)
        self.tokens.attach(lambda: self.rows, lambda: unapplied, (directory / LIMITED_FILE).write_bytes)


def test_a_limited_token_is_not_root_after_its_revocation_or_after_a_restart(tmp_path):
    node = Node(tmp_path, {KEY: Row(stored(WEB), 5)})
    node.rows = {}
    assert node.tokens.current() == Node(tmp_path, {}).tokens.current() == [ROOT]
    assert WEB not in (tmp_path / LIMITED_FILE).read_text()


def test_an_admins_token_is_root_until_it_loses_its_admin_rights(tmp_path):
    node = Node(tmp_path, {KEY: Row(stored(WEB, admin="true"), 5)})
    assert (node.tokens.current(), node.tokens.limited_names()) == ([WEB, ROOT], [])
    node.rows = {KEY: Row(stored(WEB), 6)}
    assert (node.tokens.current(), node.tokens.limited_names()) == ([ROOT], ["web"])
    node.tokens.listed = (ROOT,)
    assert node.tokens.limited_names() == []


def test_a_token_is_recognised_in_an_unapplied_entry_but_not_in_a_users_value(tmp_path):
    commands = [Command(Op.SET, KEY, stored(WEB)), Command(Op.SET, "token/root", stored(ROOT))]
    entry = Entry(b"\0" + encode_batch(Batch(1, commands)), 7, 1)
    assert Node(tmp_path, {}, [entry]).tokens.current() == [ROOT]


def test_a_token_is_recognised_if_its_creation_and_its_revocation_are_applied_together(tmp_path):
    commands = [Command(Op.SET, KEY, stored(WEB)), Command(Op.DELETE, KEY)]
    entries = [Entry(b"\0" + encode_batch(Batch(1, [each])), 7 + at, 1) for at, each in enumerate(commands)]
    node = Node(tmp_path, {})
    node.tokens.after_turn(lambda: entries)
    assert node.tokens.current() == Node(tmp_path, {}).tokens.current() == [ROOT]


@pytest.mark.asyncio
async def test_tokens_are_confirmed_in_the_background_once_there_is_a_leader(tmp_path, monkeypatch):
    monkeypatch.setattr("dkv.node.root_tokens.CONFIRM_AGAIN_S", 0)
    node = Node(tmp_path, {})
    seen = []
    caught_up = asyncio.Event()

    async def catch_up():
        seen.append(node.tokens.unconfirmed())
        if len(seen) == 1:
            raise NoLeader("No leader.")
        node.rows = {KEY: Row(stored(WEB), 5)}
        caught_up.set()

    confirming = asyncio.create_task(node.tokens.keep_confirming(catch_up))
    await caught_up.wait()
    confirming.cancel()
    assert seen == [[WEB, ROOT]] * 2
    assert (node.tokens.current(), node.tokens.unconfirmed()) == ([ROOT], [])
