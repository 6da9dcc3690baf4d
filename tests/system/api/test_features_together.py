"""Every operation, by both clients and the command, with text and bytes, in clusters that have each pair of features.

``OPERATIONS`` is the table: a new operation of the clients gets a line there, or a test fails. ``CLUSTERS`` has each
two of tokens, TLS, groups and a load balancer in all four ways.
"""

import asyncio
import inspect
import itertools
import json
import socket
import subprocess
import sys
from base64 import b64decode, b64encode
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, NamedTuple

import pytest

from dkv.cli.main import program
from dkv.client import AsyncClient, CasMismatch, Client, Get, LockLost, Retry, Set, Unauthorized
from dkv.slots import slot_of
from tests.pki import Pki
from tests.system.commands import dkv
from tests.system.kept_data import settle
from tests.system.nginx import PROGRAM, nginx
from tests.system.processes import PATIENCE_S


class Features(NamedTuple):
    tokens: bool
    tls: bool
    groups: bool
    nginx: bool

    def __str__(self) -> str:
        return "-".join(name for name, is_on in self._asdict().items() if is_on) or "plain"


CLUSTERS = [Features(*(digit == "1" for digit in row)) for row in ("0000", "0111", "1011", "1101", "1110")]
VALUES = {"text": 'grün "so"\n', "bytes": b"\xff\x00\n"}
AWKWARD = "a//b/../ü %2F?"
"""In every key and name of a lock: what a proxy might decode, merge or cut off."""
ROOT = "r" * 20


class Blocking:
    """An ``AsyncClient``, or what it returns, for code that was written for ``Client``."""

    def __init__(self, inner: Any, runner: asyncio.Runner) -> None:
        self._inner, self._runner = inner, runner

    def _result(self, value: Any) -> Any:
        if inspect.isawaitable(value):
            return self._runner.run(asyncio.wait_for(value, PATIENCE_S))
        return Blocking(value, self._runner) if type(value).__module__.startswith("dkv.") else value

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._inner, name)
        return (lambda *given, **named: self._result(found(*given, **named))) if callable(found) else found

    def __enter__(self) -> Any:
        self._result(self._inner.__aenter__())
        return self

    def __exit__(self, *error: Any) -> None:
        self._result(self._inner.__aexit__(*error))

    def __iter__(self) -> Iterator[Any]:
        assert isinstance(self._inner, AsyncIterator)
        while (item := self._result(anext(self._inner, None))) is not None:
            yield item


class Command:
    """The command ``dkv``, with the flags that reach one cluster."""

    def __init__(self, *flags: object) -> None:
        self._flags = [str(flag) for flag in (*flags, "--timeout", PATIENCE_S)]

    def __call__(self, *words: object, **more: Any) -> bytes:
        return dkv(*words, *self._flags, **more).stdout_bytes

    def json(self, *words: object, **more: Any) -> Any:
        return json.loads(self(*words, "-o", "json", **more))

    def put(self, key: str, value: str | bytes, *flags: object, code: int = 0) -> None:
        self("set", key, "-", *flags, stdin=raw(value), code=code)

    @contextmanager
    def process(self, *words: str) -> Iterator[Any]:
        """For what runs until it is told to end; yields its output."""
        with subprocess.Popen([sys.executable, "-m", "dkv", *words, *self._flags], stdout=subprocess.PIPE) as child:
            try:
                yield child.stdout
            finally:
                child.terminate()


def raw(value: str | bytes) -> bytes:
    return value if isinstance(value, bytes) else value.encode()


def value_in(document: dict[str, Any]) -> str | bytes:
    return b64decode(document["val"]) if document.get("type") == "bytes" else document["val"]


def spread(key: str) -> list[str]:
    """Enough keys to lie in several groups."""
    return [f"{key}/{number}" for number in range(6)]


# Each operation gets a client or the command, a key that nobody else uses, and a value.


def single_keys(client, key, value):
    revision = client.set(key, value, cas=0, ttl=3600)
    assert {client.get(key, level) for level in ("linearizable", "weak", "strong")} == {value}
    with pytest.raises(CasMismatch):
        client.set(key, value, cas=0)
    assert client.renew(key, 7200, cas=revision)
    assert client.get_row(key, meta=True).ttl > 3600
    assert (client.delete(key, cas=revision), client.get(key)) == (True, None)


