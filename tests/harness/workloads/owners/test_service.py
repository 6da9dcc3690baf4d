"""What a service may see of its keys, and when a client is overdue."""

import itertools
from collections import Counter
from dataclasses import replace
from functools import partial
from unittest.mock import AsyncMock, Mock

import pytest
from dkv_harness.workloads.owners.model.promises import Broken, ServicePromise, Tally
from dkv_harness.workloads.owners.scripts import renewals
from dkv_harness.workloads.owners.scripts.script import Inconclusive, Script
from dkv_harness.workloads.owners.service.followers import Followers
from dkv_harness.workloads.owners.service.patience import expect_soon
from dkv_harness.workloads.owners.service.steps import Heard, Shown, Steps

from dkv.errors import Compacted, Unreachable
from tests.harness.workloads.owners.sessions import session_with

STEPS = Steps("p/", sent=3)
FIRST, SECOND = ([*STEPS.changes(step).items()] for step in (1, 2))


@pytest.mark.parametrize("changes", [FIRST + FIRST, SECOND, FIRST[1:] + SECOND, FIRST[:1] + FIRST])
def test_a_watch_may_not_repeat_or_miss_a_change(changes):
    heard = Heard(STEPS, Tally(), 0)
    with pytest.raises(Broken):
        [*itertools.starmap(heard.hear, changes)]


def test_a_watch_may_have_the_changes_of_one_step_in_any_order():
    heard = Heard(STEPS, Tally(), 0)
    for change in FIRST[::-1] + SECOND:
        heard.hear(*change)
    assert heard.step == 2


@pytest.mark.parametrize(
    ("snapshot", "promise"),
    [
        ({}, ServicePromise.MIRROR_STATES),
        (STEPS.state(2) | STEPS.state(3), ServicePromise.MIRROR_STATES),
        (STEPS.state(4), ServicePromise.MIRROR_STATES),
        (STEPS.state(1), ServicePromise.MIRROR_ORDER),
    ],
)
def test_a_mirror_may_skip_states_but_not_invent_them_or_go_back(snapshot, promise):
    shown = Shown(STEPS, Tally())
    shown.see(STEPS.state(2))
    with pytest.raises(Broken) as raised:
        shown.see(snapshot)
    assert raised.value.promise is promise


@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("rounds", "end"),
    [
        ([(0.2, True)], Broken),
        ([(0.2, False)], Inconclusive),
        ([(1.0, True)], Inconclusive),
        ([*[(0.2, True)] * 40, (1.0, True)], Inconclusive),
        ([(100.0, True)], Inconclusive),
    ],
)
async def test_a_client_is_overdue_only_after_an_unbroken_series_of_fast_rounds(rounds, end):
    clock = Mock(return_value=0.0)
    turns = itertools.cycle(rounds)

    async def make_round():
        lasts_s, succeeds = next(turns)
        clock.return_value += lasts_s
        return succeeds

    session = session_with(Mock())
    session.shared = replace(session.shared, clock=clock)
    with pytest.raises(end):
        await expect_soon(Script(session, Mock()), ServicePromise.ON_LOST, lambda: False, make_round, "")


@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("tries", "reports", "inconclusive"),
    [
        ([({"lock"}, 0.2)] * 3, 1, 0),
        ([({"lock"}, 0.2), ({"lock"}, 2.0), ({"lock"}, 0.2)], 0, 1),
        ([({"lock"}, 0.2), ({"lock"}, 0.2), (set(), 0.2)], 0, 0),
        ([({"lock"}, 0.2), ({"ephemeral key"}, 0.2)], 0, 0),
    ],
)
async def test_only_three_losses_beside_fast_writes_are_a_violation(tries, reports, inconclusive, monkeypatch):
    monkeypatch.setattr(renewals, "_hold", AsyncMock(side_effect=tries))
    session = session_with(Mock())
    await Script(session, Mock()).perform(partial(renewals.outlast_ttl, Mock()))
    assert (session.shared.report.call_count, session.shared.tally.inconclusive.total()) == (reports, inconclusive)


@pytest.mark.asyncio
@pytest.mark.parametrize(("error", "end"), [(Unreachable(""), Broken), (Compacted(""), Compacted)])
async def test_a_watch_may_not_give_up_in_an_outage(error, end):
    client = Mock(next_event=AsyncMock(side_effect=error))
    followers = Followers(Script(session_with(Mock()), Mock()), client, Mock(), Counter(), bool, may_miss=False)
    with pytest.raises(end):
        await followers._keep_listening()


@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("refusal", "has_had_faults", "end"),
    [(None, False, Broken), (None, True, Compacted), (Compacted(""), False, Compacted)],
)
async def test_a_watch_may_not_end_with_compacted_while_all_nodes_have_its_changes(refusal, has_had_faults, end):
    client = Mock(next_event=AsyncMock(side_effect=[Mock(token="t5"), Compacted("")]))
    cast = Mock()
    cast.admin.watch.return_value = Mock(__aenter__=AsyncMock(side_effect=refusal), __aexit__=AsyncMock())
    script = Script(session_with(Mock()), cast)
    followers = Followers(script, client, Mock(), Counter(), lambda: has_had_faults, may_miss=False)
    followers.heard = Mock()
    with pytest.raises(end):
        await followers._keep_listening()
    assert cast.admin.watch.call_args.kwargs == {"token": "t5"}
