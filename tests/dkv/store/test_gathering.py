"""The latency of writes under ``BatchDelay``, with a modelled leader and clients in virtual time."""

import random
import statistics
from functools import partial

import pytest

from dkv.store.batch_delay import GATHERED_BYTES_MAX, BatchDelay
from tests.sim.clock import VirtualClock

FLUSH_S = 0.0025
COMMIT_S = 0.004


class Leader:
    """Flushes one entry at a time. Without ``gathers``, it reports sizes for which nothing is gathered."""

    def __init__(self, *, gathers=True):
        self.clock = VirtualClock()
        self.rng = random.Random(1)
        self._size_bytes = 0 if gathers else GATHERED_BYTES_MAX + 1
        self._delay = BatchDelay()
        self._waiting = []
        self._writing = 0
        self._flushed_at = 0.0
        self._latencies_s = []

    def write(self, answered):
        self._waiting.append((self.clock.time, answered))
        self._writing += 1
        self._turn()

    def _turn(self):
        now = self.clock.time
        if not self._waiting:
            return
        due = max(self._flushed_at, self._delay.held_until(now, len(self._waiting), is_urgent=False))
        if due > now:
            self.clock.at(due, self._turn)
            return
        self._delay.proposed(now, 3, FLUSH_S, self._writing, self._size_bytes)
        self._flushed_at = now + FLUSH_S
        self.clock.after(COMMIT_S, partial(self._commit, self._waiting))
        self._waiting = []

    def _commit(self, writes):
        self._delay.applied(COMMIT_S, self.clock.time, self._writing)
        self._delay.ended()
        self._writing -= len(writes)
        for began, answered in writes:
            self._latencies_s.append(self.clock.time - began)
            answered()
        self._turn()

    def commits_per_write(self, seconds=4):
        """Run for ``seconds``, and return the mean latency as a multiple of one commit."""
        self._latencies_s = []
        end = self.clock.time + seconds
        while self.clock.time < end:
            self.clock.step()
        return statistics.mean(self._latencies_s) / COMMIT_S


def closed_loop(leader, clients, pause_s=0.0001):
    def pause_and_write():
        leader.clock.after(leader.rng.expovariate(1 / pause_s), partial(leader.write, pause_and_write))

    for _ in range(clients):
        pause_and_write()
    return leader


def open_loop(leader, rate_per_s):
    due = 0.0
    while due < 4:
        due += leader.rng.expovariate(rate_per_s)
        leader.clock.after(due, partial(leader.write, lambda: None))
    return leader


def test_batching_does_not_delay_a_single_writer():
    assert closed_loop(Leader(), 1).commits_per_write() == pytest.approx(1)


@pytest.mark.parametrize("clients", [2, 4, 16])
def test_batching_lets_closed_loop_writers_share_one_commit(clients):
    assert closed_loop(Leader(gathers=False), clients).commits_per_write(1) > 1.9
    assert closed_loop(Leader(), clients).commits_per_write(1) < 1.1


@pytest.mark.parametrize("clients", [2, 4, 16])
@pytest.mark.parametrize("pause_s", [0.001, 0.003, 0.01, 0.05])
def test_batching_adds_under_five_per_cent_latency_for_clients_that_pause_between_writes(clients, pause_s):
    before = closed_loop(Leader(gathers=False), clients, pause_s).commits_per_write()
    assert closed_loop(Leader(), clients, pause_s).commits_per_write() < 1.05 * before


@pytest.mark.parametrize(("rate_per_s", "factor"), [(50, 1.02), (200, 0.95), (500, 0.92), (2000, 0.92)])
def test_batching_adds_little_latency_to_open_loop_writes(rate_per_s, factor):
    before = open_loop(Leader(gathers=False), rate_per_s).commits_per_write()
    assert open_loop(Leader(), rate_per_s).commits_per_write() < factor * before


def test_batching_resumes_within_a_second_after_an_open_loop_load_ends():
    leader = open_loop(Leader(), 500)
    leader.commits_per_write()
    closed_loop(leader, 4).commits_per_write(1)
    assert leader.commits_per_write(1) < 1.1
