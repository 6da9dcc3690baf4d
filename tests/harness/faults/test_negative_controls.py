"""No kind of fault counts as fired if its injector accepts every request and does nothing."""

import asyncio
import random
from dataclasses import replace
from functools import partial

import pytest
from dkv_harness.cluster.file_damage import data_files
from dkv_harness.errors import Undecided
from dkv_harness.experiment.nemesis import Nemesis
from dkv_harness.faults import evidence
from dkv_harness.faults.catalog import KINDS
from dkv_harness.faults.fault import ClusterShape
from dkv_harness.faults.life_cycle import HOLD_S, LifeCycle
from dkv_harness.history.records import Phase
from dkv_harness.interfaces import Shape

from tests.harness.fake_shards import FakeShards
from tests.harness.fake_system import FakeSystem
from tests.harness.faults.life_cycle import as_fault, look, watch, write
from tests.harness.virtual_time import run

CONTROLS = {
    "system.kill": """kill kill-follower kill-leader kill-all slow-election leader-hunt kill-group-leader kill-in-move
        power-loss torn-write power-loss-slow-disks figure-eight thin-majority lone-witness split-vote second-life""",
    "system.terminate": "stop restart-all",
    "system.pause": "pause pause-followers pause-blink pause-group-leader",
    "system.throttle": "slow-cpu",
    "system.set_links": """partition-halves partition-minority-leader partition-ring partition-bridge isolate-leader
        isolate-follower isolate-group-leader one-way delay jitter loss duplicate reorder bandwidth slow-link
        some-messages late-entries cut-clients drop-replies delay-clients figure-eight overtaken thin-majority
        lone-witness split-vote late-answers second-life split-change purge""",
    "system.set_disk": "slow-disk disk-full io-error slow-fsync",
    "kernel.reset": "reset-peers reset-clients",
    "hooks.clock": "clock-jump clock-rate hasty-leader wall-jump wall-rate",
    "hooks.points": "kill-at-fsync kill-at-point lost-answers kill-at-install",
    "data_files.apply": "flip-bit zero-block cut-file lose-file damaged-election",
    "members.add": "add",
    "members.remove": "remove slow-remove replace",
    "members.leave": "leave",
    "members.transfer": "transfer",
    "shards.move": "move-slots move-replica move-leader",
    "shards.set_groups": "add-group",
}
"""For each injector, the kinds that have no effect without it."""
PAIRS = [(kind, injector) for injector, kinds in CONTROLS.items() for kind in kinds.split()]
RESULTS = {"kernel.reset": 0, "members.add": "n6"}


async def has_fired(kind, directory, disable):
    system = FakeSystem(5, 1)
    await system.start()
    clock = asyncio.get_running_loop().time
    world = replace(system.target().world(clock), shards=FakeShards(system))
    world.poll = partial(look, world)

    async def corrupt(name, aim, rng):
        (directory / "log").write_bytes(b"data")
        return data_files.corrupt(directory, aim, rng).sentence

    world.files.corrupt = corrupt
    disable(world)
    background = [asyncio.ensure_future(watch(world)), asyncio.ensure_future(write(system))]
    await look(world)
    records = []
    fault = as_fault(kind, KINDS[kind].draw(random.Random(1), ClusterShape(5)))
    await Nemesis(world, 1, clock, records.append).run([fault])
    for task in background:
        task.cancel()
    return evidence.any_of(record.fired for record in records if record.phase is Phase.PROBE)


def test_every_fault_kind_is_also_tested_with_its_injection_disabled():
    assert {kind for kind, _ in PAIRS} == KINDS.keys()


@pytest.mark.parametrize(("kind", "injector"), PAIRS)
def test_a_fault_does_not_count_as_fired_if_its_injection_is_disabled(kind, injector, tmp_path, monkeypatch):
    async def do_nothing(*_, **__):
        return RESULTS.get(injector)

    def disable(world):
        owner, method = injector.split(".")
        if owner == "data_files":
            monkeypatch.setattr(data_files, method, lambda *_: None)
        else:
            monkeypatch.setattr(getattr(world, owner), method, do_nothing)

    assert run(has_fired(kind, tmp_path, lambda _: None))
    assert not run(has_fired(kind, tmp_path, disable))


@pytest.mark.parametrize("kind", CONTROLS["shards.move"].split())
def test_a_shard_move_fault_is_undecided_if_its_request_times_out(kind, tmp_path):
    async def time_out(*_):
        raise Undecided("the move goes on")

    assert run(has_fired(kind, tmp_path, lambda world: setattr(world.shards, "move", time_out))) is None


def test_a_delay_on_the_same_link_is_not_mistaken_for_message_loss():
    async def body():
        world = FakeSystem(3).target().world(asyncio.get_running_loop().time)
        was_lost = await evidence.watch_links(world, [("n1", "n2")], Shape(loss=0.5))
        await world.links.shape(1, {("n1", "n2"): Shape(delay_s=0.1)})
        assert await was_lost() is False
        await world.links.shape(2, {("n1", "n2"): Shape(loss=0.5)})
        assert await was_lost() is True

    run(body())


@pytest.mark.parametrize(("felt_s", "fired", "held_s"), [(0, True, 0), (1, True, 1), (9, False, HOLD_S)])
def test_a_fault_is_held_until_it_has_an_effect_or_a_time_limit_passes(felt_s, fired, held_s):
    records = []

    async def body():
        clock = asyncio.get_running_loop().time

        async def was_felt():
            return clock() >= felt_s

        await LifeCycle(1, "loss", clock, records.append).probe(was_felt, hold_s=HOLD_S)

    run(body())
    assert [(record.fired, record.ended_s) for record in records] == [(fired, pytest.approx(held_s, abs=0.1))]
