"""The links that an episode's faults break."""

import pytest
from dkv_harness.chaos.episodes.faults import DROPPED, HELD, Faults
from dkv_harness.faults.plan.steps import NodeFault
from dkv_harness.interfaces import Shape


def spelt(links):
    return " ".join(sorted(map("".join, links)))


@pytest.mark.parametrize(
    ("fault", "cut", "dropping"),
    [
        (NodeFault.ISOLATED, "", "ab ac ba ca"),
        (NodeFault.DEAF, "", "ba ca"),
        (NodeFault.MUTE, "", "ab ac"),
        (NodeFault.CUT, "ab ac ba ca", ""),
        (NodeFault.FULL_DISK, "", ""),
    ],
)
def test_a_node_fault_breaks_only_the_links_of_the_affected_node(fault, cut, dropping):
    cuts, shapes = Faults({"a": fault}).links("abc", can_drop=True)
    assert (spelt(cuts), spelt(shapes)) == (cut, dropping)
    assert all(shape == DROPPED for shape in shapes.values())


def test_a_system_that_cannot_drop_single_messages_gets_link_cuts_instead():
    cuts, shapes = Faults(is_frozen=True).links("ab", can_drop=False)
    assert (spelt(cuts), shapes) == ("ab ba", {})


def test_a_link_keeps_its_message_delay_when_another_fault_adds_message_loss():
    _, shapes = Faults({"a": NodeFault.LATE}, {("b", "a"): HELD}).links("ab", can_drop=True)
    assert shapes["b", "a"] == Shape(delay_s=HELD.delay_s, loss=1.0)
