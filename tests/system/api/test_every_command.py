"""Every kind of command through groups, mixed versions, transactions, repeats and backups, and on every path.

A new ``Op`` needs a row in ``EXAMPLES``, and is then tried in all these ways. It also needs one in ``ROWS``, as does a
new route for keys or locks.
"""

import http.client
import inspect
import json
import re
import signal
import threading
import uuid
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, closing, suppress
from itertools import product
from typing import NamedTuple

import msgspec
import pytest

from dkv.api.openapi.operations import KEYS, LOCKS
from dkv.client import AsyncClient, Client, DkvError, Get, Set
from dkv.kv.commands import Op
from dkv.kv.features import USUAL
from dkv.kv.properties import IN_TRANSACTIONS, ON_LOCKS
from dkv.slots import slot_of
from tests.system.commands import dkv
from tests.system.kept_data import ROOT_TOKEN, found, settle
from tests.system.processes import PATIENCE_S, cluster, leading
from tests.system.releases import PREVIOUS, released
from tests.waiting import eventually

BEFORE = ("1", 9)
"""What a key or a lock is before its command: the value or label, and the hours that it has left."""
HOUR_S = 3600


class Example(NamedTuple):
    """``request`` is a command of ``POST /``, or a method, a target and a body. KEY and TOKEN are filled in."""

    request: dict | tuple
    after: tuple | None


EXAMPLES = {
    Op.SET: Example({"cmd": "set", "val": "2"}, ("2", 0)),
    Op.DELETE: Example({"cmd": "delete"}, None),
    Op.GET: Example({"cmd": "get"}, BEFORE),
    Op.RENEW: Example({"cmd": "renew", "ttl": HOUR_S}, ("1", 1)),
    Op.INCR: Example({"cmd": "incr", "by": 2}, ("3", 9)),
    Op.SET_KEEPING_TTL: Example({"cmd": "set", "val": "2", "keep_ttl": True}, ("2", 9)),
    Op.TXN: Example(("POST", "/v1/txn", {"then": [Set("KEY", "2")]}), ("2", 0)),
    Op.DELETE_PREFIX: Example(("DELETE", "/v1/kv?prefix=KEY", None), None),
    Op.LOCK: Example(("PUT", f"/v1/locks/KEY?id=me&label=1&ttl={10 * HOUR_S}", None), ("1", 10)),
    Op.RENEW_LOCK: Example(("PUT", f"/v1/locks/KEY?id=me&token=TOKEN&ttl={HOUR_S}", None), ("1", 1)),
    Op.UNLOCK: Example(("DELETE", "/v1/locks/KEY?id=me", None), None),
    Op.REVOKE_LOCK: Example(("POST", "/v1/unlock/KEY?token=TOKEN&now", None), None),
}
OF_NODES = {Op.CLOCK, Op.SHARD}


def test_each_command_type_has_an_example_in_the_test_table():
    assert EXAMPLES.keys() == set(Op) - OF_NODES


def forms_of(request):
    """The tags {0} and {1} lie in different groups, where there are groups."""
    if isinstance(request, tuple):
        return {"alone": request}
    command, other = {**request, "key": "KEY"}, Set("{1}other", "v")
    return {
        "alone": ("POST", "/", command),
        "batch": ("POST", "/", [command]),
        "batch-across": ("POST", "/", [other, command]),
        "split-batch": ("POST", "/?atomic=false", [other, command]),
        "txn": ("POST", "/v1/txn", {"then": [command]}),
        "txn-else-across": ("POST", "/v1/txn", {"compare": [{"key": "{1}none", "exists": True}], "else": [command]}),
    }


