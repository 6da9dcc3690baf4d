"""``bench --matrix events``: the common policy, the load, the tables of medians, and one real run."""

import asyncio
import dataclasses
import json
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from random import Random

import pytest
import pytest_asyncio
from dkv_harness.bench import summary
from dkv_harness.bench.events import policy, rounds, steady_load, tables
from dkv_harness.bench.events.policy import CommonPolicy
from dkv_harness.cluster.floods.flood import Tally
from dkv_harness.compare import comparison
from dkv_harness.interfaces import NotApplied, Unknown, Version
from dkv_harness.results import recording
from dkv_harness.results.event_costs import costs
from dkv_harness.results.event_result import EventWindow
from dkv_harness.results.kept_events import EventRow, kept_rows
from dkv_harness.results.measurements import EventList
from dkv_harness.results.recording import Recording, RunFiles
from dkv_harness.results.request_log import Request
from dkv_harness.systems.adapter import Connection, Node

from tests.harness.command import PORT_OFFSET, Harness
from tests.system.processes import Process


class Store:
    """Three nodes in memory. A node whose number is in ``silent`` never answers, one in ``refusing`` refuses."""

    def __init__(self) -> None:
        self.silent, self.refusing, self.reads = set[int](), set[int](), Counter[int]()
        self.wakes = asyncio.Event()
        self.connections: list[StoreConnection] = []
        self.policy = CommonPolicy([Node(number, "", 0) for number in (1, 2, 3)], self.connect)

    async def connect(self, node: Node) -> Connection:
        self.connections.append(StoreConnection(self, node.number))
        return self.connections[-1]

    async def read(self, times: int = 1) -> None:
        for _ in range(times):
            await self.policy.do(lambda connection: connection.read("k"), is_write=False)


class StoreConnection(Connection):
    def __init__(self, store: Store, number: int) -> None:
        self._store, self._number, self.is_closed = store, number, False

    async def read(self, key: str) -> Version:
        self._store.reads[self._number] += 1
        return await self.write(key, "")

    async def write(self, key: str, value: str) -> Version:
        assert not self.is_closed
        if self._number in self._store.silent:
            await self._store.wakes.wait()
        if self._number in self._store.refusing:
            raise NotApplied("NO_LEADER")
        return Version(value)

    def close(self) -> None:
        self.is_closed = True


@pytest_asyncio.fixture
async def store(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Store]:
    monkeypatch.setattr(policy, "ATTEMPT_S", 0.5)
    made = Store()
    await made.policy.open()
    yield made
    await made.policy.close()
    assert all(connection.is_closed for connection in made.connections)


@pytest.mark.asyncio
async def test_reads_are_spread_evenly_over_healthy_nodes(store: Store) -> None:
    await store.read(300)
    assert (store.reads, len(store.connections)) == ({1: 100, 2: 100, 3: 100}, 3 * policy.CONNECTIONS_MIN)


@pytest.mark.asyncio
async def test_reads_interleaved_with_writes_are_spread_evenly_over_two_healthy_nodes(store: Store) -> None:
    store.refusing.add(3)
    await store.read(3)
    store.reads.clear()
    for _ in range(10):
        await store.policy.do(lambda connection: connection.write("k", "v"), is_write=True)
        await store.read()
    assert store.reads == {1: 5, 2: 5}


@pytest.mark.asyncio
async def test_a_node_that_joins_gets_requests_once_it_serves(store: Store) -> None:
    store.refusing.add(4)
    store.policy.add(Node(4, "", 0))
    await asyncio.sleep(2 * policy.PROBE_EVERY_S)
    await store.read(12)
    assert store.reads[4] == 0
    store.refusing.clear()
    async with asyncio.timeout(30):
        while not store.reads[4]:
            await asyncio.sleep(0.01)
            await store.read()


@pytest.mark.parametrize("fault", ["silent", "refusing"])
@pytest.mark.asyncio
@pytest.mark.slow
async def test_a_failed_node_gets_no_request_until_it_answers_a_probe(store: Store, fault: str) -> None:
    getattr(store, fault).add(2)
    await store.read(10)
    await asyncio.sleep(3 * policy.PROBE_EVERY_S)
    await store.read(10)
    assert (store.reads[2], store.reads.total()) == (1, 21)
    getattr(store, fault).clear()
    async with asyncio.timeout(30):
        while store.reads[2] == 1:
            await asyncio.sleep(0.01)
            await store.read()


