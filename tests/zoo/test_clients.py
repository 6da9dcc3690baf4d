"""Each mutant of the Python clients makes the check of its promise fail, and sound clients pass every check.

A test runs only the phases that its mutant needs, with shortened timers, on a real cluster. A slow machine makes a
script inconclusive, and the test then runs it again.
"""

import asyncio
import math
import random
import shlex
import sys
import time
from collections import Counter
from contextlib import closing
from functools import partial

import pytest
from dkv_harness.cluster.definitions.application_faults import CUT, SLOW
from dkv_harness.workloads.owners.caller import Caller
from dkv_harness.workloads.owners.model.promises import Promise, ServicePromise, Tally
from dkv_harness.workloads.owners.pace import Pace
from dkv_harness.workloads.owners.scripted import cast_for
from dkv_harness.workloads.owners.scripts import clients
from dkv_harness.workloads.owners.scripts.script import Script
from dkv_harness.workloads.owners.service import patience
from dkv_harness.workloads.owners.service import script as service_script
from dkv_harness.workloads.owners.service.script import Service, Stage, serve
from dkv_harness.workloads.owners.session import Session, Shared

from dkv.client import AsyncClient, Client
from dkv.client.mirrors import followers
from dkv.client.watches import watching
from tests.zoo.clients import BREAKS, CLIENTS

TRIES = 5
HISTORY_CHANGES = 300
NODE = shlex.join(["env", f"DKV_HISTORY_CHANGES={HISTORY_CHANGES}", sys.executable, "-m", "dkv", "serve"])
CLIENT_PROMISES = {Promise.CLIENT_CALLS, Promise.CLIENT_LOCKS, Promise.CUT_OFF_HOLDER, Promise.EPHEMERAL}


def phases(*calls, kind=AsyncClient, history_changes=None):
    async def steps(script):
        stage = Stage(kind, lambda: False, lambda: False, history_changes, Counter())
        async with Service.running(stage, script) as service:
            for call in calls:
                await call(service)

    return steps


async def hold_and_release(service):
    async with service._holding(is_election=True):
        pass


OUTAGE = partial(Service.outage_after, fault=SLOW)
SCRIPTS = {
    "incr-adds-one": clients.calls,
    "deletes-foreign-value": clients.overwritten_ephemeral_key,
    "held-until-refused": clients.cut_off_holder,
    "held-during-outage": phases(OUTAGE),
    "failover-with-old-cursor": phases(Service.catch_up, partial(Service.release_during, fault=CUT), kind=Client),
    "watch-drops-events": phases(Service.catch_up, kind=Client),
    "watch-stays-at-silent-node": phases(partial(Service.release_during, fault=CUT)),
    "watch-without-trouble": phases(OUTAGE, kind=Client),
    "watch-keeps-trouble": phases(OUTAGE, Service.recover),
    "rescan-keeps-deleted-keys": phases(OUTAGE, Service.recover, history_changes=HISTORY_CHANGES),
    "mirror-shows-first-load-again": phases(*[Service.catch_up] * 3),
    "mirror-ignores-changes": phases(Service.catch_up),
    "cache-is-not-saved": phases(OUTAGE),
    "cache-is-not-read": phases(OUTAGE, kind=Client),
    "mirror-without-trouble": phases(OUTAGE),
    "mirror-keeps-trouble": phases(OUTAGE, Service.recover, kind=Client),
    "campaign-drops-label": phases(Service.release_without_fault),
    "release-is-not-sent": partial(serve, Stage(AsyncClient, bool, bool, HISTORY_CHANGES, Counter())),
    "key-is-not-deleted": phases(Service.unregister, kind=Client),
    "on-lost-waits-for-the-cluster": phases(OUTAGE, kind=Client),
    "loss-is-not-raised": phases(OUTAGE),
    "release-counts-as-loss": phases(hold_and_release, kind=Client),
    "key-returns-with-first-value": phases(OUTAGE, Service.recover, kind=Client),
    "key-without-trouble": phases(OUTAGE),
    "key-keeps-trouble": phases(OUTAGE, Service.recover),
}
"""The script that finds each mutant. ``never-renews`` has a whole run, in ``tests/system/chaos/``."""


async def violations(system, steps, prefix):
    found = []
    with closing(Caller(random.Random(0), system.addresses, system.user)) as caller:
        shared = Shared(
            caller=caller,
            clock=time.monotonic,
            tally=Tally(),
            report=lambda broken, *_: found.append(broken),
            pace=Pace(60),
            is_sharded=False,
            clocks_right_until_s=math.inf,
            links_quick_until_s=math.inf,
        )
        async with cast_for(system) as cast:
            await Script(Session(shared, prefix, random.Random(prefix)), cast).perform(steps)
    print(prefix, found, dict(shared.tally.inconclusive))
    return found


def test_each_promise_about_the_clients_has_a_mutant_and_each_mutant_a_script():
    assert set(BREAKS.values()) == {*ServicePromise, *CLIENT_PROMISES}
    assert set(CLIENTS) - set(SCRIPTS) == {"never-renews"}


@pytest.fixture(scope="module")
def system(dkv_cluster_factory):
    with dkv_cluster_factory(n=3, node_command=NODE) as cluster:
        yield cluster._target.system


@pytest.mark.slow
@pytest.mark.plain
@pytest.mark.breaks_connections
@pytest.mark.parametrize("name", SCRIPTS)
def test_a_mutant_of_the_clients_breaks_its_promise(name, system, monkeypatch):
    if BREAKS[name] is not ServicePromise.WATCH_MOVES:  # A sound watch would miss the short bound too.
        monkeypatch.setitem(patience.BOUNDS_S, BREAKS[name], 0.8)
    monkeypatch.setitem(service_script.LASTING_S, SLOW, 0.1)
    monkeypatch.setattr(watching, "HEARTBEATS_LATE", 0.3)
    monkeypatch.setattr(watching, "WELL_S", 0.3)
    monkeypatch.setattr(followers, "FRESH_S", 0.1)
    with CLIENTS[name].applied():
        for number in range(1, TRIES + 1):
            monkeypatch.setattr(service_script, "TTL_S", float(number))
            if found := asyncio.run(violations(system, SCRIPTS[name], f"{name}-{number}/")):
                break
    assert [broken.promise for broken in found] == [BREAKS[name]]