def send(node, id, method, target, body):
    """→ the answer without its times, or the code of its error."""
    answers = []

    def is_put_off():
        with closing(http.client.HTTPConnection(node.ready["rest"], timeout=PATIENCE_S)) as connection:
            connection.request(method, target, body and json.dumps(body), {"Idempotency-Key": id})
            answers.append(json.load(connection.getresponse()))
        return isinstance(answers[-1], dict) and answers[-1].get("retryable", False)

    eventually(is_put_off, False)
    answer = answers[-1]
    return answer if isinstance(answer, list) else answer.get("code", answer | {"ttl": None, "waited": None})


def state_of(client, op, key):
    if op in ON_LOCKS:
        holder = client.lock_state(key).holder
        return holder and (holder.label, round(holder.ttl / HOUR_S))
    row = client.get_row(key, meta=True)
    return row and (row.value, round((row.ttl or 0) / HOUR_S))


def run_all(node, client):
    """Run and check each example in each form → the arguments of ``send`` for each that was applied, and its answer."""
    applied = []
    for op, example in EXAMPLES.items():
        for form, request in forms_of(example.request).items():
            key, token = f"{{0}}{node.name}-{op.name}-{form}.", 0
            if op in ON_LOCKS:
                token = node.settled("PUT", f"/v1/locks/{key}?id=me&label=1&ttl={9 * HOUR_S}").json["token"]
            else:
                client.set(key, "1", ttl=9 * HOUR_S)
            sent = (key, *json.loads(json.dumps(request).replace("KEY", key).replace("TOKEN", str(token))))
            answer = send(node, *sent)
            if form.startswith("txn") and op not in IN_TRANSACTIONS:
                assert (answer, state_of(client, op, key)) == ("BAD_REQUEST", BEFORE), key
            else:
                assert not isinstance(answer, str), key
                assert state_of(client, op, key) == example.after, key
                applied.append((sent, answer))
    return applied


def repeat_all(node, client, applied, keys):
    for sent, answer in applied:
        assert send(node, *sent) == answer, sent
    assert found(client) == keys
    assert client.count() == len(keys)


@pytest.mark.slow
@pytest.mark.parametrize("groups", [1, 2])
def test_every_command_works_through_a_rolling_upgrade_a_backup_and_a_restore(start, tmp_path, groups):
    flags = ("--on-follower", "forward", "--groups", str(groups))
    nodes = cluster(released(PREVIOUS, start, tmp_path), 2, *flags)
    addresses = [node.ready["rest"] for node in nodes]

    def upgrade(place):
        assert nodes[place].end() == 0
        nodes[place] = start(nodes[place].name, *flags, rest=addresses[place])
        assert nodes[place].settled("GET", "/readyz").status == 200

    def move(*owners):
        for tag, group in enumerate(owners if groups > 1 else ()):
            client.move_slots([slot_of(f"{{{tag}}}")], group)

    def agree_on(path, field):
        eventually(lambda: len({node.ask("GET", path).json[field] for node in nodes}), 1)

    with Client(addresses, timeout=PATIENCE_S) as client:
        if groups > 1:
            settle(client)
            client.set_shards(balance=False)
        move(2, 1)
        upgrade(0)
        client.transfer(nodes[0].name)
        applied = run_all(nodes[0], client)
        agree_on("/hashkv", "digest")

        upgrade(1)
        eventually(lambda: [node.ask("GET", "/status").json["feature_level"] for node in nodes], [USUAL] * 2)
        applied += run_all(nodes[1], client)
        keys = found(client)
        move(1, 2)
        repeat_all(nodes[0], client, applied, keys)
        agree_on("/hashkv", "digest")

    dkv("backup", tmp_path / "file", "-n", addresses[0], "--timeout", PATIENCE_S)
    dkv("restore", tmp_path / "file", "--data-dir", tmp_path / "restored", "--id", "restored")
    restored = start("restored", "--groups", "1")
    with Client(restored.ready["rest"], timeout=PATIENCE_S) as client:
        repeat_all(restored, client, applied, keys)


