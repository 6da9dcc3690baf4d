"""Which commands end which faults."""

import pytest
from dkv_harness.cluster.verbs import repairs


@pytest.mark.parametrize(
    ("command", "fault", "ends", "is_repair"),
    [
        ("start all", "kill leader", True, True),
        ("up, by hand", "down, by hand", True, True),
        ("heal", "throttle n1 10%", True, True),
        ("slow-cpu all 100%", "throttle n1 10%", True, True),
        ("slow-disk n1,n2 0ms, by hand", "slow-disk n1 1s", True, True),
        ("app-slow web 0ms", "app-slow web 1s", True, True),
        ("bandwidth all unlimited", "bandwidth n1 1kB/s", True, True),
        ("restart all", "kill follower", True, False),
        ("roll", "stop n1", True, False),
        ("kill n1", "pause n1", True, False),
        ("heal", "kill leader", False, True),
        ("loss all 0%", "slow-disk n1 1s", False, True),
        ("slow-disk n1 2s", "slow-disk n1 1s", False, False),
        ("slow-disk --help", "quiet", False, False),
    ],
)
def test_a_command_ends_a_fault_and_is_a_repair_if_it_does_nothing_else(command, fault, ends, is_repair):
    assert (repairs.ends(command, fault), repairs.is_repair(command)) == (ends, is_repair)
