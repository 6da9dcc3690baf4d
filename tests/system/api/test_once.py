"""A write whose reply is lost while other clients fill the table of ids, or while the cluster is upgraded."""

import signal
from collections.abc import Callable
from itertools import count
from pathlib import Path

import pytest
from msgspec.structs import force_setattr

from dkv.client import Client, Set, UnknownOutcome
from dkv.client.requests.protocol import Reply
from dkv.client.requests.steps import Failed, Failure, Send
from dkv.client.transport.pool_sync import Exchange
from dkv.kv.features import USUAL
from dkv.kv.idempotency import IDS_MAX
from tests.system import kept_data
from tests.system.processes import PATIENCE_S, Process, Start, cluster
from tests.system.releases import PREVIOUS, released
from tests.waiting import eventually

pytestmark = pytest.mark.slow
BATCH = 1000


def lose_first_reply(client: Client, meanwhile: Callable[[], None], monkeypatch: pytest.MonkeyPatch) -> None:
    """The client's next write arrives, ``meanwhile`` runs, and then its connection breaks."""
    next_end, pending = client._pool.next_end, [meanwhile]

    def lossy(exchanges: list[Exchange], timeout_s: float) -> tuple[Send, Reply | Failed] | None:
        ended = next_end(exchanges, timeout_s)
        if ended is not None and ended[0].request.method == "POST" and pending:
            pending.pop()()
            return ended[0], Failed(Failure.LOST, "connection reset")
        return ended

    monkeypatch.setattr(client._pool, "next_end", lossy)


def timeless(node: Process) -> Client:
    """Its clock stands still, so neither the machine's speed nor a client's time decides anything here."""
    return Client(node.ready["rest"], timeout=PATIENCE_S, clock=lambda: 0.0)


def test_a_retry_during_another_clients_bulk_load_gets_its_original_answer(
    start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    node, revisions = start("n1"), []
    with timeless(node) as alice, timeless(node) as bob:

        def meanwhile() -> None:
            revisions.append(bob.set("owner", "bob", cas=bob.get_row("owner").revision))
            for _ in range(IDS_MAX // BATCH + 5):
                bob.batch([Set(f"load/{number}", "v") for number in range(BATCH)])

        lose_first_reply(alice, meanwhile, monkeypatch)
        assert alice.set("owner", "alice") < revisions[0]
        assert bob.get("owner") == "bob"


def test_a_retry_has_an_unknown_outcome_if_the_cluster_has_forgotten_its_request_id(
    start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = start("n1")
    with timeless(node) as alice, timeless(node) as bob, timeless(node) as idle, timeless(node) as newcomer:

        def meanwhile() -> None:
            bob.set("owner", "bob")
            for batch in range(IDS_MAX // BATCH + 1):  # These ids end in no number, so each counts in full.
                bob.batch([{**Set("load", "v"), "id": f"{batch}.{number}th"} for number in range(BATCH)])
            node.end(signal.SIGKILL)
            assert start("n1", rest=node.ready["rest"]).get("owner") == "bob"

        idle.set("idle", "before")
        lose_first_reply(alice, meanwhile, monkeypatch)
        with pytest.raises(UnknownOutcome, match="has forgotten ids"):
            alice.set("owner", "alice")
        idle.set("idle", "after")
        lose_first_reply(newcomer, lambda: bob.set("new", "bob"), monkeypatch)
        newcomer.set("new", "newcomer")
        assert [bob.get(key) for key in ("owner", "idle", "new")] == ["bob", "after", "bob"]


def test_writes_across_groups_are_never_applied_twice_after_the_request_id_table_overflows(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    keys = [f"k/{number}" for number in range(12)]
    writes: list[Callable[[Client, str], object]] = [
        lambda client, value: client.batch([Set(key, value) for key in keys]),
        lambda client, value: client.batch([Set(key, value) for key in keys], atomic=False),
        lambda client, value: client.txn().then(*(Set(key, value) for key in keys)).commit(),
    ]
    with (
        kept_data.node(tmp_path, ("-c", kept_data.FORGETFUL)) as (rest, _),
        Client(rest, timeout=PATIENCE_S, clock=lambda: 0.0) as alice,
        Client(rest, timeout=PATIENCE_S, clock=lambda: 0.0) as bob,
    ):

        def overflow() -> None:
            for _ in range(len(keys) + 3):  # Enough for a group that has only one of the keys.
                ids = [f"{next(numbers)}th" for _ in range(kept_data.IDS_MAX)]
                bob.batch([{**Set(keys[place % len(keys)], "bob"), "id": id} for place, id in enumerate(ids)])

        numbers = count()
        bob.set_shards(groups=kept_data.GROUPS)
        kept_data.settle(bob)
        bob.set_shards(balance=False)
        for write in writes:
            alice.get("k/0")
            overflow()
            write(alice, "idle")
            assert {item.value for item in bob.scan("k/")} == {"idle"}

            lose_first_reply(alice, overflow, monkeypatch)
            try:
                ends = write(alice, "lost")
            except UnknownOutcome as error:
                ends = [error]
            assert isinstance(ends, list)
            assert {type(end) for end in ends} == {UnknownOutcome}
            assert {item.value for item in bob.scan("k/")} == {"bob"}


@pytest.mark.parametrize(("groups", "atomic"), [(1, True), (2, True), (2, False)])
@pytest.mark.parametrize("arrives", [True, False], ids=["reply lost", "request lost"])
def test_a_write_retried_across_an_upgrade_takes_effect_once(
    start: Start, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, groups: int, atomic: bool, arrives: bool
) -> None:
    nodes = cluster(released(PREVIOUS, start, tmp_path), 1)
    keys = [f"k/{number}" for number in range(12)]

    def upgrade() -> None:
        assert [bob.get(key) for key in keys] == ["alice" if arrives else None] * len(keys)
        bob.set(keys[0], "bob")
        assert nodes[0].end() == 0
        nodes[0] = start("n1", rest=nodes[0].ready["rest"])
        eventually(lambda: nodes[0].ask("GET", "/status").json["feature_level"], USUAL)
        assert bob.get(keys[0]) == "bob"

    def lose_first_request(send: Send, exchanges: list[Exchange]) -> None:
        if send.request.method == "POST":
            monkeypatch.setattr(alice._pool, "begin", begin)
            force_setattr(send.request, "path", "/nowhere")
        begin(send, exchanges)

    with timeless(nodes[0]) as alice, Client(nodes[0].ready["rest"], timeout=PATIENCE_S) as bob:
        if groups > 1:
            bob.set_shards(groups=groups)
            kept_data.settle(bob)
        begin = alice._pool.begin
        if not arrives:
            monkeypatch.setattr(alice._pool, "begin", lose_first_request)
        lose_first_reply(alice, upgrade, monkeypatch)
        answers = alice.batch([Set(key, "alice") for key in keys], atomic=atomic)
        assert [answer.val for answer in answers] == ["alice"] * len(keys)
        assert [bob.get(key) for key in keys] == ["bob" if arrives else "alice"] + ["alice"] * (len(keys) - 1)
