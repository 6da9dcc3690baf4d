"""Deadlines are noticed in time, by few sweeps."""

import random
from types import SimpleNamespace

import pytest

from dkv.raft.waiters import FEW_WAITERS, SWEEP_S, Waiter, Waiters

pytestmark = pytest.mark.plain


class Loop:
    """An event loop and a clock, in virtual time."""

    def __init__(self, rate=1.0):
        self.rate = rate
        self.time, self.ahead_s, self.timers, self.sweeps = 0.0, 0.0, [], 0

    def now(self):
        return self.time * self.rate + self.ahead_s

    def until(self, due):
        return max(0.0, due - self.now()) / self.rate

    def call_later(self, delay_s, call):
        self.timers.append(timer := (self.time + delay_s, call))
        return SimpleNamespace(cancel=lambda: self.timers.remove(timer))

    def run(self, seconds):
        end = self.time + seconds
        while self.timers and self.timers[0][0] <= end:
            assert len(self.timers) == 1
            self.time, call = self.timers.pop()
            self.sweeps += 1
            call()
        self.time = end


def add(waiters, loop, timeout_s, lateness):
    deadline = loop.now() + timeout_s
    ticket = SimpleNamespace(fail=lambda error: lateness.append(loop.now() - deadline), complete=lambda value: None)
    waiters.add(waiter := Waiter("read", deadline, ticket))
    return waiter


@pytest.mark.parametrize("rate", [1.0, 4.0])
@pytest.mark.parametrize("seed", range(5))
def test_a_deadline_never_expires_early_or_more_than_one_sweep_interval_late(seed, rate):
    rng, loop, lateness = random.Random(seed), Loop(rate), []
    waiters = Waiters(loop, loop)
    for _ in range(1000):
        add(waiters, loop, rng.choice([0.001, 0.01, 0.1, 0.3, 5.0]) * rng.random(), lateness)
        loop.run(rng.choice([0, 0, 0.001, 0.05]) * seed)
    loop.run(6)
    assert len(lateness) == 1000
    assert 0 <= min(lateness) <= max(lateness) <= SWEEP_S * rate + 1e-9


def test_requests_that_complete_in_time_cause_only_a_few_scans_for_expired_deadlines():
    loop = Loop()
    waiters = Waiters(loop, loop)
    for _ in range(100):
        add(waiters, loop, 5.0, []).complete(None)
        loop.run(0.01)
    assert loop.sweeps <= 4
    loop.run(1)
    for _ in range(FEW_WAITERS):
        add(waiters, loop, 5.0, []).complete(None)
    loop.run(SWEEP_S)
    assert not loop.timers


def test_a_deadline_passed_by_a_clock_jump_expires_within_one_check_interval():
    loop, lateness = Loop(), []
    waiters = Waiters(loop, loop)
    add(waiters, loop, 5.0, lateness)
    loop.ahead_s = 10.0
    waiters.clock_changed()
    loop.run(SWEEP_S)
    assert lateness
