"""Clients keep to their times, one thing at a time; late ones skip nothing, and what is left is counted."""

import asyncio

import msgspec
import pytest
from dkv_harness.faults.plan.plan import PlannedOperation
from dkv_harness.history.events import Event, EventType
from dkv_harness.interfaces import Client, NotApplied, Unknown, Version
from dkv_harness.workloads.by_hand import AsyncStoreClient, StoreClient
from dkv_harness.workloads.clients import SHORT_TIMEOUT_S, Clients
from dkv_harness.workloads.large_writes import APART_S, KEY, TIMEOUT_S, press
from dkv_harness.workloads.node_reads import LastWrite, NodeReads
from dkv_harness.workloads.operations import Known
from dkv_harness.workloads.recorder import Recorder

from tests.harness.fake_system import FakeSystem
from tests.harness.virtual_time import run


class Slow:
    """Takes its time for everything."""

    node: str | None = "n1"

    def __init__(self, takes_s: float, closed: list[bool]) -> None:
        self.takes_s, self.closed = takes_s, closed

    async def read(self, key: str) -> Version:
        await asyncio.sleep(self.takes_s)
        return Version(None, 0)

    async def write(self, key: str, value: str) -> Version:
        await asyncio.sleep(self.takes_s)
        return Version(value, 1)

    async def cas(self, key: str, expected: Version, value: str) -> Version:
        return await self.write(key, value)

    async def delete(self, key: str) -> bool | None:
        await asyncio.sleep(self.takes_s)
        return None

    async def close(self) -> None:
        self.closed.append(True)


def worked(takes_s: float, operations: list[PlannedOperation], end_s: float) -> tuple[list[Event], Clients, list[bool]]:
    events: list[Event] = []
    closed: list[bool] = []

    async def body() -> Clients:
        recorder = Recorder(asyncio.get_running_loop().time, (events.append,))
        clients = Clients(recorder, "register", lambda _: Slow(takes_s, closed), 1.0, end_s)
        await clients.run(operations)
        return clients

    return events, run(body()), closed


def every(seconds: float, count: int, client: int = 0) -> list[PlannedOperation]:
    return [PlannedOperation(seconds * number, client, "write", "k", f"v{client}.{number}") for number in range(count)]


def test_operations_begin_at_their_scheduled_times() -> None:
    events, clients, closed = worked(0.01, every(1.0, 5), 10.0)
    assert [round(e.time_s, 6) for e in events if e.type is EventType.INVOKE] == [0.0, 1.0, 2.0, 3.0, 4.0]
    assert (clients.punctuality.begun, clients.punctuality.late, clients.punctuality.undone) == (5, 0, 0)
    assert closed == [True]


def test_a_client_that_is_behind_schedule_skips_no_operation() -> None:
    events, clients, _ = worked(1.0, every(0.5, 4), 100.0)
    assert [round(e.time_s, 6) for e in events if e.type is EventType.INVOKE] == [0.0, 1.0, 2.0, 3.0]
    assert clients.punctuality.late == 3
    assert clients.punctuality.latest_s == 1.5


def test_operations_not_begun_before_the_end_of_the_run_are_counted_as_undone() -> None:
    events, clients, _ = worked(1.0, every(0.1, 50), 3.0)
    assert clients.punctuality.begun == 3
    assert clients.punctuality.undone == 47
    assert len(events) == 6


def test_each_client_has_its_own_process_number_and_runs_one_operation_at_a_time() -> None:
    operations = sorted([*every(0.1, 20, 0), *every(0.1, 20, 1)], key=lambda operation: operation.time_s)
    events, _, closed = worked(0.15, operations, 100.0)
    assert {event.process for event in events} == {0, 1}
    assert closed == [True, True]
    for process in (0, 1):
        types = [event.type for event in events if event.process == process]
        assert types == [EventType.INVOKE, EventType.OK] * 20


def test_reading_a_list_of_keys_at_one_node_records_a_read_for_each_key() -> None:
    events: list[Event] = []

    async def body() -> list[str]:
        recorder = Recorder(asyncio.get_running_loop().time, (events.append,))
        reads = NodeReads(recorder, "register", lambda _: Slow(0.01, []), Known())
        return await reads.read("n1", ["a", "b"])

    assert run(body()) == []
    assert [event.key for event in events if event.type is EventType.OK] == ["a", "b"]


