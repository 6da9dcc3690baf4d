"""How the trials of ``replies`` end, and the verdict that follows. The client is a fake, and the time is virtual."""

import asyncio
import math
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
from dkv_harness.cluster.access.exchange import ANONYMOUS
from dkv_harness.faults.plan.drawing import draw
from dkv_harness.faults.plan.plan import with_trial
from dkv_harness.history.records import Validity
from dkv_harness.workloads.owners import scripted
from dkv_harness.workloads.owners.model.promises import CallPromise, Promise
from dkv_harness.workloads.owners.replies import judges, workload
from dkv_harness.workloads.owners.replies.trials import Program
from dkv_harness.workloads.owners.scripts.either_client import EitherClient, OpenCall
from dkv_harness.workloads.side_client import RunContext

from dkv.client import AsyncClient
from tests.harness.virtual_time import run


class FakeClient(AsyncClient):
    def __init__(self):
        pass

    async def get(self, seconds):
        await asyncio.sleep(seconds)

    async def set(self):
        return "no revision"

    async def delete(self):
        raise KeyError("lost")

    async def close(self):
        pass

    @asynccontextmanager
    async def block(self, entry_s, exit_s):
        await asyncio.sleep(entry_s)
        try:
            yield
        finally:
            await asyncio.sleep(exit_s)


def calling(method, *arguments):
    async def program(bench):
        await bench.attempt(bench.client.call(bench.session, getattr(bench.client.api, method), *arguments))

    return program


def in_block(entry_s=0.0, stay_s=0.0, exit_s=0.0):
    async def program(bench):
        async with bench.client.entered(bench.client.api.block(entry_s, exit_s)):
            await asyncio.sleep(stay_s)

    return program


async def objects_when_cancelled(bench):
    try:
        await asyncio.sleep(math.inf)
    finally:
        bench.expect_that(Promise.FENCING, False, "it saw a half-ended trial")


@pytest.fixture
def replies(monkeypatch):
    """Return a function that runs the workload with one program, and returns it with the time at which it ended."""

    @asynccontextmanager
    async def proxied(*_):
        yield EitherClient(FakeClient()), Mock()

    @asynccontextmanager
    async def cast_for(_):
        yield Mock(proxied=proxied)

    def clock():
        return asyncio.get_running_loop().time()

    async def body(program, limit_s, has_had_faults):
        plan, _ = draw(seed=1, duration_s=0.1, nodes=1, kinds=(), workload="replies", clients=1, rate=1)
        monkeypatch.setattr(workload, "PROGRAMS", {"own": Program("own", "a fake", program, ())})
        tested = workload.Replies(
            Mock(user=ANONYMOUS, addresses=lambda: {"n1": ""}),
            with_trial(plan, "AsyncClient/own"),
            clock,
            is_sharded=False,
            clocks_right_until_s=math.inf,
            has_had_faults=lambda: has_had_faults,
            folder=Path("run"),
        )
        async with asyncio.TaskGroup() as group:
            context = RunContext(group, AsyncExitStack(), (), Mock(), lambda: limit_s - clock())
            await tested.run(context)
            await tested.after_load(context)
        return tested, clock()

    def run_program(program, *, limit_s=math.inf, is_fast=True, has_had_faults=False):
        pulse = Mock(keep_beating=AsyncMock(), is_steady_since=lambda _: is_fast)
        monkeypatch.setattr(workload, "Pulse", lambda _: pulse)
        return run(body(program, limit_s, has_had_faults))

    monkeypatch.setattr(workload, "cast_for", cast_for)
    monkeypatch.setattr(scripted, "steady_s", clock)
    return run_program


