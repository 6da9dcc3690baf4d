"""Mutants of counts, which only the workload ``count`` shows."""

from dkv.kv.state_machine import KeyValue
from tests.zoo.mutant import Mutant, edit

COUNTS = (
    Mutant(
        "count-adds-up-states",
        "A count that examines each key reads each page from the newest state: it sees half a transaction.",
        (edit(KeyValue, "count_from", ("self.clock_ms, view,", "self.clock_ms, None,")),),
        groups=2,
        faults="move-slots",
        workload="count",
        pace=("--rate", "30"),
    ),
)
