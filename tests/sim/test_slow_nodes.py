"""Worlds without random faults, in which every node runs its ``SlownessDetector`` and one thing is slow."""

import pytest

from dkv.leadership.slowness import Report, Samples, SlownessDetector, SlowTransfer, cpu_wait_s
from tests.sim.clients import Reply
from tests.sim.world import World
from tests.tiers import scaled

QUOTA_PERIOD_S, QUOTA_S = 0.1, 0.01


class SlowWorld(World):
    """Does for each node what ``dkv.leadership.slow_leader`` does."""

    def __init__(self, seed):
        super().__init__(seed, "tcp")
        self.transfers, self.reports, self.disk_stands_still = [], {}, False
        self.detectors = {me: SlownessDetector(me, self.clock.time) for me in self.nodes}
        self.lags_s = {me: [0.0] * 7 for me in self.nodes}
        for me in self.nodes:
            self._sample(me, self.clock.time)
        self.pass_time(1.5)

    def _misfortune(self):
        pass

    def crashes_now(self):
        return False

    def fsync_s(self, slow):
        return 60.0 if slow and self.disk_stands_still else super().fsync_s(slow)

    def pass_time(self, seconds):
        end = self.clock.time + seconds
        while self.clock.time < end:
            self._step()

    @property
    def leader(self):
        return max((node.replica.term, me) for me, node in self.nodes.items() if node.replica.is_leader)[1]

    def _trip_s(self, a, b):
        return self.network.delay_s + self.network.extra_s.get((a, b), 0.0)

    def _sample(self, me, due):
        now, node, detector = self.clock.time, self.nodes[me], self.detectors[me]
        if me in self.paused:
            self.clock.after(0.002, lambda: self._sample(me, due))
            return
        lags_s = self.lags_s[me] = [*self.lags_s[me][1:], now - due]
        trips_s = {peer: [2 * self._trip_s(me, peer)] for peer in self.nodes if peer != me}
        waits_s = [cpu_wait_s(lag_s, QUOTA_S, QUOTA_PERIOD_S + lag_s) for lag_s in lags_s]
        samples = Samples(node.flush_times.recent_s(now), waits_s, lags_s, trips_s)
        self.reports[me] = Report(samples.worse(), True, False)
        detector.observe(samples, self.founders, now)
        if detector.inquiry(samples, self.founders, now, leads=node.replica.is_leader):
            for peer in trips_s:
                self._send(me, peer, Report(samples.worse(), True, True))
        status = node.replica.status()
        if node.replica.is_leader and (found := detector.successor(1, status.voters, status.caught_up, now)):
            self.transfers.append((me, found.cause))
            self._send(me, found.peer, SlowTransfer(found.cause))
            node.replica.transfer(found.peer, Reply(lambda _, __: None))
        next_due = now + self.rng.uniform(0.05, 0.15)
        self.clock.at(next_due, lambda: self._sample(me, next_due))

    def _send(self, a, b, notice):
        self.clock.after(self._trip_s(a, b), lambda: self.detectors[b].receive(a, notice, self.clock.time))
        if isinstance(notice, Report) and notice.asks:
            self.clock.after(self._trip_s(a, b), lambda: self._send(b, a, self.reports[b]))

    def slow_down(self, me, cause):
        if cause == "disk":
            self.nodes[me].slow_disk = True
        elif cause == "network":
            self.network.extra_s |= {link: 0.03 for peer in self.nodes for link in ((me, peer), (peer, me))}
        else:
            self.paused.add(me)
            self.clock.after(QUOTA_PERIOD_S - QUOTA_S, lambda: (self.paused.discard(me), self.nodes[me].wake()))
            self.clock.after(QUOTA_PERIOD_S, lambda: self.slow_down(me, cause))


@pytest.mark.parametrize("seed", range(scaled(2)))
@pytest.mark.parametrize("cause", ["disk", "network", "cpu"])
def test_a_slow_leader_transfers_its_leadership_exactly_once(cause, seed):
    world = SlowWorld(seed)
    slow = world.leader
    world.slow_down(slow, cause)
    world.pass_time(3.0)
    successor = world.leader
    world.pass_time(3.0)
    assert world.transfers == [(slow, cause)]
    assert world.leader == successor != slow
    assert [me for me, detector in world.detectors.items() if detector.slowness] == [slow]


@pytest.mark.slow
@pytest.mark.parametrize("cause", ["disk", "network"])
def test_no_node_transfers_its_leadership_if_all_nodes_are_slow(cause):
    world = SlowWorld(3)
    for me in world.nodes:
        world.slow_down(me, cause)
    world.pass_time(10.0)
    assert world.transfers == []


@pytest.mark.slow
def test_a_leader_with_a_hung_disk_serves_reads_only_until_it_is_replaced():
    world = SlowWorld(4)
    stuck, ends = world.nodes[world.leader], []
    world.disk_stands_still = stuck.slow_disk = True
    world.pass_time(0.05)
    for _ in range(2):
        stuck.replica.read(Reply(lambda index, error: ends.append(error)))
        stuck.wake()
        world.pass_time(2.0)
    assert world.leader != stuck.me
    assert ends == [None], "the second read must wait, since another node may have committed writes"
