"""Three mutants of ``unlucky_moments`` are each found by one trial of the workload ``replies``.

Some mutants of the clients show that the other judges of ``replies`` can fail too. A slow machine makes a trial
inconclusive or moves its reply, and the test then runs it again.
"""

import asyncio
import itertools
import math
import shlex
import sys
import time
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
from dkv_harness.faults.plan.drawing import draw
from dkv_harness.faults.plan.plan import with_trial
from dkv_harness.history.records import Validity
from dkv_harness.workloads.owners.model.promises import CallPromise
from dkv_harness.workloads.owners.replies import bench
from dkv_harness.workloads.owners.replies.workload import Replies
from dkv_harness.workloads.side_client import RunContext

from tests.zoo.reply_trials import IN_NODE, MUTANTS, TRIALS

pytestmark = pytest.mark.plain

TRIES = 10
RUNS = itertools.count()


async def check_of(system, trial):
    plan, _ = draw(seed=1, duration_s=0.01, nodes=1, kinds=(), workload="replies", clients=1, rate=1)
    began_s = time.monotonic()
    replies = Replies(
        system,
        with_trial(plan, trial),
        lambda: time.monotonic() - began_s,
        is_sharded=False,
        clocks_right_until_s=math.inf,
        has_had_faults=lambda: False,
        folder=Path("runs/1"),
    )
    replies.prefix += f"{next(RUNS)}/"
    async with asyncio.TaskGroup() as group:
        context = RunContext(group, AsyncExitStack(), (), print)
        await replies.run(context)
        await replies.after_load(context)
        await replies.after_reads(context)
        await replies.stop()
    return replies.check()


@pytest.fixture(scope="module")
def system(dkv_cluster_factory):
    """The node's mutant acts only on a retried request for a lock, so the other trials can share the node."""
    node = shlex.join([sys.executable, "-m", "tests.zoo.node", "--mutant", IN_NODE, "serve"])
    with dkv_cluster_factory(n=1, node_command=node) as cluster:
        yield cluster._target.system


@pytest.mark.slow
@pytest.mark.breaks_connections
@pytest.mark.parametrize("name", TRIALS)
def test_a_trial_finds_its_mutant(name, system, monkeypatch):
    trial, promise = TRIALS[name]
    if promise is CallPromise.TIMEOUT:
        monkeypatch.setattr(bench, "HUNG_S", 0.3)
    with MUTANTS[name].applied():
        for _ in range(TRIES):
            check = asyncio.run(check_of(system, trial))
            if check.detail.get("promise") == promise:
                break
    assert check.detail.get("promise") == promise, check.sentence
    assert check.sentence.startswith(f"{trial.partition('/')[0]}, ")
    assert any("reply 1" in line for line in check.last_operations)
    assert check.last_operations[-1].endswith(f"dkv-harness chaos --replay runs/1 --reruns 10 --trial {trial}")


@pytest.mark.slow
def test_a_run_whose_trials_are_all_inconclusive_is_undecided(system):
    check = asyncio.run(check_of(system, "Client/set/99/cut"))
    assert check.validity is Validity.UNKNOWN
    assert check.detail == {"planned": 1, "tried": 1, "conclusive": 0, "cancelled": 0}
