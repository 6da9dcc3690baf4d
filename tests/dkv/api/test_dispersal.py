"""Before a planned stop, a node ends its watches gradually, within its time, and only while that helps them."""

import asyncio
from collections import Counter
from functools import partial
from types import SimpleNamespace

import pytest

from dkv.api.admission import dispersal
from dkv.api.admission.dispersal import DURATION_S_MAX, FEW, RATE_MIN, STEP_S, Dispersal
from dkv.api.admission.long_requests import Room
from dkv.errors import ShuttingDown

pytestmark = pytest.mark.asyncio


class Crowd:
    """Watches in virtual time. ``ended_at`` has the time at which each was ended."""

    def __init__(self, count, monkeypatch, is_worthwhile=lambda now: True):
        self.now, self.ended_at = 0.0, {}
        self.room = Room("watch", 100_000)
        self.room.open.update({number: partial(self._end, number) for number in range(count)})
        self.dispersal = Dispersal(self.room, SimpleNamespace(now=lambda: self.now), lambda: is_worthwhile(self.now))
        monkeypatch.setattr(dispersal, "asyncio", SimpleNamespace(sleep=self._sleep))

    def _end(self, number, error):
        assert isinstance(error, ShuttingDown)
        del self.room.open[number]
        self.ended_at[number] = self.now

    async def _sleep(self, seconds):
        self.now += seconds
        await asyncio.sleep(0)


@pytest.mark.parametrize(
    ("count", "within_s", "took_s"),
    [(0, 9, 0), (FEW, 9, 0), (100, 9, 100 / RATE_MIN), (10_000, 9, DURATION_S_MAX), (400, 0.5, 0.5), (400, 0.001, 0)],
)
async def test_watches_end_evenly_and_only_many_of_them_delay_a_stop(monkeypatch, count, within_s, took_s):
    crowd = Crowd(count, monkeypatch)
    await crowd.dispersal.run(within_s)
    assert (len(crowd.ended_at), crowd.now) == (count, pytest.approx(took_s, abs=STEP_S + 1 / RATE_MIN))
    if took_s:
        assert max(Counter(crowd.ended_at.values()).values()) <= count * STEP_S / took_s + 1


@pytest.mark.parametrize("until_s", [0.0, 0.5])
@pytest.mark.parametrize("why", ["no leader", "the node's own reason"])
async def test_a_dispersal_stops_as_soon_as_waiting_is_of_no_use(monkeypatch, why, until_s):
    crowd = Crowd(100, monkeypatch, lambda now: why != "no leader" or now < until_s)
    await crowd.dispersal.run(may_go_on=lambda: why == "no leader" or crowd.now < until_s)
    assert crowd.now == pytest.approx(until_s, abs=1.1 * STEP_S)
    assert len(crowd.ended_at) == pytest.approx(until_s * RATE_MIN, abs=5)


async def test_new_watches_are_refused_only_while_a_dispersal_runs_and_watchers_may_hang_up_meanwhile(monkeypatch):
    crowd = Crowd(400, monkeypatch)
    running = asyncio.create_task(crowd.dispersal.run())
    await asyncio.sleep(0)
    with pytest.raises(ShuttingDown):
        crowd.room.check()
    del crowd.room.open[399]
    await running
    crowd.room.check()
    assert len(crowd.ended_at) == 399


@pytest.mark.parametrize(
    ("link_ages_s", "next_node"),
    [
        ({"a": 9000, "b": 5, "c": 60}, "b"),
        ({"a": 5.1, "b": 5}, None),
        ({"a": 9000, "b": 4000}, None),
        ({"a": 5}, None),
        ({}, None),
    ],
)
async def test_watchers_are_sent_to_a_node_only_if_it_has_just_restarted(monkeypatch, link_ages_s, next_node):
    crowd, errors = Crowd(0, monkeypatch), []
    crowd.room.open["watch"] = errors.append
    crowd.dispersal.link_ages_s = lambda: link_ages_s
    await crowd.dispersal.run()
    assert [error.details.get("next") for error in errors] == [next_node]
