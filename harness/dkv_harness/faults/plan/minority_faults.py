"""The faults of a liveness run. Each hits one node, and lasts until the other nodes have served requests."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from dkv_harness.faults.fault import UNTIL_SERVED, Fault, milli
from dkv_harness.faults.kinds.disks import HANGS, DiskFull, SlowFsync
from dkv_harness.faults.kinds.partitions import IsolateFollower, IsolateLeader, OneWay
from dkv_harness.faults.kinds.process import Kill, Pause

LEAST_S = 2.5
"""The check begins this long after the fault, so that the fault has taken effect. It is two of dkv's elections."""


@dataclass(frozen=True)
class MinorityFault:
    """A fault that a majority must tolerate for any length of time."""

    kind: str
    role: str
    parameters: Mapping[str, Any] = field(default_factory=dict)


HUNG_LEADER = MinorityFault(SlowFsync.name, "leader", HANGS)
COMPLETE_FAILURES = (
    MinorityFault(Kill.name, "leader"),
    MinorityFault(Pause.name, "leader"),
    MinorityFault(IsolateLeader.name, "leader"),
    MinorityFault(IsolateFollower.name, "follower"),
)
PARTIAL_FAILURES = (
    HUNG_LEADER,
    MinorityFault(SlowFsync.name, "follower", HANGS),
    MinorityFault(DiskFull.name, "leader", {"full": True}),
    MinorityFault(OneWay.name, "leader", {"sense": "deaf", "towards": "all"}),
    MinorityFault(OneWay.name, "follower", {"sense": "deaf", "towards": "all"}),
)
"""The node can still send. dkv tolerates that, but electing by majority does not imply it for another store."""


def among(kinds: Collection[str], *, is_dkv: bool) -> list[MinorityFault]:
    """Return the faults of these kinds that the system must tolerate."""
    tolerated = PARTIAL_FAILURES + COMPLETE_FAILURES if is_dkv else COMPLETE_FAILURES
    return [fault for fault in tolerated if fault.kind in kinds]


def schedule(faults: Sequence[MinorityFault], start_s: float, every_s: float) -> tuple[Fault, ...]:
    return tuple(
        Fault(
            number=place + 1,
            kind=fault.kind,
            start_s=milli(start_s + place * every_s),
            duration_s=LEAST_S,
            targets=(fault.role,),
            parameters={**fault.parameters, UNTIL_SERVED: True},
        )
        for place, fault in enumerate(faults)
    )
