"""The recorded clients beside a load, against stores in memory that keep their word or lie."""

import asyncio
import threading
from unittest.mock import MagicMock

import pytest
from dkv_harness.checker import checker
from dkv_harness.history.events import Event, EventType
from dkv_harness.history.records import Validity
from dkv_harness.interfaces import NotApplied, Version
from dkv_harness.load.counters.window import Window
from dkv_harness.load.events import batched_history, recorded_clients
from dkv_harness.load.options.flags import Plan

from tests.loadtests.ledgers import verdict_of


class Store:
    """It serves 200 operations. Then the test ends, and it does what its ``flaw`` says."""

    node = "n1"

    def __init__(self, flaw: str) -> None:
        self.flaw, self.values, self.operations, self.is_over = flaw, dict[str, str](), 0, threading.Event()

    async def read(self, key: str) -> Version:
        if self.is_over.is_set() and self.flaw == "is down":
            raise NotApplied("UNREACHABLE")
        return Version(self.values.get(key), self.operations)

    async def write(self, key: str, value: str) -> Version:
        self.values[key], self.operations = value, self.operations + 1
        if self.operations == 200:
            if self.flaw == "loses its oldest key":
                del self.values[next(iter(self.values))]
            self.is_over.set()
        return Version(value, self.operations)

    async def close(self) -> None:
        pass


@pytest.mark.parametrize(
    ("flaw", "validity", "code"),
    [("", Validity.VALID, 0), ("loses its oldest key", Validity.INVALID, 1), ("is down", Validity.UNKNOWN, 1)],
)
def test_a_run_that_lost_a_write_fails(
    flaw: str, validity: Validity, code: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(recorded_clients, "PAUSE_S", 0.001)
    if flaw == "is down":
        monkeypatch.setattr(recorded_clients, "UNREAD_S", 0.05)
    store = Store(flaw)
    check = asyncio.run(recorded_clients.record_and_judge(lambda _: store, lambda: store.is_over.wait(60))).check
    verdict = verdict_of(Plan(), Window(0), history=check)
    assert (check.validity, verdict.exit_code) == (validity, code)
    assert ("MISSED" in verdict.conclusion()[0]) is bool(code)


@pytest.mark.parametrize(("flaw", "validity"), [("", Validity.VALID), ("loses its oldest key", Validity.INVALID)])
def test_keys_in_compressed_history_batches_are_still_read_back_and_checked(flaw, validity, monkeypatch):
    monkeypatch.setattr(recorded_clients, "PAUSE_S", 0.001)
    monkeypatch.setattr(recorded_clients, "PROGRESS_S", 0)
    monkeypatch.setattr(batched_history, "KEYS_PER_BATCH", 4)
    store = Store(flaw)
    progress = []
    judging = recorded_clients.record_and_judge(lambda _: store, lambda: store.is_over.wait(60), progress.append)
    judged = asyncio.run(judging)
    assert judged.check.validity is validity
    if flaw:
        assert checker.check(judged.events, "register").refuted[0].key == judged.check.key
    else:
        assert f"none of {store.operations:,} acknowledged writes" in judged.check.sentence
        assert progress[-1] >= len(store.values)


def test_a_history_batch_is_compressed_only_after_all_its_operations_have_ended(monkeypatch):
    monkeypatch.setattr(batched_history, "KEYS_PER_BATCH", 1)
    history = batched_history.BatchedHistory("key-")
    events = [
        Event(process=number, type=kind, f="write", key=history.key_of(number), value=f"v{number}", time_s=number / 7)
        for kind in (EventType.INVOKE, EventType.OK)
        for number in reversed(range(15))
    ]
    for event in events:
        history.add(event)
    assert [*history.batches()] == [[each for each in events if each.key == f"key-{key}"] for key in range(3)]
    assert sorted(history._compressed) == [0, 1]


def test_the_timeout_for_the_verdict_restarts_at_each_progress_message(monkeypatch):
    judged = recorded_clients.unjudged("the last message")
    child = MagicMock()
    child.receive.side_effect = ["ready", 10, 20, judged]
    monkeypatch.setattr(recorded_clients, "ChildProcess", lambda *_: child)
    assert recorded_clients.RecordedClients(MagicMock(), "dkv", ()).verdict() is judged
    assert [call.args[1] for call in child.receive.call_args_list[1:]] == [recorded_clients.VERDICT_S] * 3
