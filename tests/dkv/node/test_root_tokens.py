"""Which tokens of a node's token file are root tokens, also while the node's state lags."""

import asyncio

import pytest

from dkv.errors import NoLeader
from dkv.kv.commands import Batch, Command, Op, Row, encode_batch
from dkv.node.root_tokens import LIMITED_FILE, RootTokens, load_limited
from dkv.protocol.auth import ROW_PREFIX, has_access_form, hash_of, new_access_token, new_root_token
from dkv.raft.contracts import Entry

ROOT, WEB = "r" * 20, "w" * 20
KEY = ROW_PREFIX + "web"


def stored(token, admin="false"):
    return f'{{"sha256": "{hash_of(token)}", "rights": {{"admin": {admin}}}}}'


class Node:
    def __init__(self, directory, rows, unapplied=(), index=10, listed=(WEB, ROOT)):
        self.rows = rows
        self.index = index
        self.tokens = RootTokens(load_limited(directory))
        self.tokens.listed = listed
        save = (directory / LIMITED_FILE).write_bytes
        self.tokens.attach(lambda: self.rows, lambda: self.index, lambda: unapplied, save)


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


@pytest.mark.parametrize("admin", ["false", "true"])
def test_a_token_is_recognised_if_its_creation_and_its_revocation_are_applied_together(tmp_path, admin):
    commands = [Command(Op.SET, KEY, stored(WEB, admin)), Command(Op.DELETE, KEY)]
    entries = [Entry(b"\0" + encode_batch(Batch(1, [each])), 7 + at, 1) for at, each in enumerate(commands)]
    node = Node(tmp_path, {})
    node.tokens.after_turn(lambda: entries)
    assert node.tokens.current() == Node(tmp_path, {}).tokens.current() == [ROOT]


def test_only_new_access_tokens_have_the_form_of_an_access_token():
    assert new_access_token().startswith("dkv_")
    assert has_access_form(new_access_token())
    assert not any(map(has_access_form, (new_root_token(), "dkv_access_".ljust(47, "a"), "dkv_access_of-my-own")))


@pytest.mark.parametrize(
    ("admin", "name", "sent"),
    [(None, "with the fingerprint", "root access"), ("true", "web", "access root"), ("false", "web", "root")],
)
def test_a_token_in_the_form_of_an_access_token_is_never_root(tmp_path, caplog, admin, name, sent):
    tokens = {"access": new_access_token(), "root": ROOT}
    rows = {} if admin is None else {KEY: Row(stored(tokens["access"], admin), 5)}
    node = Node(tmp_path, rows, listed=tuple(tokens.values()))
    assert node.tokens.current() == [ROOT]
    assert node.tokens.for_peers() == [tokens[each] for each in sent.split()]
    assert node.tokens.limited_names()[0].startswith(name)
    assert f"has a client's access token, {name}" in caplog.text


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("stays_listed", [False, True])
def test_an_old_admins_token_is_root_until_it_is_revoked(tmp_path, caplog, restarts, stays_listed):
    node = Node(tmp_path, {KEY: Row(stored(WEB, admin="true"), 5)})
    assert node.tokens.current() == node.tokens.for_peers() == [WEB, ROOT]
    assert caplog.text.count("has an admin's access token, web, in its token file") == 1
    node.tokens.listed = (WEB, ROOT) if stays_listed else (ROOT,)
    if restarts:
        node = Node(tmp_path, {}, listed=node.tokens.listed)
    node.rows = {}
    node.tokens.follow()
    node.tokens.listed = (WEB, ROOT)
    assert node.tokens.current() == node.tokens.for_peers() == [ROOT]
    assert Node(tmp_path, {}, index=0).tokens.current() == [ROOT]


def test_an_old_admins_token_stays_root_while_a_restarted_nodes_state_is_older_than_the_token(tmp_path):
    Node(tmp_path, {KEY: Row(stored(WEB, admin="true"), 5)}, index=5)
    node = Node(tmp_path, {}, index=4)
    assert node.tokens.current() == [WEB, ROOT]
    node.rows, node.index = {}, 50  # A snapshot from after the revocation.
    assert node.tokens.current() == [ROOT]


def test_a_damaged_line_of_the_file_spares_the_others(tmp_path):
    Node(tmp_path, {KEY: Row(stored(WEB, admin="true"), 5)})
    file = tmp_path / LIMITED_FILE
    file.write_bytes(b"admin:\xff:x y\n\n" + file.read_bytes())
    assert Node(tmp_path, {}).tokens.current() == [ROOT]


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
