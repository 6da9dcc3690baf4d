"""Watches at the real nodes of a sharded cluster. Groups have one replica, so most histories are at another node."""

import signal
from collections import defaultdict
from collections.abc import Iterable
from contextlib import ExitStack
from itertools import islice
from typing import Any

import pytest

from dkv.client import Client, WatchEvent
from dkv.errors import BadRequest, Compacted
from dkv.kv.history import HISTORY_BYTES_MAX
from dkv.slots import slot_of
from dkv.store.cursors import Cursor, Position, encode_cursor, fingerprint
from tests.system.processes import PATIENCE_S, Process, Start, cluster, leading
from tests.system.watching import gathering, rest
from tests.waiting import eventually

pytestmark = pytest.mark.slow

KEYS = [f"k{number}" for number in range(20)] + ["k{t}"]
Stories = dict[str, list[str | bytes | None]]


@pytest.fixture(autouse=True)
def _one_group_at_first(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DKV_GROUPS", "1")


def shards(node: Process) -> Any:
    return node.ask("GET", "/v1/shards").json


def order(nodes: list[Process], method: str, path: str, body: dict[str, Any]) -> None:
    eventually(lambda: leading(nodes).ask(method, f"/v1/shards{path}", body).json.get("error"), None)


def settle(nodes: list[Process], groups: int) -> None:
    for node in nodes:
        eventually(lambda node=node: (len((seen := shards(node))["groups"]), seen["settled"]), (groups, True))
    order(nodes, "PATCH", "", {"balance": False})


def stories(events: Iterable[WatchEvent]) -> Stories:
    """Each key's values in the order in which they were told; None for a deletion of its prefix."""
    told: Stories = defaultdict(list)
    for event in list(events):
        for key in [each for each in KEYS if each.startswith(event.key)] if event.val is None else [event.key]:
            told[key].append(event.val)
    return told


class Writer:
    def __init__(self, client: Client) -> None:
        self.client = client
        self.written: Stories = defaultdict(list)

    def write(self, keys: Iterable[str] = KEYS) -> None:
        for key in keys:
            self.client.set(key, value := str(len(self.written[key])))
            self.written[key].append(value)

    def clear(self) -> None:
        self.client.delete_prefix("k")
        for key in KEYS:
            self.written[key].append(None)


def scanned(node: Process, prefix: str, **options: Any) -> str:
    with Client(rest(node), timeout=PATIENCE_S) as client:
        scan = client.scan(prefix, **options)
        list(scan)
        return scan.token


def test_a_watch_delivers_every_change_once_despite_sharding_slot_moves_and_a_group_outage(start: Start) -> None:
    nodes = cluster(start, 3)
    with ExitStack() as stack:

        def watch(node: Process, prefix: str, token: str) -> Any:
            client = stack.enter_context(Client(rest(node), timeout=PATIENCE_S))
            return stack.enter_context(client.watch(prefix, token=token))

        client = stack.enter_context(Client(rest(*nodes), timeout=PATIENCE_S))
        writer, unsharded = Writer(client), scanned(nodes[0], "k")
        heard = [stack.enter_context(gathering(client, "k")) for _ in nodes]
        writer.write()
        order(nodes, "PATCH", "", {"groups": 4, "replicas": 1})
        eventually(lambda: writer.write() or shards(leading(nodes))["settled"], True)
        settle(nodes, 4)

        known = len(writer.written["k0"])
        whole, tagged = scanned(nodes[1], "k"), scanned(nodes[1], "k{t}")
        late = stack.enter_context(gathering(client, "k"))
        for group in (2, 1, 3):
            writer.write()
            order(nodes, "POST", "/moves", {"slots": [slot_of("k{t}")], "group": group})
            writer.write()
            writer.clear()
        (host,) = shards(leading(nodes))["groups"][2]["replicas"]
        victim = next(node for node in nodes if node.name != host)
        order(nodes, "POST", "/moves", {"group": 3, "from": host, "to": victim.name})
        eventually(lambda: shards(leading(nodes))["groups"][2]["removing"], [])
        writer.write()
        since = {key: values[known:] for key, values in writer.written.items()}
        eventually(lambda: stories(late), since)
        assert stories(islice(watch(nodes[2], "k", whole), len(late))) == since
        assert [event.val for event in islice(watch(nodes[0], "k{t}", tagged), 10)] == since["k{t}"]
        with pytest.raises(BadRequest, match="cannot start a watch of other keys"):
            watch(nodes[0], "k", tagged)

        table, others = shards(victim), [node for node in nodes if node is not victim]
        lost = [group["id"] for group in table["groups"] if group["replicas"] == [victim.name]]
        for events in heard:
            eventually(lambda events=events: stories(events), writer.written)
        victim.end(signal.SIGKILL)
        token = late[-1].token
        writer.write(served := [key for key in KEYS if table["slots"][slot_of(key)] not in lost])
        assert served
        for node in others:
            assert {event.key for event in islice(watch(node, "k", token), len(served))} == set(served)
        again = start(victim.name, rest=victim.ready["rest"])
        writer.write()
        for events in heard:
            eventually(lambda events=events: stories(events), writer.written)
        assert stories(islice(watch(again, "k", unsharded), len(heard[0]))) == writer.written


def test_watch_tokens_that_are_too_old_too_new_or_for_an_unknown_group_are_refused(start: Start) -> None:
    node = start("n1")
    order([node], "PATCH", "", {"groups": 2})
    settle([node], 2)
    key = next(key for key in KEYS if shards(node)["slots"][slot_of(key)] == 2)
    token, value = scanned(node, "k", level="none"), "v" * 1_000_000
    with Client(rest(node), timeout=PATIENCE_S) as client:
        revisions = [client.set(key, value[:300_000]) for _ in range(6)]
        with client.watch("k", token=token) as events:
            assert [event.revision for event in islice(events, 6)] == revisions
        revisions = [client.set(key, value) for _ in range(HISTORY_BYTES_MAX // len(value) + 3)]
        client.watch("none").close()
        with pytest.raises(Compacted) as refused:
            client.watch("k", token=token)
        with client.watch("k", token=refused.value.details["oldest"]) as events:
            assert next(events).revision in revisions[:6]
    mine = fingerprint(node.ready["cluster"])
    for position, status in ((Position(3, 0), 400), (Position(0, 0), 400), (Position(2, 10**9), 504)):
        assert node.ask("GET", f"/v1/watch?from={encode_cursor(Cursor(mine, (position,)))}").status == status
