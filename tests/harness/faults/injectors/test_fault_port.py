"""The fault ports' client, and the network that is made of them."""

import asyncio
import threading

import pytest
from dkv_harness.cluster import acts
from dkv_harness.cluster.access.links import Broken
from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.cluster.configuration.spec import ClusterSpec
from dkv_harness.errors import Refused
from dkv_harness.faults.injectors.dkv_hooks import DkvHooks
from dkv_harness.faults.injectors.split_network import SplitNetwork
from dkv_harness.faults.links import Links
from dkv_harness.interfaces import CLIENTS, Shape
from dkv_harness.systems.supervised.base import Supervised
from dkv_harness.systems.supervised.dkv import DkvSystem

from tests.harness.fake_fault_port import fresh

WHOLE = {(a, b): True for a in ("n1", "n2", "n3") for b in ("n1", "n2", "n3") if a != b}
CUT, SLOW = frozenset({("n1", "n2")}), {("n2", "n3"): Shape(delay_s=0.1)}


@pytest.fixture
def system(tmp_path, ports):
    made = DkvSystem(RunDir(tmp_path), ClusterSpec(nodes=3))
    made.operator.ports = made.operator.links = ports
    made.ports = DkvHooks(ports, made.arm, made.run_dir)
    return made


@pytest.mark.asyncio
async def test_clock_disk_crash_point_and_link_faults_reach_the_nodes_fault_port(fakes, system):
    await system.ports.clock("n1", {"wall": {"jump_s": 60}})
    await system.set_disk("n1", {"volatile": True})
    await system.ports.points("n1", {"fsync": 3})
    await Links(system.network).cut(1, CUT)
    assert fakes["n1"].requests == [
        ("/faults/clock", {"wall": {"jump_s": 60}}),
        ("/faults/disk", {"volatile": True}),
        ("/faults/points", {"fsync": {"kill_at": 3}}),
        ("/faults/links", {"n2": {"send": {"cut": True}}}),
    ]
    assert [(act.verb, *act.nodes) for act in acts.read(system.run_dir, 0)] == [
        ("volatile-disk", "n1"),
        ("cut", "n1", "n2"),
    ]
    assert (await system.ports.state("n1"))["disk"] == {"volatile": True}
    await system.ports.heal("n1")
    assert fakes["n1"].told == fresh() != fakes["n2"].told


@pytest.mark.asyncio
async def test_a_potentially_fatal_fault_is_recorded_even_if_the_request_to_inject_it_fails(fakes, system):
    await system.ports.points("n1", {"fsync": 1})
    await system.ports.points("n1", {})
    await system.set_disk("n2", {"io_error": True})
    await system.set_disk("n2", {"fsync_delay_s": 0.1})
    fakes["n3"].refusal = "I am exiting"
    with pytest.raises(Refused):
        await system.set_disk("n3", {"full": True})
    assert [(each.node, each.by) for each in system._armed] == [("n1", "points"), ("n2", "disk"), ("n3", "full")]


def test_missing_refusing_and_unreachable_fault_ports_give_clear_errors(fakes, ports):
    with pytest.raises(Refused, match=r"no node is running .of n9"):
        ports.state("n9")
    fakes["n2"].refusal = "no such point"
    with pytest.raises(Refused, match=r"n2 did not accept.*no such point"):
        ports.put("points", {"n2": {"lunch": 1}})
    fakes["n3"].shutdown()
    fakes["n3"].server_close()
    with pytest.raises(Refused, match=r"n3 .* no answer at its fault port"):
        ports.state("n3")
    assert [warning.split()[1] for warning in ports.set_links(Broken())] == ["n2", "n3"]


def test_a_cut_is_set_at_both_ends_and_can_be_removed(fakes, ports):
    ports.set_links(Broken(CUT, SLOW))
    assert [fake.told["links"] for fake in fakes.values()] == [
        {"n2": {"send": {"cut": True}}},
        {"n1": {"receive": {"cut": True}}, "n3": {"send": {"delay_s": 0.1}}},
        {},
    ]
    assert ports.passes([*WHOLE, ("n8", "n9")]) == {**WHOLE, ("n1", "n2"): False, ("n8", "n9"): None}
    ports.set_links(Broken())
    assert [fake.told["links"] for fake in fakes.values()] == [{}, {}, {}]
    assert ports.passes(list(WHOLE)) == WHOLE


@pytest.mark.asyncio
async def test_a_node_that_is_down_is_skipped_and_gets_its_link_faults_later(fakes, system):
    links = Links(system.network)
    for fake in fakes.values():
        fake.refusal = "I am not up yet"
    await links.cut(1, CUT)
    fakes["n2"].refusal = ""
    await links.tell_again()
    assert fakes["n1"].told["links"] == {}
    assert await system.network.passes([*CUT]) == {("n1", "n2"): False}  # the other end knows
    fakes["n1"].refusal = ""
    await links.tell_again()
    assert fakes["n1"].told["links"] == {"n2": {"send": {"cut": True}}}


@pytest.mark.asyncio
async def test_healing_waits_for_a_cancelled_link_cut_that_is_still_being_applied(ports, system):
    links, has_begun, may_go_on = Links(system.network), threading.Event(), threading.Event()

    def held(name, call):
        if name == "n1" and not has_begun.is_set():
            has_begun.set()
            may_go_on.wait(60)
        return call()

    ports.within = held
    cutting = asyncio.create_task(links.cut(1, CUT))
    await asyncio.to_thread(has_begun.wait, 60)
    cutting.cancel()
    healing = asyncio.create_task(links.heal())
    early, _ = await asyncio.wait([healing], timeout=0.2)
    may_go_on.set()
    await healing
    assert (early, ports.current()) == (set(), Broken())


@pytest.mark.asyncio
async def test_stopping_a_system_ends_the_background_thread_for_link_faults(tmp_path, ports):
    system = Supervised(RunDir(tmp_path), ClusterSpec(nodes=3), sign=lambda line: False)
    system.operator.links = ports
    before = set(threading.enumerate())
    await Links(system.network).cut(1, CUT)
    (thread,) = (each for each in set(threading.enumerate()) - before if each.name.startswith("links"))
    await system.stop()
    assert not thread.is_alive()


def test_link_delays_are_not_reapplied_when_only_the_set_of_cut_links_changes(ports):
    told, to_clients = [], {("n1", CLIENTS): Shape(loss=0.5)}
    network = SplitNetwork(ports, told.append)
    for cuts, count in [(frozenset(), 1), (CUT, 1), (CUT, 2)]:
        network.set_links(Broken(cuts, SLOW | to_clients))
        assert (told, ports.current()) == ([Broken(shapes=SLOW)] * count, Broken(cuts, to_clients))