def single_keys_by_command(dkv, key, value):
    dkv.put(key, value, "--ttl", 3600)
    assert {dkv("get", key, "--level", level) for level in ("linearizable", "weak", "strong")} == {raw(value)}
    dkv.put(key, value, "--cas", 0, code=1)
    dkv("renew", key, "--ttl", 7200)
    found = dkv.json("get", key, "--meta")
    assert (value_in(found), found["ttl"] > 3600) == (value, True)
    assert dkv.json("du", key)["total"]["memory_bytes"] > len(value)
    assert dkv.json("delete", key)["found"]


def counting(client, key, value):
    assert [client.incr(key, 2, ttl=3600) for _ in range(2)] == [2, 4]
    client.set(key, value, keep_ttl=True)
    assert (client.wait(key).value, client.get_row(key, meta=True).ttl > 0) == (value, True)
    client.batch([Set(each, value) for each in spread(key)])
    assert (client.count(key), list(client.keys(key, delimiter="/"))) == (7, [key, f"{key}/"])


def counting_by_command(dkv, key, value):
    assert dkv("incr", key, "--by", 2) == b"2\n"
    dkv.put(f"{key}/a", value, "--keep-ttl")
    assert dkv("wait", f"{key}/a") == raw(value)
    assert (dkv("count", key), dkv("ls", key).decode()) == (b"2\n", f"{key}\n{key}/\n")


def many_keys(client, key, value):
    keys = spread(key)
    client.batch([Set(each, value) for each in keys])
    assert [answer.val for answer in client.batch([Get(each) for each in keys])] == [value] * len(keys)
    for snapshot in (False, True):
        found = client.scan(key, snapshot=snapshot, page_size=2)
        assert [(item.key, item.value) for item in found] == [(each, value) for each in keys]
        assert list(client.keys(key, snapshot=snapshot, page_size=2)) == keys
    assert client.delete_prefix(key) == len(keys)


def many_keys_by_command(dkv, key, value):
    told = (
        {"val": b64encode(value).decode(), "encoding": "base64", "type": "bytes"}
        if value == raw(value)
        else {"val": value}
    )
    lines = [{"key": f"{key}/{number:04}", **told} for number in range(2100)]
    dkv("import", stdin="\n".join(map(json.dumps, lines)).encode())
    assert [json.loads(line) for line in dkv("export", key).splitlines()] == lines
    assert [value_in(json.loads(line)) for line in dkv("scan", key, "-o", "json").splitlines()] == [value] * len(lines)
    assert dkv.json("delete", "--prefix", key)["deleted"] == len(lines)


def transactions(client, key, value):
    keys = spread(key)
    assert client.txn().compare(key, exists=False).then(*(Set(each, value) for each in keys)).commit().succeeded
    done = client.txn().compare(keys[0], value=value).then(*map(Get, keys)).commit()
    assert [answer.val for answer in done.answers] == [value] * len(keys)


def transactions_by_command(dkv, key, value):
    dkv.put(key, value)
    sets = [word for each in spread(key) for word in ("--then", f"set '{each}' new")]
    done = dkv.json("txn", "--if", f"'{key}' exists", "--then", f"get '{key}'", *sets)
    assert value_in(done["replies"][0]) == value
    dkv("txn", "--if", f"'{key}/5' absent", *sets, code=1)


def watches(client, key, value):
    with client.watch(key) as events:
        assert events.token
        client.set(key, value)
        event = next(iter(events))
    assert (event.key, event.val) == (key, value)
    client.delete(key)
    with client.watch(key, token=event.token) as events:
        assert next(iter(events)).kind == "delete"


def mirrors(client, key, value):
    client.set(f"{key}/old", value)
    with client.mirror(f"{key}/") as mirror:
        loaded = mirror.snapshot()
        client.set(f"{key}/new", value)
        assert dict(loaded) == {f"{key}/old": value}
        assert dict(mirror.wait(loaded, timeout=PATIENCE_S)) == {f"{key}/old": value, f"{key}/new": value}


def watches_by_command(dkv, key, value):
    scan = dkv.client.scan(key)
    assert not list(scan)
    dkv.put(key, value)
    with dkv.process("watch", key, "--from", scan.token, "-o", "json") as output:
        assert value_in(json.loads(output.readline())) == value


def locks(client, key, value):
    with client.lock(key, ttl=600, label="me") as lock:
        assert client.lock_state(key).holder.token == lock.token
        assert [each.holder.label for each in client.locks(key)] == ["me"]
    with client.election(key).campaign("leader", ttl=600):
        assert client.election(key).leader().label == "leader"
    assert client.lock_state(key, "strong").holder is None


def ephemeral_keys(client, key, value):
    with client.ephemeral(key, value, ttl=600) as registered:
        assert client.get_row(key).revision == registered.revision
    assert client.get(key) is None


