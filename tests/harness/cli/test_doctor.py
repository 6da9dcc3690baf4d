"""What the doctor tries, and what it only puts together from what it tried."""

from dkv_harness.cli.doctor import CUTS, DEADLY, GENTLE, PARTS
from dkv_harness.faults.catalog import KINDS, chosen
from dkv_harness.faults.kinds.partitions import Partition


def test_every_link_cut_that_the_doctor_injects_directly_is_a_simple_partition() -> None:
    assert all(isinstance(KINDS[name], Partition) for name in CUTS if name not in PARTS)


TRIED = {
    *CUTS,
    *GENTLE,
    *(name for names in DEADLY for name in names),
    "add",
    "flip-bit",
    "remove",
    "leave",
    "stop",
    "kill-all",
}


def test_the_doctor_injects_every_component_of_each_composite_fault() -> None:
    assert {part for parts in PARTS.values() for part in parts} <= TRIED - set(PARTS)


def test_the_doctor_covers_every_fault_kind() -> None:
    by_the_relay = set(chosen(["clients", "resets"]))  # It is tried on a link of its own, below the table.
    assert TRIED | set(PARTS) | by_the_relay == set(KINDS)