@pytest.mark.slow
@pytest.mark.parametrize("groups", [1, 2])
def test_a_rolling_upgrade_applies_no_forwarded_write_twice(start, tmp_path, groups):
    """Each write makes a new key, so a second application leaves a revision that is not the key's first."""
    flags = ("--on-follower", "forward", "--groups", str(groups))
    nodes = cluster(released(PREVIOUS, start, tmp_path), 3, *flags)
    acknowledged, is_over = set(), threading.Event()

    def write(writer):
        for number in range(100_000):
            with suppress(OSError, http.client.HTTPException):
                if nodes[writer % 3].ask("PUT", f"/v1/kv/{writer}-{number}", "v").status == 200:
                    acknowledged.add(f"{writer}-{number}")
            if is_over.wait(0.02):
                return

    def restart(place):
        wanted = len(acknowledged) + 20
        eventually(lambda: len(acknowledged) > wanted, True)
        nodes[place].end(signal.SIGKILL)
        nodes[place] = start(nodes[place].name, *flags, rest=nodes[place].ready["rest"])
        assert nodes[place].settled("GET", "/readyz").status == 200

    with ThreadPoolExecutor(6) as pool:
        writers = pool.map(write, range(6))
        try:
            for place in (1, 0, 2):
                restart(place)
            eventually(lambda: [node.ask("GET", "/status").json["feature_level"] for node in nodes], [USUAL] * 3)
            restart(nodes.index(leading(nodes)))
        finally:
            is_over.set()
        list(writers)
    with Client([node.ready["rest"] for node in nodes], timeout=PATIENCE_S) as client:
        rows = found(client)
    assert acknowledged <= rows.keys()
    assert [key for key, (_, revision, created, _) in rows.items() if created not in (0, revision)] == []
    assert sum(created > 0 for _, _, created, _ in rows.values()) > 60


# ---- every path


class Row(NamedTuple):
    """An ``Example`` with its ``answer``, and with the ``call`` of a client that does the same and what that returns.

    In these, "old" stands for the revision or token from before the command, and "new" for a greater one.
    """

    request: dict | tuple
    after: tuple | None
    answer: object
    call: Callable | None = None
    returns: object = None


async def result_of(value):
    """The result of a call of either client."""
    if inspect.isawaitable(value):
        return await value
    if hasattr(value, "__aiter__"):
        return [each async for each in value]
    return list(value) if hasattr(value, "folders") else value


async def entered(stack, block):
    if type(block).__name__.startswith("Async"):
        return await stack.enter_async_context(block)
    return stack.enter_context(block)


async def take_and_release(client, key, old):
    await result_of(client.unlock(key, token=old, now=True))
    async with AsyncExitStack() as stack:
        return {"token": (await entered(stack, client.lock(key, ttl=HOUR_S))).token}


async def try_lock(client, key, old):
    async with AsyncExitStack() as stack:
        await entered(stack, client.lock(key, timeout=0))


async def first_event(client, key, old):
    async with AsyncExitStack() as stack:
        events = await entered(stack, client.watch(key=key))
        await result_of(client.set(key, "2"))
        event = await anext(events) if isinstance(client, AsyncClient) else next(events)
        return {name: getattr(event, name) for name in EVENT}


def setting(**options):
    async def call(client, key, old):
        return {"revision": await result_of(client.set(key, "2", **options))}

    return call


def reading(target, answer, call=None, returns=None):
    return Row(("GET", target, None), BEFORE, answer, call, returns)


GOT, WRITTEN = {"val": "1", "revision": "old", "found": True}, {"val": "2", "revision": "new", "found": True}
DELETED, RENEWED = {"revision": "new", "found": True}, {"revision": "old", "found": True}
ITEM, VALUE = {"key": "KEY", "val": "1", "revision": "old", "ttl": 9}, {"value": "1", "revision": "old"}
GRANT, HELD = {"name": "KEY", "token": "old"}, {"name": "KEY", "holder": {"label": "1", "token": "old", "ttl": 9}}
EVENT = {"kind": "set", "key": "KEY", "revision": "new", "val": "2"}


