"""One client's renewals share a few threads, and none waits for another's trouble."""

import asyncio
import json
import math
import threading
import time

import pytest

from dkv.client import calls
from dkv.client.locks import AsyncLock, GrantReply, Terms
from dkv.client.protocol import Answer
from dkv.client.renewals import BATCH_COMMANDS_MAX, WORKERS_MAX, Renewals, Runner, renew_together
from dkv.errors import Forbidden
from tests.system.processes import PATIENCE_S, eventually


class Lease:
    def __init__(self, name, *, is_lock=False, end=math.inf, on_lost=None):
        self.name, self.key, self.renewals = name, None if is_lock else name, 0
        self.ends_at, self.report_loss = lambda: end, on_lost

    def renewing(self):
        yield calls.renew(self.name, 1.0, cas=None, id=""), 1.0
        self.renewals += 1

    def next_at(self, now, error):
        return now + 0.01


class Cluster:
    """A key's first letter is its group. Group "s" stalls until ``resume`` is set, and group "f" is forbidden."""

    def __init__(self):
        self.sizes, self.leases, self.stalled = [], [], []
        self.resume, self.closed = threading.Event(), threading.Event()
        self.renewals = Renewals(lambda: Runner(self.run, self.closed.set, lambda key: ord(key[0])), time.monotonic)

    def run(self, call, timeout_s):
        body = json.loads(call.request.body)
        groups = [each["key"][0] for each in (body if isinstance(body, list) else [body])]
        self.sizes.append(len(groups))
        if "f" in groups:
            raise Forbidden("No.")
        if "s" in groups:
            self.stall()
        return [Answer(None, 1)] * len(groups) if isinstance(body, list) else Answer(None, 1)

    def stall(self):
        self.stalled.append(threading.current_thread())
        self.resume.wait(2 * PATIENCE_S)

    def keep(self, lease):
        self.leases.append(lease)
        self.renewals.add(lease)
        return lease


@pytest.fixture
def cluster():
    yield (cluster := Cluster())
    cluster.resume.set()
    for lease in cluster.leases:
        cluster.renewals.discard(lease)
    assert cluster.closed.wait(PATIENCE_S), "a thread stays although nothing is left to renew"


def test_what_stalls_takes_few_threads_and_delays_no_other_renewal(cluster):
    for number in range(100):
        cluster.keep(Lease(f"s{number}"))
        cluster.keep(Lease(f"s{number}", is_lock=True))
        cluster.keep(Lease(f"a{number}", end=0, on_lost=cluster.stall))
    eventually(lambda: len(cluster.stalled), 1 + 2 * WORKERS_MAX)
    healthy = cluster.keep(Lease("a"))
    eventually(lambda: healthy.renewals > 5, True)
    assert len(cluster.stalled) == 1 + 2 * WORKERS_MAX


def test_a_loss_is_reported_while_its_renewal_hangs(cluster):
    lost = threading.Event()
    cluster.keep(Lease("s", is_lock=True, end=time.monotonic() + 0.1, on_lost=lost.set))
    assert lost.wait(PATIENCE_S)


def test_keys_share_batches_and_a_forbidden_one_fails_alone():
    cluster, leases = Cluster(), [Lease("f"), *(Lease(f"a{number}") for number in range(3000))]
    errors = {lease.name: type(error) for lease, error in renew_together(leases, cluster.run) if error}
    assert errors == {"f": Forbidden}
    assert {lease.renewals for lease in leases[1:]} == {1}
    assert len(cluster.sizes) < 30
    assert max(cluster.sizes) <= BATCH_COMMANDS_MAX


@pytest.mark.asyncio
async def test_the_event_loop_keeps_a_lock_whose_thread_gets_no_connection(monkeypatch):
    now, asked, connected = [0.0], asyncio.Queue(), threading.Event()
    monkeypatch.setattr("dkv.client.locks.now", lambda: now[0])

    async def run(call, timeout_s):
        asked.put_nowait(call)
        return GrantReply(1, 1.0, 0.0)

    def run_in_thread(call, timeout_s):
        connected.wait(PATIENCE_S)
        return GrantReply(1, 1.0, 0.0)

    async with AsyncLock(Terms.of("a", 1.0, None, None), run, lambda: (run_in_thread, int), None) as lock:
        asked.get_nowait()
        for _ in range(3):
            now[0] += 0.6
            await asyncio.wait_for(asked.get(), PATIENCE_S)
            lock.check()
    connected.set()
