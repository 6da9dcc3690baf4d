"""Real peers take every load that the benchmark has for them, and their own counters agree."""

import random
from collections.abc import Sequence
from pathlib import Path

import pytest
from dkv_harness.bench import fairness, matrix, run
from dkv_harness.bench.systems import lineup
from dkv_harness.bench.systems.lineup import Programs
from dkv_harness.bench.traffic import Values
from dkv_harness.errors import Refused
from dkv_harness.results.measurements import Cell
from dkv_harness.systems import registry
from dkv_harness.systems.nats import Nats

from tests.harness.command import PORT_OFFSET


def cell(operation: str, level: str = "", value_bytes: int = 16) -> Cell:
    return Cell(operation=operation, target="leader", connections=8, level=level, value_bytes=value_bytes, keys=200)


SET, GET = cell("set"), cell("get", "linearizable")
WIDE = (cell("batch-100"), cell("scan-100", "linearizable"), cell("txn-2"), cell("set", value_bytes=64 * matrix.KIB))


@pytest.mark.slow
@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("system", "cells"),
    [("etcd-grpc", (GET, *WIDE)), ("nats", (SET,)), ("zookeeper", (GET,))],
    ids=["etcd", "nats", "zk"],
)
async def test_competing_systems_serve_every_benchmark_load_and_report_matching_request_counts(
    system: str, cells: Sequence[Cell], tmp_path: Path
) -> None:
    """One node each. A NATS that is too old for a benchmark still speaks the protocol."""
    adapter = registry.find(system.removesuffix("-grpc"))()
    try:
        contender = lineup.TUNED[system](system, adapter, tmp_path / "nodes", 1, int(PORT_OFFSET))
    except Refused as refusal:
        pytest.skip(str(refusal))
    await contender.start()
    try:
        await contender.fill(SET.keys, Values(SET.value_bytes, random.Random(1)))
        leader = await contender.wait_settled(at_once=True)
        for each in cells:
            targets = contender.targets(each, leader)
            before = await contender.served(targets)
            counted = (await run.measure(contender, leader, each, random.Random(1), 0.05, 2)).counted
            after = await contender.served(targets)
            assert counted.completed >= 8 > counted.failed == 0, each
            assert before is not None
            assert after is not None
            assert fairness.disagreement(after - before, counted.replies, 2) == "", each
    finally:
        await contender.system.stop()


@pytest.mark.parametrize(
    ("against", "systems"),
    [("etcd", ("etcd-grpc", "etcd")), ("etcd-json", ("etcd",)), ("nats,etcd-grpc,etcd", ("nats", "etcd-grpc", "etcd"))],
)
def test_choosing_etcd_selects_both_its_json_and_grpc_variants(against: str, systems: tuple[str, ...]) -> None:
    assert lineup.chosen(against) == ("dkv", *systems)


@pytest.mark.parametrize(("release", "is_measured"), [("2.9.10", False), ("2.10.0", True)])
def test_a_nats_version_that_cannot_fsync_is_left_out_of_the_benchmark(
    release: str, is_measured: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Nats, "program", ("sh", "-c", f"echo nats-server: v{release}"))
    here, missing = lineup.present(("nats",), Programs())
    assert here == ("nats",) * is_measured
    assert ["NATS 2.9.10 cannot fsync" in sentence for sentence in missing] == [True] * (not is_measured)