@pytest.mark.parametrize(
    ("program", "promise", "words"),
    [
        (calling("get", math.inf), CallPromise.TIMEOUT, "FakeClient.get(inf,) was still open 10 s after its timeout"),
        (in_block(exit_s=math.inf), CallPromise.TIMEOUT, "leaving a block was still open"),
        (in_block(entry_s=math.inf), CallPromise.TIMEOUT, "entering a block was still open"),
        (calling("delete"), CallPromise.RESULTS, "FakeClient.delete raised KeyError('lost')"),
        (calling("set"), CallPromise.RESULTS, "set returned 'no revision'"),
    ],
)
def test_a_call_that_hangs_or_ends_against_the_manual_is_a_violation(replies, program, promise, words):
    check = replies(program)[0].check()
    assert (check.validity, check.detail["promise"]) == (Validity.INVALID, promise)
    assert words in check.sentence
    assert check.last_operations[-1].endswith("--trial AsyncClient/own")


@pytest.mark.parametrize(
    ("program", "options"),
    [
        (calling("get", 12.5), {}),
        (calling("get", 50), {"is_fast": False}),
        (in_block(stay_s=50), {}),
        (in_block(entry_s=25), {}),
        (in_block(entry_s=50), {"has_had_faults": True}),
    ],
    ids=["late", "slow machine", "long block", "slow watch", "watch during faults"],
)
def test_a_slow_call_that_returns_is_no_violation(replies, program, options):
    assert replies(program, **options)[0].check().validity is Validity.VALID


@pytest.mark.parametrize(
    ("program", "options", "may_hang"),
    [
        (calling("get", math.inf), {"is_fast": False}, True),
        (calling("get", math.inf), {"limit_s": 12}, True),
        (calling("get", math.inf), {"limit_s": 8}, False),
        (in_block(stay_s=math.inf), {}, False),
        (in_block(stay_s=math.inf, exit_s=math.inf), {}, False),
        (objects_when_cancelled, {}, False),
    ],
)
def test_a_cancelled_trial_is_counted_and_a_call_past_its_timeout_is_named(replies, program, options, may_hang):
    tested, _ = replies(program, **options)
    check = tested.check()
    assert check.validity is Validity.UNKNOWN
    assert check.detail == {"planned": 1, "tried": 0, "conclusive": 0, "cancelled": 1}
    assert tested.exercised().programs == {"own": check.detail}
    assert not tested.exercised().inconclusive
    assert ("past its timeout" in check.sentence) is may_hang


@pytest.mark.parametrize(("stuck", "validity"), [(calling("get", math.inf), "unknown"), (in_block(stay_s=99), "valid")])
def test_a_conclusive_trial_makes_up_for_a_cancelled_one_unless_its_call_was_late(
    replies, monkeypatch, stuck, validity
):
    async def list_trials(*_):
        return [workload.Trial(client, workload.PROGRAMS["own"]) for client in ("Client", "AsyncClient")]

    monkeypatch.setattr(workload.Replies, "_list_trials", list_trials)
    programs = iter((calling("get", 1), stuck))
    check = replies(lambda bench: next(programs)(bench), limit_s=12)[0].check()
    assert (check.validity, check.detail["conclusive"], check.detail["cancelled"]) == (validity, 1, 1)


@pytest.mark.parametrize(("limit_s", "end_s"), [(1, 0.1), (20, 20 - workload.FINAL_CHECKS_S), (math.inf, 30)])
def test_the_last_trials_leave_the_final_checks_their_part_of_a_budget(replies, limit_s, end_s):
    assert replies(in_block(stay_s=30), limit_s=limit_s)[1] == pytest.approx(end_s, abs=0.3)


@pytest.mark.parametrize(
    ("timeout_s", "repaired_s", "has_had_faults", "overdue_s"),
    [
        (3, -math.inf, False, 27),
        (3, 20, False, 20),
        (3, 45, False, 0),
        (3, -math.inf, True, 27),
        (35, 20, False, 0),
        (None, 20, False, 10),
        (None, 20, True, 0),
    ],
)
def test_a_call_is_overdue_after_its_timeout_and_the_repair(timeout_s, repaired_s, has_had_faults, overdue_s):
    call = OpenCall("get", 10, timeout_s)
    assert judges.overdue_s(call, 40, repaired_s, has_had_faults=has_had_faults) == overdue_s
