"""Whole searches in virtual time, at a server of known capacity that pauses once."""

from collections import deque
from types import SimpleNamespace

import pytest
from dkv_harness.load.counters.ledger import Ledger, Users, Wait
from dkv_harness.load.counters.requirement import parse_requirement
from dkv_harness.load.options.flags import Plan
from dkv_harness.load.pacing import limit
from dkv_harness.load.verdict import failures

from tests.benchmarks.known_capacity import CAPACITY_PER_S, Queue

TERMS = parse_requirement(limit.USUAL_REQUIREMENT)


class World:
    """Stands for the clock, the run and its rates. Users take 0.3 s to start."""

    def __init__(self, paused):
        self.options = SimpleNamespace(dkv_step_time=5, dkv_timeout=5)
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

    def end_step(self):
        self.collect()
        window, _ = failures.with_open(self.ledger, failures.Disturbances(), Plan(100, TERMS, finds_limit=True))
        self.cut()
        return window


def steps_in(world, monkeypatch):
    monkeypatch.setenv("LOCUST_SKIP_MONKEY_PATCH", "1")
    from dkv_harness.load.pacing import search, warm_up

    for module in (search, warm_up):
        monkeypatch.setattr(module, "time", world)
        monkeypatch.setattr(module, "sleep", world.sleep)
    return search.Search(world, world, TERMS, world.end_step).steps(100)


@pytest.mark.parametrize("paused", [0, 20, 170, 240, 400, 700, 1_800, 2_200])
def test_a_single_server_pause_does_not_change_the_maximum_rate_found_by_the_search(monkeypatch, paused):
    steps = [*steps_in(World(paused), monkeypatch)]
    assert limit.best(steps).rate_per_s == CAPACITY_PER_S
    assert [step.rate_per_s for step in steps].count(400) == 1, "a clear overload was repeated"


def test_the_last_report_of_a_dead_worker_neither_fails_nor_delays_later_steps(monkeypatch):
    world = World(0)
    search = steps_in(world, monkeypatch)
    first = next(search)
    world.ledger.users["dead"] = Users([Wait(world.now_s - 0.5, 0.5, "POST", "kv:get")] * 20, starting=1)
    assert limit.best([first, *search]).rate_per_s == CAPACITY_PER_S
    assert world.now_s < 60


def test_a_hopeless_step_ends_early_and_the_others_take_their_whole_time(monkeypatch):
    world = World(0)
    seconds = {step.rate_per_s: round(step.window.seconds) for step in steps_in(world, monkeypatch)}
    assert (seconds[CAPACITY_PER_S], seconds[400]) == (5, 2)