def locks_by_command(dkv, key, value):
    with dkv.process("lock", key, "--ttl", "600") as output:
        assert int(output.readline()) == dkv.client.lock_state(key).holder.token
        assert [each["name"] for each in dkv.json("locks", key)] == [key]
    assert dkv.client.lock_state(key).holder is None


def top_by_command(dkv, key, value):
    assert dkv.json("top", "--time", 0.1)["nodes"]


def unlocking(client, key, value):
    with ExitStack() as block:
        lock = block.enter_context(client.lock(key, ttl=600))
        assert client.unlock(key).token == client.unlock(key, token=lock.token, now=True).token == lock.token
        assert client.lock_state(key).holder is None
        with pytest.raises(LockLost, match="taken away"):
            block.close()


def unlocking_by_command(dkv, key, value):
    with dkv.client.lock(key, ttl=600) as lock:
        assert dkv.json("unlock", key)["token"] == lock.token


def backups_by_command(dkv, key, value):
    dkv.put(key, value)
    whole = dkv("backup", "-")
    assert dkv.json("backup", "--check", "-", stdin=whole)["keys"] >= 1


def history(client, key, value):
    client.keep_history(key, 3600)
    assert key in [rule.prefix for rule in client.history_rules()]
    client.batch([Set(each, value) for each in spread(key)])
    client.delete_prefix(key)
    deleted = {each.key: each.old.value for each in client.changes(key, prefix=True) if each.kind == "delete"}
    assert deleted == dict.fromkeys(spread(key), value)
    assert len(client.undo(key, prefix=True, dry_run=True).changes) == len(deleted)
    assert client.stop_history(key)
    assert client.purge_history(key, prefix=True) == 2 * len(deleted)


def history_by_command(dkv, key, value):
    dkv.put(key, value)
    dkv("history", "on", key, "--keep", "1h")
    dkv("delete", key)
    deleted_at = dkv("history", "show", key).split()[0].decode()
    assert value_in(json.loads(dkv("export", key, "--at", deleted_at))) == value
    dkv("history", "off", key)
    dkv("history", "undo", key)
    assert value_in(dkv.json("get", key)) == value
    assert b"purged 1 version" in dkv("history", "purge", key)


def the_cluster(client, key, value):
    assert len(client.nodes()["members"]) == 3
    assert client.status()["id"] in ("n1", "n2", "n3")
    assert client.transfer()["id"] in ("n1", "n2", "n3")
    assert "rest" in client.leader()


def the_cluster_by_command(dkv, key, value):
    assert len(dkv.json("nodes")["members"]) == 3
    assert b"n" in dkv("status")
    dkv("transfer")
    assert "rest" in dkv.json("leader")


def shards(client, key, value):
    client.set(key, value)
    group = client.shards(figures=True)["slots"][slot_of(key)] % 3 + 1
    assert client.set_shards(balance=False)["balance"] is False
    assert client.move_slots([slot_of(key)], group)["slots"][slot_of(key)] == group
    client.transfer_group(group, "n2")
    assert client.get(key) == value


def shards_by_command(dkv, key, value):
    dkv.put(key, value)
    dkv("shards", "move-slots", slot_of(key), dkv.json("shards")["slots"][slot_of(key)] % 3 + 1)
    assert dkv("get", key) == raw(value)


def tokens(client, key, value):
    client.create_token("brief", read=[key])
    client.update_token("brief", write=[key])
    assert [each.write for each in client.tokens() if each.name == "brief"] == [(key,)]
    client.revoke_token("brief")


def tokens_by_command(dkv, key, value):
    dkv("token", "create", "brief", "--read", key)
    assert b"brief" in dkv("token", "list")
    dkv("token", "revoke", "brief")


class Operation(NamedTuple):
    by_client: Any
    by_command: Any
    has_value: bool = True
    is_for_admins: bool = False
    needs: str = ""


OPERATIONS = {
    "get, set, renew, delete": Operation(single_keys, single_keys_by_command),
    "batch, scan, export, import": Operation(many_keys, many_keys_by_command),
    "incr, wait, count, ls": Operation(counting, counting_by_command),
    "txn": Operation(transactions, transactions_by_command),
    "watch": Operation(watches, watches_by_command),
    "mirror": Operation(mirrors, None),
    "lock, election": Operation(locks, locks_by_command, has_value=False),
    "ephemeral": Operation(ephemeral_keys, None),
    "unlock": Operation(unlocking, unlocking_by_command, has_value=False, is_for_admins=True),
    "backup": Operation(None, backups_by_command, has_value=False, is_for_admins=True),
    "top": Operation(None, top_by_command, has_value=False, is_for_admins=True),
    "history": Operation(history, history_by_command, is_for_admins=True),
    "shards": Operation(shards, shards_by_command, has_value=False, is_for_admins=True, needs="groups"),
    "tokens": Operation(tokens, tokens_by_command, has_value=False, is_for_admins=True, needs="tokens"),
    "the cluster": Operation(the_cluster, the_cluster_by_command, has_value=False, is_for_admins=True),
}
ELSEWHERE = {
    "close",
    "from_env",
    "process",
    "hashkv",
    "leave",
    "remove",
    "move_replica",
    "serve",
    "restore",
    "recover",
    "certs",
}
"""These ask no node, are for one node by its own address, or change the members; ``remove`` ends the test below."""


