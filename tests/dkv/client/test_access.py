"""A client whose access token is refused reads the token's file again, and repeats only what is not in doubt."""

import os
import pickle
import sys

import pytest
from click.testing import CliRunner

from dkv.cli.commands import client_command
from dkv.client import Client, Unauthorized, UnknownOutcome
from dkv.client.access import read_token
from dkv.client.locking.locks import drive
from tests.dkv.client.conftest import Answer
from tests.system.processes import PATIENCE_S

OLD = "o" * 40
NEW = "n" * 40
REFUSED = Answer(401, {"error": "Revoked.", "code": "UNAUTHORIZED", "outcome": "not_applied"})
BROKEN = Answer(cut_to=0)


def stored(revision, value="v"):
    return Answer(body={"val": value, "revision": revision})


def tokens(node):
    return [seen.headers["authorization"].split()[1] for seen in node.seen]


@pytest.fixture
def file(tmp_path):
    (tmp_path / "token").write_text(OLD)
    return tmp_path / "token"


@pytest.fixture
def outdated(file):
    token = read_token(str(file))
    file.write_text(NEW)
    return token


def test_a_write_refused_for_an_old_token_is_retried_with_the_reloaded_token(node, connect, outdated):
    node.script = [REFUSED, stored(7)]
    client = connect(node.address, token=outdated, timeout=PATIENCE_S)
    assert (client("set", "k", "v"), client("get", "k"), tokens(node)) == (7, "v", [OLD, NEW, NEW])


def test_a_write_with_an_unknown_outcome_is_not_retried_with_the_reloaded_token(node, connect, outdated):
    node.script = [BROKEN, REFUSED, stored(7)]
    client = connect(node.address, token=outdated, timeout=PATIENCE_S)
    with pytest.raises(UnknownOutcome):
        client("set", "k", "v")
    assert (client("get", "k"), tokens(node)) == ("v", [OLD, OLD, NEW])


@pytest.mark.parametrize(
    "change",
    [lambda file: None, os.unlink, lambda file: file.write_text(""), lambda file: os.unlink(file) or os.mkfifo(file)],
    ids=["unchanged", "missing", "empty", "a pipe"],
)
def test_unauthorized_is_raised_if_the_token_file_has_no_new_token(node, file, change):
    node.script = [REFUSED]
    with Client(node.address, PATIENCE_S, token=read_token(str(file))) as client:
        change(file)
        with pytest.raises(Unauthorized):
            client.get("k")
    assert tokens(node) == [OLD]


def test_the_token_file_is_still_reloaded_after_the_working_directory_changes(node, file, monkeypatch):
    monkeypatch.chdir(file.parent)
    monkeypatch.setenv("DKV_TOKEN_FILE", file.name)
    monkeypatch.setenv("DKV_NODES", node.address)
    clients = [pickle.loads(pickle.dumps(Client.from_env()))]
    CliRunner().invoke(client_command("probe")(lambda options: clients.append(options.client())))
    monkeypatch.chdir(sys.prefix)
    file.write_text(NEW)
    for client in clients:
        node.script = [REFUSED, stored(7)]
        with client:
            client.get("k")
    assert tokens(node) == [OLD, NEW] * 2


def test_a_watch_refused_for_an_old_token_is_retried_with_the_reloaded_token(node, outdated):
    node.script = [REFUSED, Answer(body=b"id: t\n\n", headers={"Content-Type": "text/event-stream"})]
    with Client(node.address, PATIENCE_S, token=outdated) as client, client.watch() as watch:
        assert (watch.token, tokens(node)) == ("t", [OLD, NEW])


def test_a_lock_is_renewed_and_released_with_the_reloaded_access_token(node, outdated):
    held = Answer(body={"token": 7, "ttl": 600.0, "waited": 0.0})
    node.script = [held, REFUSED, held]
    with Client(node.address, PATIENCE_S, token=outdated) as client, client.lock("a", ttl=600, timeout=0):
        (lease,) = client._renewals._records
        drive(lease.renewing(), client._ask)
    assert tokens(node) == [OLD, OLD, NEW, NEW]


def test_an_ephemeral_key_is_set_with_the_reloaded_access_token(node, outdated):
    node.script = [REFUSED, stored(7)]
    with Client(node.address, PATIENCE_S, token=outdated) as client, client.ephemeral("k", "v", ttl=600) as key:
        assert (key.revision, tokens(node)) == (7, [OLD, NEW])


@pytest.mark.parametrize(("found", "own_revision"), [(stored(8, "w"), 8), (stored(7), 7), (stored(9, "foreign"), 7)])
def test_an_ephemeral_key_is_read_back_if_a_write_to_it_had_an_unknown_outcome(node, outdated, found, own_revision):
    node.script = [stored(7), BROKEN, REFUSED, REFUSED, found]
    client = Client(node.address, PATIENCE_S, token=outdated)
    with client, client.ephemeral("k", "v", ttl=600) as key, pytest.raises(UnknownOutcome):
        key.set("w")
    sent = [(seen.command["cmd"], token) for seen, token in zip(node.seen, tokens(node), strict=True)]
    assert sent == [("set", OLD)] * 4 + [("get", NEW), ("delete", NEW)]
    assert node.seen[-1].command["cas"] == own_revision
