"""The roles and variants that a budget's faults take in turn."""

import asyncio
import random

import pytest
from dkv_harness.cluster.file_damage.damage import Aim, DataFile, choose
from dkv_harness.experiment.nemesis import Nemesis
from dkv_harness.faults.catalog import KINDS
from dkv_harness.faults.fault import ClusterShape
from dkv_harness.faults.plan.drawing import draw_in_turn

from tests.harness.fake_system import FakeSystem
from tests.harness.faults.life_cycle import as_fault, life, look
from tests.harness.virtual_time import run


@pytest.mark.parametrize(
    ("kind", "roles"),
    [
        ("kill", {"leader", "follower"}),
        ("late-entries", {"leader", "follower"}),
        ("power-loss", {"leader", "follower", "all"}),
    ],
)
def test_consecutive_draws_of_a_fault_kind_target_every_role(kind, roles):
    drafts = [draw_in_turn(KINDS[kind], random.Random(turn), ClusterShape(3), turn) for turn in range(len(roles))]
    assert {draft.targets[0] for draft in drafts} == roles


def test_after_a_power_loss_with_slow_disks_only_a_minimal_majority_restarts_at_first():
    system = FakeSystem(5)
    _, _, _, during = run(life("power-loss-slow-disks", 1, system, turn=0))
    assert sorted(during) == ["dead"] * 2 + ["running"] * 3


def test_the_record_of_an_interrupted_power_loss_fault_names_the_nodes_with_slow_disks():
    records = []

    async def interrupt():
        system = FakeSystem(3)
        await system.start()
        world = system.target().world(asyncio.get_running_loop().time)
        await asyncio.sleep(0.5)
        await look(world)
        draft = draw_in_turn(KINDS["power-loss-slow-disks"], random.Random(1), ClusterShape(3), 0)
        injecting = Nemesis(world, 1, world.clock, records.append).run([as_fault("power-loss-slow-disks", draft)])
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(injecting, 1.05)

    run(interrupt())
    assert records[0].detail.endswith("being injected; n2, n1 had slow disks, and restart first")


def test_the_add_fault_isolates_one_follower_during_the_join_and_another_during_the_leave():
    system = FakeSystem(3)
    cuts = []

    async def set_links(verb, names, links, shapes):
        sources = [source for source, _ in links]
        cuts.append(max(sources, key=sources.count, default=None))

    system.set_links = set_links
    run(life("add", 1, system, turn=0))
    assert set(cuts[::2]) == set(system.nodes) - {system.leader}
    assert cuts[1::2] == [None, None]


@pytest.mark.parametrize(
    ("preferred", "hit"), [("segment-", {"segment-2"}), ("absent", {"segment-1", "segment-2", "journal"})]
)
def test_damage_hits_the_largest_file_of_the_preferred_type(preferred, hit):
    files = [
        DataFile(name, 10 + place, 0, (range(10),)) for place, name in enumerate(["segment-1", "segment-2", "journal"])
    ]
    assert {choose(files, Aim(preferred=preferred), random.Random(seed)).file.name for seed in range(40)} == hit