def reads_at(level):
    rows = {
        "get": reading(f"/v1/kv/KEY?level={level}", GOT, lambda c, key, _: c.get_row(key, level), VALUE),
        "scan": reading(
            f"/v1/kv?prefix=KEY&level={level}",
            {"items": [ITEM]},
            lambda c, key, _: c.scan(key, level=level),
            [{"key": "KEY", **VALUE, "ttl": 9}],
        ),
        "folders": reading(
            f"/v1/kv?prefix=STEM&delimiter=.&level={level}",
            {"folders": ["KEY"]},
            lambda c, key, _: c.keys(key[:-1], delimiter=".", level=level),
            ["KEY"],
        ),
        "count": reading(f"/v1/count?prefix=KEY&level={level}", {"count": 1}, lambda c, key, _: c.count(key, level), 1),
        "lock": reading(f"/v1/locks/KEY?level={level}", HELD, lambda c, key, _: c.lock_state(key, level), HELD),
        "locks": reading(
            f"/v1/locks?prefix=KEY&level={level}", {"locks": [HELD]}, lambda c, key, _: c.locks(key, level), [HELD]
        ),
    }
    return {f"{name} at {level}": row for name, row in rows.items()}


ROWS = {
    Op.SET: Row(*EXAMPLES[Op.SET], WRITTEN, setting(), {"revision": "new"}),
    Op.DELETE: Row(*EXAMPLES[Op.DELETE], DELETED, lambda c, key, _: c.delete(key), True),
    Op.GET: Row(*EXAMPLES[Op.GET], GOT, lambda c, key, _: c.get(key), "1"),
    Op.RENEW: Row(*EXAMPLES[Op.RENEW], RENEWED, lambda c, key, _: c.renew(key, HOUR_S), True),
    Op.INCR: Row(*EXAMPLES[Op.INCR], WRITTEN | {"val": "3"}, lambda c, key, _: c.incr(key, 2), 3),
    Op.SET_KEEPING_TTL: Row(*EXAMPLES[Op.SET_KEEPING_TTL], WRITTEN, setting(keep_ttl=True), {"revision": "new"}),
    Op.TXN: Row(
        *EXAMPLES[Op.TXN],
        {"succeeded": True, "replies": [WRITTEN]},
        lambda c, key, _: c.txn().then(Set(key, "2")).commit(),
        {"succeeded": True, "answers": [WRITTEN]},
    ),
    Op.DELETE_PREFIX: Row(
        *EXAMPLES[Op.DELETE_PREFIX], {"deleted": 1, "revision": "new"}, lambda c, key, _: c.delete_prefix(key), 1
    ),
    # A client draws a new id for each lock and renews by itself, so these two have no call.
    Op.LOCK: Row(*EXAMPLES[Op.LOCK], GRANT | {"ttl": 10}),
    Op.RENEW_LOCK: Row(*EXAMPLES[Op.RENEW_LOCK], GRANT | {"ttl": 1}),
    Op.UNLOCK: Row(*EXAMPLES[Op.UNLOCK], {"name": "KEY", "found": True}, take_and_release, {"token": "new"}),
    Op.REVOKE_LOCK: Row(
        *EXAMPLES[Op.REVOKE_LOCK], GRANT, lambda c, key, old: c.unlock(key, token=old, now=True), GRANT
    ),
    "put": Row(("PUT", "/v1/kv/KEY", "2"), ("2", 0), WRITTEN),
    "patch": Row(("PATCH", f"/v1/kv/KEY?ttl={HOUR_S}", None), ("1", 1), RENEWED),
    "delete": Row(("DELETE", "/v1/kv/KEY", None), None, DELETED),
    "batch across groups": Row(
        ("POST", "/", [Get("{1}none"), Get("KEY"), Set("KEY", "2")]),
        ("2", 0),
        [{}, GOT, WRITTEN],
        lambda c, key, _: c.batch([Get("{1}none"), Get(key), Set(key, "2")]),
        [{}, GOT, WRITTEN],
    ),
    "refused set": Row(("PUT", "/v1/kv/KEY?cas=0", "2"), BEFORE, "CAS_MISMATCH", setting(cas=0), "CAS_MISMATCH"),
    "batch of renewals": Row(
        ("POST", "/v1/locks", {"renew": [{"name": "KEY", "id": "me", "ttl": HOUR_S, "token": "TOKEN"}]}),
        ("1", 1),
        {"renewed": [GRANT | {"ttl": 1}]},
    ),
    "refused lock": Row(("PUT", "/v1/locks/KEY?id=you&ttl=9", None), BEFORE, "LOCKED", try_lock, "LOCKED"),
    "wait": reading("/v1/wait/KEY", GOT, lambda c, key, _: c.wait(key), VALUE),
    "watch": Row(("GET", "/v1/watch?key=KEY", None), ("2", 0), EVENT, first_event, EVENT),
    **reads_at("linearizable"),
    **reads_at("strong"),
}
FOR_ADMINS = {Op.UNLOCK, Op.REVOKE_LOCK}
LEADER, REDIRECTING, FORWARDING = range(3)
PATHS = [
    *product(("lane", "aiohttp", Client, AsyncClient), (LEADER, REDIRECTING, FORWARDING), [""]),
    *product(("lane", "aiohttp"), [REDIRECTING], ["forward=1"]),
    *product(("lane", "aiohttp"), [FORWARDING], ["forward=0"]),
]


