"""The store workload against real nodes: dkv's answers mean to the checker what they mean to dkv."""

import asyncio
import random
import shlex
import sys
import time

import pytest
from dkv_harness.checker.checker import check
from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.cluster.configuration.spec import ClusterSpec
from dkv_harness.faults.plan.operations import draw_mix, operations
from dkv_harness.history.events import EventType
from dkv_harness.history.records import Validity
from dkv_harness.systems.clients.dkv_txn import TxnClient
from dkv_harness.systems.supervised.dkv import DkvSystem
from dkv_harness.workloads.operations import Known, perform
from dkv_harness.workloads.recorder import Recorder

from tests.zoo.trials import ROOT


async def history(path, mutant):
    """One client sends a fixed list of operations to one node, so the result does not depend on timing."""
    command = mutant and shlex.join([sys.executable, "-m", "tests.zoo.node", "--mutant", mutant, "serve"])
    system, events, rng = DkvSystem(RunDir(path), ClusterSpec(nodes=1, node_command=command)), [], random.Random(1)
    system.make_client = TxnClient
    try:
        await system.start()
        client, actor, known = system.client(60), Recorder(time.monotonic, [events.append]).actor(), Known()
        for operation in operations(rng, draw_mix(rng, "store"), 1, 400, 1):
            assert await perform(operation, "store", client, actor, known) is EventType.OK
        await client.close()
    finally:
        await system.stop()
    return events


@pytest.mark.slow
@pytest.mark.parametrize("mutant", [None, "txn-wrong-branch", "txn-compares-stale-state", "txn-else-without-delete"])
def test_the_store_workload_is_valid_on_real_nodes_and_invalid_with_a_mutant(mutant, tmp_path, monkeypatch):
    monkeypatch.chdir(ROOT)
    events = asyncio.run(history(tmp_path / "run", mutant))
    assert check(events, "store").validity is (Validity.INVALID if mutant else Validity.VALID)
