"""Transactions of adapters: what the workloads find, what an error says of the outcome, and the real systems."""

import sys
from contextlib import closing
from pathlib import Path
from typing import Any

import psutil
import pytest
from dkv_harness.errors import Refused, UsageError
from dkv_harness.experiment import checks
from dkv_harness.experiment.target import adapter_for, promise_for
from dkv_harness.history.events import Event, EventType
from dkv_harness.systems import Conflict, Mismatch, Node, NotApplied, Transaction, Unknown, Version, registry
from dkv_harness.systems.clients.adapted_client import AdaptedClient

from tests.harness.command import PORT_OFFSET, Harness
from tests.harness.systems.memory_store import Memory, MemoryTransaction, judged
from tests.harness.systems.real_nodes import PATIENCE_S, is_gone, one_node
from tests.harness.virtual_time import run
from tests.waiting import until

NO_DRIVER = "no asyncpg: the extra postgresql has it"


@pytest.mark.parametrize(
    ("workload", "bug", "promise", "told"),
    [
        ("list-append", "", "linearizable", "nothing wrong"),
        ("bank", "", "linearizable", "nothing wrong"),
        ("txn", "", "linearizable", "nothing wrong"),
        ("list-append", "checks only writes", "linearizable", "linearizability: "),
        ("list-append", "checks only writes", "serializable", "serializable: G2-item"),
        ("list-append", "checks only writes", "snapshot-isolation", "nothing wrong"),
        ("list-append", "no snapshot", "snapshot-isolation", "snapshot-isolation: G-single"),
        ("list-append", "no snapshot", "read-committed", "nothing wrong"),
        ("list-append", "loses last appends", "serializable", "was acknowledged and is missing in the final read"),
        ("bank", "no snapshot", "snapshot-isolation", "snapshot-isolation: "),
        ("txn", "no snapshot", "serializable", "serializable: garbage read"),
    ],
)
@pytest.mark.slow
def test_a_transaction_run_is_judged_against_the_promised_isolation_level(
    workload: str, bug: str, promise: str, told: str, tmp_path: Path
) -> None:
    verdict = judged(tmp_path, workload, [bug], promise)
    assert told in verdict.sentence
    assert verdict.validity == ("valid" if told == "nothing wrong" else "invalid")


