"""The simple faults on real nodes: they combine, are shown under the names that were typed, and end."""

import json
from contextlib import suppress

import pytest
from dkv_harness.cluster.access.fault_ports import Unreached
from dkv_harness.cluster.operator import Command
from dkv_harness.cluster.verbs import commands, partitions

from tests.system.testbed import Testbed

pytestmark = pytest.mark.slow

SHOWN = {
    "slow n1 n2 5ms": "slower by 5 ms: n1 ↔ n2 (slow)",
    "loss n1 n2 1%": "1% of the messages are lost: n1 ↔ n2 (loss)",
    "bandwidth n1 n2 8Mbit/s": "limited to 1000 kB/s: n1 ↔ n2 (bandwidth)",
    "slow-disk n3 37ms": "n3's disk is slower by 37 ms (slow-disk)",
    "disk-full n3": "n3's disk is full (disk-full)",
    "slow-cpu n3 83%": "n3 runs 83% of the time (slow-cpu)",
    "clock-jump n2 50ms": "n2's monotonic clock is 0.05 s ahead (clock-jump)",
    "wall-jump n2 -1h": "n2's wall clock is 3600 s behind (wall-jump)",
}


def test_faults_are_shown_until_they_end(testbed: Testbed) -> None:
    def listed() -> set[str]:
        return set(partitions.current_faults(testbed.run_dir).sentences())

    def inject(command: str) -> None:
        commands.carry_out(testbed.cluster, Command(command), *command.split())

    def top(lines: int) -> str:
        return Testbed(testbed.run_dir.path, environ={"COLUMNS": "140", "LINES": str(lines)}).verb("top", "--once")

    testbed.verb("up", "3", "-d")
    with testbed.cluster.operator.restoring():  # As at the end of a load test.
        for command in SHOWN:
            inject(command)
        assert listed() == {*SHOWN.values()}
    assert listed() == set()

    for command in SHOWN:
        told = testbed.verb(*command.split())
    tall = top(80)
    assert [sentence for sentence in SHOWN.values() if sentence not in told or sentence not in tall] == []
    named = top(24).partition("all faults: ")[2].splitlines()[0]  # A small window has no room for the sentences.
    assert {*named.strip().split(", ")} == {command.split()[0] for command in SHOWN}
    inject("loss n1 n2 0%")
    inject("bandwidth n1 n2 unlimited")
    inject("slow-disk n3 0ms")
    faults = json.loads(testbed.verb("-o", "json", "slow-cpu", "n3", "100%"))["faults"]
    assert {fault["name"] for fault in faults} == {"slow", "disk-full", "clock-jump", "wall-jump"}
    testbed.verb("heal")
    assert listed() == set()


def test_the_faults_of_an_unresponsive_node_are_still_listed_and_kept(testbed: Testbed) -> None:
    def listed() -> set[str]:
        return {fault.name for fault in partitions.current_faults(testbed.run_dir).active()}

    def inject(*lines: str) -> None:
        for command in lines:
            commands.carry_out(testbed.cluster, Command(command), *command.split())

    testbed.verb("up", "1", "-d")
    inject("slow-disk n1 5ms", "clock-jump n1 50ms", "wall-jump n1 -1h", "pause n1")
    assert listed() == {"slow-disk", "clock-jump", "wall-jump"}
    with suppress(Unreached):  # As for a node that is stuck in a slow flush.
        testbed.cluster.operator.change_disks("disk-full", ["n1"], {"full": True})
    assert listed() == {"slow-disk", "disk-full", "clock-jump", "wall-jump"}
    inject("resume n1", "heal", "pause n1")
    assert listed() == set()
    inject("resume n1", "slow-disk n1 5ms", "restart n1", "pause n1")
    assert listed() == set()
