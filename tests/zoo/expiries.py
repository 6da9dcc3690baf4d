"""Mutants that keep a key for less than its time to live."""

from dkv.kv.state_machine import KeyValue
from tests.zoo.mutant import Mutant, edit

EXPIRIES = (
    Mutant(
        "early-expiry",
        "A set gives its key a tenth of the time to live: a service's registration vanishes before its first renewal.",
        (edit(KeyValue, "_set", ("clock_ms + command.ttl_ms", "clock_ms + command.ttl_ms // 10")),),
        workload="store",
    ),
)
