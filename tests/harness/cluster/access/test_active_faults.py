"""Under which names the active faults are shown, and which states of a clock count as faults."""

import pytest
from dkv_harness.cluster.access.active_faults import settings_of, typed_names
from dkv_harness.cluster.access.links import Broken
from dkv_harness.cluster.acts import Act
from dkv_harness.interfaces import Link, Shape

A, B = ("n1", "n2"), ("n1", "n3")


def act(typed: str, verb: str, *nodes: str, links: tuple[Link, ...] = ()) -> Act:
    return Act(verb, nodes, 0, 0, typed, 0, 1, typed, links)


ISOLATE = act("isolate", "isolate", "n1", links=(A, B))


@pytest.mark.parametrize(
    ("acts", "sentences"),
    [
        ([], ["cut: n1 ↛ n2, n1 ↛ n3"]),
        ([ISOLATE], ["cut: n1 ↛ n2, n1 ↛ n3 (isolate)"]),
        ([ISOLATE, act("one-way", "cut", "n1", links=(A,))], ["cut: n1 ↛ n3 (isolate)", "cut: n1 ↛ n2 (one-way)"]),
        (
            [ISOLATE, act("loss", "loss", "n1", links=(A,)), act("heal", "heal", "n2")],
            ["cut: n1 ↛ n2, n1 ↛ n3 (isolate)"],
        ),
        (
            [act("isolate", "isolate", "n1", links=(A,)), act("add", "add", "n3")],
            ["cut: n1 ↛ n2, n1 ↛ n3 (isolate)"],
        ),
        ([ISOLATE, act("heal", "heal")], ["cut: n1 ↛ n2, n1 ↛ n3"]),
    ],
)
def test_a_cut_link_is_labelled_with_the_most_recent_command_that_cut_it(acts: list[Act], sentences: list[str]) -> None:
    assert Broken(frozenset({A, B}), names=typed_names(acts)).sentences() == sentences


def test_a_fault_is_shown_under_the_alias_that_the_user_typed() -> None:
    names = typed_names(
        [act("throttle", "throttle", "n1"), act("slow-cpu", "throttle", "n2"), act("", "throttle", "n3")]
    )
    broken = Broken(settings={"cpu.share": dict.fromkeys(("n1", "n2", "n3"), 0.5)}, names=names)
    assert [fault.name for fault in broken.active()] == ["throttle", "slow-cpu", "slow-cpu"]


def test_each_fault_of_one_link_has_its_own_line() -> None:
    assert Broken(shapes={A: Shape(delay_s=0.05, loss=0.1, rate_bytes_s=2000, jitter_s=1)}).sentences()[:3] == [
        "slower by 50 ms: n1 → n2 (slow-link)",
        "10% of the messages are lost: n1 → n2 (loss)",
        "limited to 2 kB/s: n1 → n2 (bandwidth)",
    ]


def test_the_leftover_offset_of_a_healed_monotonic_clock_is_not_shown_as_a_fault() -> None:
    state = {"clock": {"monotonic": {"rate": 1.0, "offset_s": 5.000001}, "wall": {"rate": 1.0, "offset_s": 1e-6}}}
    restarted = {"clock": {"monotonic": {"rate": 1.0, "offset_s": 0.0}}}
    states = {"n1": state, "n2": state, "n3": restarted}
    assert settings_of(states, jumps_s={"n2": 2.0, "n3": 2.0}) == {"monotonic.jump_s": {"n2": 2.0}}
