"""The recorded clients beside a load, against stores in memory that keep their word or lie."""

import asyncio
import threading

import pytest
from dkv_harness.history.records import Validity
from dkv_harness.interfaces import NotApplied, Version
from dkv_harness.load.counters.window import Window
from dkv_harness.load.events import recorded_clients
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
def test_a_run_that_lost_a_write_is_red(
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