@pytest.mark.parametrize(
    ("method", "error", "outcome", "calls"),
    [
        ("write", ConnectionResetError(), NotApplied, 1),
        ("commit", ConnectionResetError(), Unknown, 1),
        ("commit", Conflict(), Conflict, 1),
        ("commit", NotApplied("BUSY"), str, 2),
    ],
)
def test_only_an_error_in_the_commit_gives_a_transaction_an_unknown_outcome(
    method: str, error: Exception, outcome: type, calls: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    called = []

    async def failing_once(*_: object) -> None:
        called.append(method)
        if len(called) == 1:
            raise error

    async def body(transaction: Transaction) -> str:
        await transaction.write("k", "v")
        return "done"

    monkeypatch.setattr(MemoryTransaction, method, failing_once)
    nodes = [Node(1, "nowhere", 0)]
    try:
        result: Any = run(AdaptedClient(Memory(), nodes, nodes, 5.0).in_transaction(body))
    except (NotApplied, Unknown) as raised:
        result = raised
    assert (type(result), len(called)) == (outcome, calls)


def test_a_run_with_only_read_only_transactions_reports_that_only_reads_succeeded() -> None:
    events = [Event(process=0, type=EventType.OK, f="txn", value=[["r", "k", []]])] * 20
    assert "only reads succeeded" in checks.worked(events, 20, 20).sentence


@pytest.mark.parametrize(
    ("workload", "level", "asked", "told"),
    [
        ("list-append", "serializable", None, "serializable"),
        ("list-append", "repeatable-read", None, "snapshot-isolation"),
        ("list-append", "read-committed", None, "read-committed"),
        ("register", "read-committed", None, "linearizable"),
        ("bank", "read-committed", "serializable", "serializable"),
        ("bank", "read-committed", None, "read-committed promises nothing that the workload bank could check"),
        ("register", "serializable", "serializable", "--promise is for the workloads txn, bank, list-append"),
    ],
)
def test_the_isolation_setting_of_postgresql_selects_the_guarantee_to_check(
    workload: str, level: str, asked: str | None, told: str
) -> None:
    pytest.importorskip("asyncpg", reason=NO_DRIVER)
    try:
        found = str(promise_for(workload, registry.find("postgresql")(settings={"isolation": level}), asked))
    except UsageError as error:
        found = str(error)
    assert found.startswith(told)


def test_postgresql_is_refused_with_an_invalid_isolation_level_or_without_asyncpg(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    pytest.importorskip("asyncpg", reason=NO_DRIVER)
    with pytest.raises(UsageError, match="isolation must be one of serializable, repeatable-read, read-committed"):
        adapter_for("postgresql", "bank", "sh", {"isolation": "snapshot"})
    with pytest.raises(UsageError, match="at most 1 node, and 3 were asked for"):
        registry.check_count("postgresql", registry.find("postgresql"), 3)
    monkeypatch.delitem(sys.modules, "dkv_harness.systems.postgresql")
    monkeypatch.delattr("dkv_harness.systems.postgresql", raising=False)
    monkeypatch.setitem(sys.modules, "asyncpg", None)
    with pytest.raises(Refused, match=r"needs the library asyncpg: run `pip install '.\[postgresql\]'`"):
        registry.find("postgresql")


async def allows_write_skew(system: Any, keys: str) -> bool:
    """Two transactions each read the key that the other appends to."""
    first, second = [await system.adapter.connect(system.layout[0], system.layout) for _ in keys]
    with closing(first), closing(second):
        one, other = await first.begin(), await second.begin()
        assert [await one.read(keys[0]), await other.read(keys[1])] == [None, None]
        await one.append(keys[1], "1")
        await one.append(keys[1], "2")
        await other.append(keys[0], "3")
        assert await one.read(keys[1]) == "12"
        await one.commit()
        try:
            assert await other.read(keys[1]) is None, "it reads from its snapshot"
            await other.commit()
        except Conflict:
            assert [(await second.read(key)).value for key in keys] == [None, "12"], "the connection is still of use"
            return False
        return True


@pytest.mark.slow
@pytest.mark.asyncio
async def test_etcd_transactions_do_not_allow_write_skew(tmp_path: Path) -> None:
    async with one_node("etcd", tmp_path) as system:
        assert not await allows_write_skew(system, "ab")


@pytest.mark.slow
@pytest.mark.asyncio
async def test_postgresql_applies_its_isolation_level_and_keeps_data_across_a_kill(tmp_path: Path) -> None:
    async with one_node("postgresql", tmp_path) as system:
        assert not await allows_write_skew(system, "ab")
        system.adapter.settings["isolation"] = "repeatable-read"
        assert await allows_write_skew(system, "cd")
        client = system.client(PATIENCE_S)
        first = await client.cas("k", Version(None), "één")
        for stale in (Version(None), Version("other")):
            with pytest.raises(Mismatch):
                await client.cas("k", stale, "2")
        assert await client.cas("k", first, "2") == await client.read("k")
        assert [await client.delete("a"), await client.delete("b")] == [False, True]
        await client.close()
        # Its processes each have a session of their own, and must all feel a fault.
        await system.pause(["n1"])
        processes = psutil.Process(system.facts("n1")["pid"]).children(recursive=True)
        assert len(processes) > 3
        await until(lambda: all(is_gone(each) or each.status() == psutil.STATUS_STOPPED for each in processes))
        await system.kill(["n1"])
        await until(lambda: all(map(is_gone, processes)))
        await system.launch(["n1"])
        assert await client.read("k") == Version("2")
        await client.close()
    assert system.adapter.version()[-1].isdigit()


@pytest.mark.slow
def test_the_list_append_workload_passes_on_dkv_from_the_command_line(tmp_path: Path) -> None:
    flags = f"--workload list-append --promise serializable --nodes 1 --faults none --port-offset {PORT_OFFSET}"
    flags += " --network hook --time 3 --rate 30 --seed 1 --backups 0"
    done = Harness(tmp_path).run("-o", "json", "chaos", *flags.split(), "--out", str(tmp_path / "run"))
    assert done.code == 0, done.out + done.err
    assert "serializable" in [check["name"] for check in done.last["checks"]]
    assert Harness(tmp_path).run("check", str(tmp_path / "run")).code == 0, "dkv's are linearizable, too"