def test_the_test_tables_cover_every_operation_and_every_pair_of_features():
    source = inspect.getsource(sys.modules[__name__])
    assert [
        name for name in dir(Client) if name[0] != "_" and name not in ELSEWHERE and f".{name}(" not in source
    ] == []
    assert [name for name in program.list_commands(None) if name not in ELSEWHERE and f'("{name}"' not in source] == []
    for first, second in itertools.combinations(range(len(Features._fields)), 2):
        assert len({(each[first], each[second]) for each in CLUSTERS}) == 4


@pytest.fixture
def dialled(monkeypatch):
    """The ports that this process has connected to."""
    ports, connect = set(), socket.socket.connect

    def noting(sock, address):
        ports.add(address[1])
        connect(sock, address)

    monkeypatch.setattr(socket.socket, "connect", noting)
    return ports


@pytest.mark.slow
@pytest.mark.parametrize("features", CLUSTERS, ids=str)
def test_every_operation_works_with_each_combination_of_features(features, start, tmp_path, dialled, subtests):
    if features.nginx and PROGRAM is None:
        pytest.skip("needs nginx (Debian's nginx-light)")
    pki, root = Pki(tmp_path / "tls") if features.tls else None, ROOT if features.tokens else None
    (tmp_path / "root").write_text(ROOT)
    flags = ["--on-follower", "forward"] * features.nginx + ["--token-file", str(tmp_path / "root")] * features.tokens
    flags += ["--allowed-hosts", "localhost"]
    first = start("n1", *flags, *(pki.flags("n1") if pki else ()))
    joining = ["--join", first.ready["gossip"], *flags]
    others = [start(name, *joining, *(pki.flags(name) if pki else ()), wait=False) for name in ("n2", "n3")]
    nodes = [node.ready["rest"] for node in (first, *(each.wait_ready() for each in others))]
    patient = {"timeout": PATIENCE_S, "retry": Retry(max_attempts=200), "ca": pki and pki.ca}

    with ExitStack() as stack:
        prefix = "/dkv" if features.tls else ""
        address = stack.enter_context(nginx(tmp_path, nodes, pki, prefix)) if features.nginx else ",".join(nodes)
        dialled.clear()
        admin, runner = (
            stack.enter_context(Client(address, token=root, **patient)),
            stack.enter_context(asyncio.Runner()),
        )
        if features.groups:
            admin.set_shards(groups=3)
            settle(admin)
        user = admin.create_token("shop", write=["shop/"]) if features.tokens else None
        (tmp_path / "shop").write_text(user or "")

        def ways(name, token):
            command = Command(
                "-n",
                address,
                *(["--tls-ca", pki.ca] if pki else ()),
                *(["--token-file", tmp_path / name] if token else ()),
            )
            command.client = stack.enter_context(Client(address, token=token, **patient))
            awaited = stack.enter_context(Blocking(AsyncClient(address, token=token, **patient), runner))
            return {"Client": command.client, "AsyncClient": awaited, "command": command}

        by_rights, numbers = {True: ways("root", root), False: ways("shop", user)}, itertools.count()
        for name, operation in OPERATIONS.items():
            kinds = list(VALUES) if operation.has_value else ["bytes"]
            for (way, asker), kind in itertools.product(by_rights[operation.is_for_admins].items(), kinds):
                run = operation.by_command if way == "command" else operation.by_client
                if run is not None and getattr(features, operation.needs, True):
                    with subtests.test(f"{name} by {way} with {kind}"):
                        run(asker, f"shop/{next(numbers):02}/{AWKWARD}", VALUES[kind])
        if features.tokens:
            with Client(address, **patient) as stranger, pytest.raises(Unauthorized):
                stranger.get("shop/a")
        admin.remove("n2" if admin.leader()["id"] == "n3" else "n3", timeout=PATIENCE_S)
        assert not features.nginx or len(dialled) == 1, "no client is sent to a node's own address"