def route_of(row):
    method, target, _ = forms_of(row.request)["alone"]
    return f"{method} {target.partition('?')[0]}"


def test_the_test_table_covers_every_command_type_and_every_key_and_lock_route():
    assert ROWS.keys() >= EXAMPLES.keys()
    assert set(map(route_of, ROWS.values())) == {re.sub(r"{\w+}", "KEY", route) for route in (*KEYS, *LOCKS)}


def comparable(answer, key, old, field=""):
    """An answer without what differs from one request to the next, and without its empty fields."""
    if isinstance(answer, dict):
        fields = {name: comparable(each, key, old, name) for name, each in answer.items() if each}
        return {name: each for name, each in fields.items() if each}
    if isinstance(answer, list | tuple):
        return [comparable(each, key, old) for each in answer]
    if field in ("ttl", "waited"):
        return round(answer / HOUR_S)
    if field in ("revision", "token"):  # The token of a page is text.
        return isinstance(answer, int) and answer >= old and ("old" if answer == old else "new")
    return "KEY" if answer == key else answer


class Paths:
    """Three nodes, in the order of ``LEADER``, ``REDIRECTING`` and ``FORWARDING``, and the ways to ask them."""

    def __init__(self, addresses, admin):
        self.addresses, self.admin, self.redirected = addresses, admin, set()

    async def take(self, path, row, key, token):
        """Carry a row out on a path → its comparable answer, and the state afterwards."""
        (caller, place, _), op = path, Op.LOCK if "lock" in route_of(row) else Op.SET
        if op is Op.LOCK:
            request = ("PUT", f"/v1/locks/{key}?id=me&label=1&ttl={9 * HOUR_S}", None)
            old = self.by_http(PATHS[0], request, key, token)["token"]
        else:
            old = self.admin.set(key, "1", ttl=9 * HOUR_S)
        if isinstance(caller, str):
            text = json.dumps(forms_of(row.request)["alone"]).replace('"TOKEN"', "TOKEN")
            request = json.loads(text.replace("KEY", key).replace("STEM", key[:-1]).replace("TOKEN", str(old)))
            answer = self.by_http(path, request, key, token)
        else:
            client = caller(self.addresses[place], PATIENCE_S, token=token)  # A new client knows no leader.
            try:
                answer = msgspec.to_builtins(await result_of(row.call(client, key, old)))
            except DkvError as error:
                answer = error.code
            await result_of(client.close())
        return comparable(answer, key, old), state_of(self.admin, op, key)

    def by_http(self, path, request, key, token):
        """→ the answer after any redirects and elections, or the code of its error."""
        (server, place, flag), (method, target, body) = path, request
        target += flag and ("&" if "?" in target else "?") + flag
        headers = {"Authorization": f"Bearer {token}"} if token else {}
        address, answer = self.addresses[place], None

        def is_put_off():
            nonlocal address, answer
            with closing(http.client.HTTPConnection(address, timeout=PATIENCE_S)) as connection:
                if server == "aiohttp":  # The lane hands a connection over at the first request that it does not serve.
                    connection.request("GET", "/livez")
                    connection.getresponse().read()
                connection.request(method, target, body and json.dumps(body), headers | id)
                with connection.getresponse() as reply:
                    answer = self.body_of(reply, key)
            if reply.status == 307:
                self.redirected.add(path)
                address = answer["leader"]["rest"]
            return reply.status != 200 and answer["retryable"]

        id = {} if method == "GET" else {"Idempotency-Key": str(uuid.uuid4())}
        if is_put_off():
            eventually(is_put_off, False)
        return answer.get("code", answer) if isinstance(answer, dict) else answer

    def body_of(self, reply, key):
        if reply.headers.get_content_type() != "text/event-stream":
            return json.load(reply)
        self.admin.set(key, "2")
        return next(json.loads(line[5:]) for line in reply if line.startswith(b"data:"))


