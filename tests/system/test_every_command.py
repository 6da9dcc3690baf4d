"""Every kind of command through groups, mixed versions, transactions, repeats and backups.

A new ``Op`` needs a row in ``EXAMPLES``, and is then tried in all these ways.
"""

import http.client
import json
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from typing import NamedTuple

import pytest

from dkv.client import Client, Set
from dkv.kv.commands import Op
from dkv.kv.features import LATEST
from dkv.kv.properties import IN_TRANSACTIONS, ON_LOCKS, PROPERTIES
from dkv.slots import slot_of
from tests.system.commands import dkv
from tests.system.kept_data import found, settle
from tests.system.processes import PATIENCE_S, cluster, eventually, leading
from tests.system.releases import COMMITS, released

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


def test_each_op_has_an_example():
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


def run_all(node, client, level):
    """Run and check each example in each form → the arguments of ``send`` for each that was applied, and its answer."""
    applied = []
    for op, example in EXAMPLES.items():
        for form, request in forms_of(example.request).items():
            key, token = f"{{0}}{level}-{op.name}-{form}.", 0
            if op in ON_LOCKS:
                token = node.settled("PUT", f"/v1/locks/{key}?id=me&label=1&ttl={9 * HOUR_S}").json["token"]
            else:
                client.set(key, "1", ttl=9 * HOUR_S)
            sent = (key, *json.loads(json.dumps(request).replace("KEY", key).replace("TOKEN", str(token))))
            answer = send(node, *sent)
            if form.startswith("txn") and op not in IN_TRANSACTIONS:
                assert (answer, state_of(client, op, key)) == ("BAD_REQUEST", BEFORE), key
            elif PROPERTIES[op].level > level:
                assert (answer, state_of(client, op, key)) == ("UPGRADE_PENDING", BEFORE), key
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
def test_every_command_from_a_rolling_upgrade_to_a_restore(start, tmp_path, groups):
    flags = ("--on-follower", "forward", "--groups", str(groups))
    nodes = cluster(released(list(COMMITS)[-1], start, tmp_path), 2, *flags)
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
        applied = run_all(nodes[0], client, nodes[1].ask("GET", "/status").json["feature_level"])
        agree_on("/hashkv", "digest")

        upgrade(1)
        eventually(lambda: [node.ask("GET", "/status").json["feature_level"] for node in nodes], [LATEST] * 2)
        applied += run_all(nodes[1], client, LATEST)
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
    nodes = cluster(released(list(COMMITS)[-1], start, tmp_path), 3, *flags)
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
            eventually(lambda: [node.ask("GET", "/status").json["feature_level"] for node in nodes], [LATEST] * 3)
            restart(nodes.index(leading(nodes)))
        finally:
            is_over.set()
        list(writers)
    with Client([node.ready["rest"] for node in nodes], timeout=PATIENCE_S) as client:
        rows = found(client)
    assert acknowledged <= rows.keys()
    assert [key for key, (_, revision, created, _) in rows.items() if created not in (0, revision)] == []
    assert sum(created > 0 for _, _, created, _ in rows.values()) > 60
