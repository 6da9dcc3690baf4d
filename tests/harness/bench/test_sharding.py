"""The benchmark of sharding counts what happened, and its summary tells it."""

import asyncio
import re
from pathlib import Path
from typing import Any

import pytest
from dkv_harness.bench import summary
from dkv_harness.bench.sharding import percentile_ms
from dkv_harness.bench.systems import sharded_nodes
from dkv_harness.cluster.processes.builds import part
from dkv_harness.generators.routed_load import RoutedLoad
from dkv_harness.results import recording
from dkv_harness.results.measurements import Figure
from dkv_harness.results.wording import ONE_GROUP, SIX_OF_3

from tests import results_index
from tests.dkv.client.conftest import Answer, ScriptedNode


@pytest.mark.asyncio
async def test_the_load_generator_follows_redirects_and_counts_other_errors_as_failures() -> None:
    old, new = ScriptedNode(), ScriptedNode()
    old.script = [
        Answer(),
        Answer(307, {"error": "", "code": "NOT_LEADER", "leader": {"id": "n2", "rest": new.address}}),
    ]
    new.script = [Answer(), Answer(503, {"error": "", "code": "BUSY"}), Answer(cut_to=0), Answer()]
    generator = RoutedLoad([(1, b"GET / HTTP/1.1\r\n\r\n")], [old.address] * 2)
    await generator.start(1)
    try:
        await asyncio.to_thread(new.wait_for_requests, 5)
    finally:
        await generator.stop()
        await asyncio.gather(asyncio.to_thread(old.stop), asyncio.to_thread(new.stop))
    counts = generator.counts
    assert len(old.seen) == 2, "a greeting, and the request that is redirected"
    assert counts.failures == {"BUSY": 1, "UNREACHABLE": 1}
    assert counts.answered_by == {new.address: len(new.seen) - 2}
    assert generator.replies == len(new.seen) - 1
    assert counts.longest_s[:2] == [0, max(counts.latencies_s)]


def table(*groups: str, epoch: int = 1) -> dict[str, Any]:
    """Each letter is a replica, and the first one leads."""
    rows = [{"id": id, "replicas": each, "leader": {"id": each[0]}, "slots": id} for id, each in enumerate(groups, 1)]
    return {"groups": rows, "epochs": [1, epoch]}


def test_the_imbalance_measure_includes_nodes_without_replicas_or_leaderships() -> None:
    assert sharded_nodes.unevenness(table("abc", "ab", "ab"), "abc") == {"slots": 2, "replicas": 2, "leaderships": 3}


def test_moves_to_a_new_node_are_counted_separately_from_unnecessary_moves() -> None:
    before = table("abc", "ab", "bc")
    assert sharded_nodes.moves(before, table("abcd", "da", "bc"), "d") == {"replicas": 1, "leaderships": 1, "others": 0}
    assert sharded_nodes.moves(before, table("abcd", "da", "ac", epoch=2), "d")["others"] == 3


def test_percentiles_round_up() -> None:
    assert [percentile_ms(range(1, count + 1), 99) for count in (1, 64, 200)] == [1e3, 64e3, 198e3]


@pytest.mark.slow
def test_the_sharding_summary_compares_results_with_a_single_group_cluster(tmp_path: Path) -> None:
    manifest = {**part(["x"]), "ended": "interrupted", "matrix": "shards"}
    files = recording.RunFiles(tmp_path / "run", manifest)
    for system, name, values in (
        (ONE_GROUP, "cpu-64", (100, 100, 100)),
        (SIX_OF_3, "cpu-64", (50, 60, 90, 1)),
        (ONE_GROUP, "rate-64", (10,)),
        (SIX_OF_3, "rate-64", (10,)),
        (SIX_OF_3, "moving-errors", (0, 0, 1)),
        (ONE_GROUP, "shared-rate", (10,)),
    ):
        for number, value in enumerate(values):
            files.figure(Figure(system=system, name=name, round=number, value=value, unit="", nodes=5))
    summary.write(files.path)
    page = (files.path / "summary.md").read_text()
    assert re.search(r"\| 6 groups of 3 \| 4 \| 55.0 \| 90.0 \| 1.00–90.0 \| 1.67 \[", page)
    assert "| errors while 64 slots move, 5 nodes | 6 groups of 3 | 3 | 0 | 1.00 | 0–1.00 |" in page
    assert "Growth is measured with 16% of a core for each node" in page
    assert "in turn: 4 measurements." in results_index.index(tmp_path)
    assert SIX_OF_3 in (files.path / "plots" / "cpu.svg").read_text()
    assert sorted(path.name for path in (files.path / "plots").iterdir()) == ["cpu.svg", "growth.svg"]