def lead_all_groups(admin, groups, replicas):
    """Let n1 lead, with the tag {0} in the second group and {1} in the first."""
    if groups > 1:
        admin.set_shards(groups=groups, replicas=replicas)
        settle(admin)
        admin.set_shards(balance=False)
        for tag, group in (("{0}", 2), ("{1}", 1)):
            admin.move_slots([slot_of(tag)], group)
        if "n1" not in (hosts := admin.shards()["groups"][1]["replicas"]):
            admin.move_replica(2, hosts[0], "n1")
        admin.transfer_group(2, "n1")
    admin.transfer("n1")


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("groups", "replicas", "root"),
    [(1, 3, None), (2, 2, ROOT_TOKEN)],
    ids=["one group", "two groups of which a follower lacks one, tokens"],
)
async def test_every_command_gives_the_same_answer_through_every_client_and_route(
    start, tmp_path, groups, replicas, root
):
    (tmp_path / "token").write_text(ROOT_TOKEN)
    flags = ("--groups", "1", *(("--token-file", str(tmp_path / "token")) if root else ()))
    first = start("n1", *flags)
    flags += ("--join", first.ready["gossip"], "--on-follower")
    others = [start("n2", *flags, "redirect", wait=False), start("n3", *flags, "forward", wait=False)]
    addresses = [first.ready["rest"], *(node.wait_ready().ready["rest"] for node in others)]
    with Client(addresses, PATIENCE_S, token=root) as admin:
        eventually(lambda: (len(admin.nodes()["voters"]), admin.status()["feature_level"]), (3, USUAL))
        user = root and admin.create_token("user", read=["{"], write=["{"])
        lead_all_groups(admin, groups, replicas)
        paths, wrong = Paths(addresses, admin), []
        for number, ((name, row), path) in enumerate(product(ROWS.items(), PATHS)):
            if (is_http := isinstance(path[0], str)) or row.call:
                seen = await paths.take(path, row, f"{{0}}{number:04}.", root if name in FOR_ADMINS else user)
                if seen != (row.answer if is_http else row.returns, row.after):
                    wrong.append(f"{name!r} by {path}: {seen}")
    assert not wrong, "\n".join(wrong)
    assert {server for server, _, _ in paths.redirected} == {"lane", "aiohttp"}
