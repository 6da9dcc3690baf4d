"""Three mutants of ``unlucky_moments`` are each found by one trial of the workload ``replies``.

Some mutants of the clients show that the other judges of ``replies`` can fail too. A slow machine makes a trial
inconclusive or moves its reply, and the test then runs it again.
"""

from __future__ import annotations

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
from dkv_harness.workloads.owners.model.promises import Promise, ServicePromise
from dkv_harness.workloads.owners.replies.workload import Replies
from dkv_harness.workloads.side_client import RunContext

from dkv.client.locking.locks import Tenure
from tests.zoo.clients import CLIENTS
from tests.zoo.mutant import Mutant, edit
from tests.zoo.unlucky_moments import UNLUCKY_MOMENTS

pytestmark = pytest.mark.plain

TRIES = 10
IN_NODE = "retry-gets-successors-grant"
STALE_GRANT = Mutant(
    "stale-grant-is-used",
    "A block begins with a grant that has expired on its way.",
    (edit(Tenure, "_asking", (" or not self._is_fresh():", ":")),),
)
MUTANTS = UNLUCKY_MOMENTS | CLIENTS | {STALE_GRANT.name: STALE_GRANT}
TRIALS = {
    IN_NODE: ("AsyncClient/lock-holder/1/lost/2.5s", Promise.FENCING),
    "late-reply-goes-to-next-call": ("AsyncClient/shared/6/late/3.5s", Promise.CLIENT_CALLS),
    "mirror-resumes-inside-batch": ("Client/mirror/5/cut", ServicePromise.MIRROR_STATES),
    "held-during-outage": ("Client/lock-holder/2/late/2.5s", ServicePromise.ONE_HOLDER),
    STALE_GRANT.name: ("AsyncClient/lock-holder/1/late/2.5s", Promise.CLIENT_LOCKS),
    "campaign-drops-label": ("AsyncClient/leader", ServicePromise.LEADER),
    "incr-adds-one": ("Client/counter/2/cut", Promise.IDS),
}
"""The trial that finds each mutant, and the promise that it sees broken."""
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
def test_a_trial_finds_its_mutant(name, system):
    trial, promise = TRIALS[name]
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
    assert (check.validity, check.detail) == (Validity.UNKNOWN, {"planned": 1, "tried": 1, "conclusive": 0})
