"""A write whose reply is lost while other clients fill the table of ids, at its real size."""

from __future__ import annotations

import signal
from collections.abc import Callable

import pytest

from dkv.client import Client, Set, UnknownOutcome
from dkv.client.protocol import Reply
from dkv.client.steps import Failed, Failure, Send
from dkv.kv.idempotency import IDS_MAX
from tests.system.processes import PATIENCE_S, Process, Start

pytestmark = pytest.mark.slow
BATCH = 1000


def lose_first_reply(client: Client, meanwhile: Callable[[], None], monkeypatch: pytest.MonkeyPatch) -> None:
    """The client's next write arrives, ``meanwhile`` runs, and then its connection breaks."""
    exchange, pending = client._pool.exchange, [meanwhile]

    def lossy(send: Send) -> Reply | Failed:
        outcome = exchange(send)
        if send.request.method == "POST" and pending:
            pending.pop()()
            return Failed(Failure.LOST, "connection reset")
        return outcome

    monkeypatch.setattr(client._pool, "exchange", lossy)


def timeless(node: Process) -> Client:
    """Its clock stands still, so neither the machine's speed nor a client's time decides anything here."""
    return Client(node.ready["rest"], timeout=PATIENCE_S, clock=lambda: 0.0)


def test_a_retry_beside_a_bulk_load_gets_its_first_answer(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    node, revisions = start("n1"), []
    with timeless(node) as alice, timeless(node) as bob:

        def meanwhile() -> None:
            revisions.append(bob.set("owner", "bob", cas=bob.get_row("owner").revision))
            for _ in range(IDS_MAX // BATCH + 5):
                bob.batch([Set(f"load/{number}", "v") for number in range(BATCH)])

        lose_first_reply(alice, meanwhile, monkeypatch)
        assert alice.set("owner", "alice") < revisions[0]
        assert bob.get("owner") == "bob"


def test_a_retry_whose_id_is_forgotten_ends_as_unknown_also_after_a_restart(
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
