"""Whole searches in virtual time, at a server of known capacity that pauses once."""

from collections import deque
from types import SimpleNamespace

import pytest
from dkv_harness.load.measurements.ledger import Ledger, Users, Wait
from dkv_harness.load.measurements.requirement import parse_requirement
from dkv_harness.load.pacing import limit

from tests.benchmarks.known_capacity import CAPACITY_PER_S, Queue


class World:
    """Stands for the clock, the run and its rates. Users take 0.3 s to start."""

    def __init__(self, paused):
        self.options = SimpleNamespace(dkv_step_time=2, dkv_timeout=5)
        self.ledger = Ledger(0)
        self.queue = Queue(paused)
        self.open = deque()
        self.now_s = self.ready_s = 0.0
        self.is_paused = True

    def monotonic(self):
        return self.now_s

    def sleep(self, seconds):
        self.now_s += seconds
        while self.open and self.open[0][1] <= self.now_s:
            due_s, ended_s = self.open.popleft()
            self.ledger.note(ended_s, ended_s - due_s, "POST", "kv:get", "")

    def hold(self, rate_per_s, seconds):
        assert not (self.is_paused and self.open), "a step has inherited a backlog"
        assert self.now_s >= self.ready_s, "a step began before its users were ready"
        self.is_paused = False
        for _ in range(round(rate_per_s * seconds)):
            self.open.append((self.now_s, self.queue.answered_s(self.now_s)))
            self.sleep(1 / rate_per_s)

    def offer(self, rate_per_s, users):
        self.is_paused = not rate_per_s

    def mix(self, now_s):
        return {"User": 1}

    def provide(self, users):
        self.ready_s = self.now_s + 0.3

    def collect(self):
        waits = [Wait(due_s, self.now_s - due_s, "POST", "kv:get") for due_s, _ in self.open]
        self.ledger.users[""] = Users(waits, starting=int(self.now_s < self.ready_s))
        self.ledger.advance(self.now_s)

    def cut(self):
        self.collect()
        return self.ledger.cut()


@pytest.mark.parametrize("paused", [0, 20, 170, 240, 400, 700, 1_800, 2_200])
def test_one_pause_does_not_decide(monkeypatch, paused):
    monkeypatch.setenv("LOCUST_SKIP_MONKEY_PATCH", "1")
    from dkv_harness.load.pacing import search

    world = World(paused)
    monkeypatch.setattr(search, "time", world)
    monkeypatch.setattr(search, "sleep", world.sleep)
    steps = [*search.Search(world, world, parse_requirement(limit.USUAL_REQUIREMENT), world.cut).steps(100)]
    assert limit.best(steps).rate_per_s == CAPACITY_PER_S
    assert [step.rate_per_s for step in steps].count(400) == 1, "a clear overload was repeated"