@pytest.mark.parametrize(("broken", "unread"), [("", ""), ("a", "a"), ("d", "def")])
def test_the_reads_at_the_end_of_a_run_continue_past_the_deadline_while_the_node_answers(
    broken: str, unread: str
) -> None:
    class Partly(Slow):
        async def read(self, key: str) -> Version:
            if key == broken:
                raise NotApplied("NO_LEADER")
            return await super().read(key)

    async def body() -> list[str]:
        now = asyncio.get_running_loop().time
        reads = NodeReads(Recorder(now, ()), "register", lambda _: Partly(1.0, []), Known())
        return await reads.read("n1", list("abcdef"), now() + 1.5)

    assert run(body()) == list(unread)


def test_every_third_client_has_a_short_timeout() -> None:
    patience: list[float] = []

    async def body() -> None:
        recorder = Recorder(asyncio.get_running_loop().time, ())

        def client(timeout_s: float) -> Slow:
            patience.append(timeout_s)
            return Slow(0.01, [])

        await Clients(recorder, "register", client, 2.0, 10.0).run([e for c in range(6) for e in every(0.1, 2, c)])

    run(body())
    assert sorted(patience) == [SHORT_TIMEOUT_S] * 2 + [2.0] * 4


def test_background_reads_cover_every_node_including_nodes_that_join_later() -> None:
    asked: list[str] = []
    nodes = ["n1", "n2"]

    async def body() -> None:
        recorder = Recorder(asyncio.get_running_loop().time, ())

        def client_at(node: str) -> Slow:
            asked.append(node)
            return Slow(0.01, [])

        reads = NodeReads(recorder, "register", client_at, Known())
        asyncio.get_running_loop().call_later(1.0, nodes.append, "n3")
        await reads.keep_reading(lambda: nodes, lambda: ["a", "b"], 3.0)
        assert 30 <= recorder.counts[EventType.OK] <= 60

    run(body())
    assert asked == ["n1", "n2", "n3"]


def test_an_acknowledged_write_wakes_every_waiter_once() -> None:
    async def body() -> tuple[list[float], str]:
        loop, news = asyncio.get_running_loop(), LastWrite()
        ok = Event(process=1, type=EventType.OK, f="write", key="k", value="v", time_s=0.0)
        loop.call_later(0.1, news, ok)
        loop.call_later(0.2, news, msgspec.structs.replace(ok, f="read", key="other"))
        began, woken = loop.time(), list[float]()

        async def wait() -> None:
            for _ in range(2):
                await news.wait(1.0)
                woken.append(round(loop.time() - began, 3))

        await asyncio.gather(wait(), wait())
        return woken, news.key

    assert run(body()) == ([0.1, 0.1, 1.1, 1.1], "k")


# Writes that nobody waits for: so many, so large, each by a client of its own, whatever becomes of them.


@pytest.mark.parametrize("end", [None, NotApplied("NO_LEADER"), Unknown("TIMEOUT")])
def test_a_write_burst_sends_the_requested_number_and_size_of_writes_despite_errors(end: Exception | None) -> None:
    sent: list[tuple[str, str]] = []
    closed: list[float] = []

    class OneWrite:
        async def write(self, key: str, value: str) -> Version:
            sent.append((key, value))
            if end is not None:
                raise end
            return Version(value, 1)

        async def close(self) -> None:
            closed.append(APART_S)

    def client(patience_s: float) -> Client:
        assert patience_s == TIMEOUT_S
        return OneWrite()  # type: ignore[return-value]

    run(press(client, 5, 1000))
    assert {key for key, _ in sent} == {KEY}
    assert [len(value) for _, value in sent] == [1000] * 5
    assert len({value for _, value in sent}) == 5
    assert len(closed) == 5


def by_hand(events: list[Event]) -> StoreClient:
    """The blocking client that a test gets from its cluster, here for a store in memory."""
    system = FakeSystem(1)
    run(system.start())
    return StoreClient(AsyncStoreClient(lambda: system.client(600.0), Recorder(lambda: 0.0, (events.append,))))


def test_a_blocking_cas_sets_the_key_only_if_it_has_the_expected_value() -> None:
    events: list[Event] = []
    with by_hand(events) as client:
        assert client.cas("k", None, "a") is True
        assert client.cas("k", "b", "c") is False
        assert client.cas("k", "a", "d") is True
        assert client.get("k") == "d"
    assert [(e.type, e.value) for e in events if e.f == "cas" and e.type is not EventType.INVOKE] == [
        (EventType.OK, [None, "a"]),
        (EventType.FAIL, ["b", "c"]),
        (EventType.OK, ["a", "d"]),
    ]


def test_a_blocking_delete_removes_the_key_and_tells_whether_it_existed() -> None:
    events: list[Event] = []
    with by_hand(events) as client:
        client.set("k", "a")
        assert client.delete("k") is True
        assert client.get("k") is None
        assert client.delete("k") is False
    assert [e.value for e in events if e.f == "delete" and e.type is EventType.OK] == [True, False]