@pytest.mark.asyncio
async def test_a_request_refused_by_all_nodes_waits_until_one_node_recovers(store: Store) -> None:
    store.refusing |= {1, 2, 3}
    request = asyncio.create_task(store.read())
    await asyncio.sleep(2 * policy.PROBE_EVERY_S)
    assert not request.done()
    store.refusing.remove(3)
    await request
    assert store.reads == {1: 1, 2: 1, 3: 2}


@pytest.mark.asyncio
async def test_a_request_that_all_nodes_refuse_times_out_with_the_last_error(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(policy, "TIMEOUT_S", 0.1)
    store.refusing |= {1, 2, 3}
    with pytest.raises(Unknown, match="NO_LEADER"):
        await store.read()


@pytest.mark.asyncio
async def test_requests_are_sent_on_schedule_even_if_earlier_ones_are_unanswered() -> None:
    enough, begun = asyncio.Event(), list[bool]()

    async def send(key: str, is_write: bool) -> None:
        begun.append(is_write)
        if len(begun) >= 60:
            enough.set()
        await enough.wait()
        if not is_write:
            raise Unknown("TIMEOUT")

    requests = sorted(await steady_load.offer(send, enough.wait()))
    assert len(requests) == len(begun) >= 60
    assert [(each.is_write, each.code) for each in requests[:60]] == [(True, ""), (False, "TIMEOUT")] * 30
    assert requests[59].began_s - requests[0].began_s == pytest.approx(59 / 600, abs=1e-5)
    assert requests[0].took_s > 0.098, "the first request waited for the sixtieth"


@pytest.mark.asyncio
async def test_a_late_answer_does_not_cause_the_connection_to_be_closed(store: Store) -> None:
    store.silent.add(1)
    await store.read()
    store.wakes.set()
    await store.read(3)
    assert not any(connection.is_closed for connection in store.connections)


def test_slow_requests_during_the_fault_free_period_add_a_caveat_to_the_report() -> None:
    rows = round_of("dkv", 1, 4.0)
    assert not list(tables.EventTable(LISTED, rows).caveats())
    rows[0] = replace(rows[0], cost=replace(rows[0].cost, slow_per_cent=70.0))
    assert "70 % of the quiet window's" in next(tables.EventTable(LISTED, rows).caveats())


def test_the_chosen_client_variants_and_systems_determine_the_table_columns() -> None:
    peers = ("dkv", "etcd-grpc", "etcd", "nats")
    assert rounds.chosen("Client, common", peers) == ("dkv Client", "dkv", "etcd", "nats")
    assert rounds.chosen("none", peers) == ("etcd", "nats")


LISTED = EventList("mine", ("kill leader", "transfer"), 4.0, False, True)


def round_of(system: str, number: int, stall_s: float) -> list[EventRow]:
    """One set of the kill's window takes ``stall_s``; all other requests take 2 ms. Only dkv has a transfer."""
    requests = [Request(100 + at / 100, stall_s if at == 500 else 0.002, at % 2 == 0, "") for at in range(1200)]
    windows = [EventWindow(name, at, at, at + 4) for name, at in (("quiet", 100), ("kill leader", 104))]
    windows.append(EventWindow("transfer", 108, 108, 112, left_out="" if system == "dkv" else "it has none"))
    return kept_rows(LISTED, system, number, costs(requests, windows), 100)


@pytest.mark.slow
def test_the_events_summary_shows_medians_and_lists_the_omitted_measurements(tmp_path: Path) -> None:
    files = RunFiles(tmp_path, {"git": ""})
    for number, stall_s in enumerate((0.9, 0.1, 0.2), 1):
        files.events(round_of("dkv", number, stall_s))
    files = RunFiles(tmp_path, {"git": ""}, recording.read(tmp_path))
    assert files.taken_events == {(LISTED, "dkv", number) for number in (1, 2, 3)}
    files.events(round_of("nats", 1, 4.0))
    summary.write(tmp_path)
    page = (tmp_path / "summary.md").read_text()
    assert "| kill leader | 200; 2 | 4,000; 2 |\n| transfer | 2; 2 | left out |" in page
    assert "Rounds: dkv 3, NATS 1. All data is on FUSE disks" in page
    assert "Left out for NATS: `transfer` (it has none)." in page
    assert "Longest stall in ms: dkv 200, NATS 4,000" in page
    assert "kill leader" in (tmp_path / "plots" / "events-1-stalls.svg").read_text()
    kill = json.loads((tmp_path / "summary.json").read_text())["events"][2]
    assert (kill["command"], kill["system"], kill["writes"]["stall_ms"]) == ("kill leader", "dkv", 200)


@pytest.mark.slow
def test_the_summary_shows_the_median_throughput_of_an_injected_request_flood(tmp_path: Path) -> None:
    files, listed = RunFiles(tmp_path, {"git": ""}), EventList("mine", ("flood values",), 4.0, False, False)
    for number, per_s in enumerate((90, 10, 20), 1):
        tally = Tally("values", 64, 4, 4 * per_s, per_s, {"BUSY": 5, "TIMEOUT": 2}, 2)
        windows = [EventWindow("quiet", 1, 1, 5), EventWindow("flood values", 5, 5, 9, floods=(tally,))]
        rows = costs([Request(at, 0.002, True, "") for at in range(9)], windows)
        files.events(kept_rows(listed, "dkv", number, rows, 1))
    summary.write(tmp_path)
    assert "| flood values | 20; 7; 2 |" in (tmp_path / "summary.md").read_text()
    assert json.loads((tmp_path / "summary.json").read_text())["events"][1]["flood"]["per_s"] == 20


def test_rounds_measured_under_different_conditions_are_shown_in_separate_tables() -> None:
    other = EventList("mine", LISTED.commands, 4.0, False, False)
    rows = round_of("dkv", 1, 0.1)
    rows += [EventRow(other, "dkv", 1, row.number, row.cost) for row in rows]
    assert [table.listed for table in tables.tables_of(rows)] == [LISTED, other]


@pytest.mark.parametrize(("system", "stall_s", "code"), [("dkv", 0.3, 0), ("dkv", 1.0, 1), ("dkv Client", 1.0, 1)])
def test_compare_reports_a_regression_if_an_event_causes_a_much_longer_stall_than_before(
    system: str, stall_s: float, code: int
) -> None:
    a, b = (Recording("run", {}, (), (), tuple(round_of(system, 1, each_s))) for each_s in (0.2, stall_s))
    assert comparison.compare(a, b, Random(1)).exit_code == code


@pytest.mark.slow
def test_a_real_benchmark_run_shows_an_injected_stall_for_every_client(harness: Harness, tmp_path: Path) -> None:
    """All nodes stand still for a window of a second, so every client must show a stall of about that length."""
    out, harness = tmp_path / "result", dataclasses.replace(harness, timeout_s=2 * harness.timeout_s)
    run = ("bench", "--matrix", "events", "--events", "pause all; resume all", "--seconds", "1", "--rounds", "1")
    for words in (("--out", str(out), "--clients", "common"), ("--into", str(out), "--clients", "common,AsyncClient")):
        done = harness.run(*run, "--against", "none", "--port-offset", PORT_OFFSET, *words)
        assert done.code == 0, done.out + done.err
    assert "skipping 1 of 2 rounds" in done.out
    (table,) = tables.tables_of(recording.read(out).events)
    assert (table.systems, len(table.rows)) == (["dkv", "dkv AsyncClient"], 6)
    assert all((table.median(1, system, "stall_ms") or 0) > 900 for system in table.systems)
    assert not list((out / "nodes").iterdir())


@pytest.mark.slow
@pytest.mark.asyncio
async def test_the_blocking_client_sends_sets_and_gets(tmp_path: Path) -> None:
    """Not at the load's rate: a starved machine never catches up with hundreds of threads."""
    with closing(Process(tmp_path, "n1")) as node:
        host, port = node.wait_ready().ready["rest"].split(":")
        job = steady_load.Job("dkv", [Node(1, host, int(port))], steady_load.Via.CLIENT, 0.0)
        async with steady_load._sender(job, []) as send:
            await send("k", True)
            assert await send("k", False) == steady_load.VALUE
