"""``FaultLog`` numbers the episodes' faults, which no plan lists, and keeps the ``LifeCycle`` of each."""

from __future__ import annotations

from collections.abc import Callable, Collection

from dkv_harness.faults.fault import Evidence, Fault, Injection
from dkv_harness.faults.life_cycle import LifeCycle
from dkv_harness.history.records import FaultRecord
from dkv_harness.interfaces import Link


class FaultLog:
    """``faults`` are those that were begun, in the form of planned faults. So a run is judged as one with a plan."""

    def __init__(self, clock: Callable[[], float], record: Callable[[FaultRecord], None]) -> None:
        self._clock = clock
        self._record = record
        self._requests: list[tuple[LifeCycle, Evidence]] = []
        self.faults: list[Fault] = []

    def begin(self, kind: str, nodes: Collection[str], detail: str, links: Collection[Link] = ()) -> LifeCycle:
        """Record that a fault is injected now. The caller probes and heals it."""
        fault = Fault(number=len(self.faults) + 1, kind=kind, start_s=round(self._clock(), 3), duration_s=0.0)
        self.faults.append(fault)
        life = LifeCycle(fault.number, kind, self._clock, self._record)
        life.note_injected(Injection(tuple(nodes), tuple(sorted(links)), detail=detail))
        return life

    def request(self, kind: str, node: str, evidence: Evidence) -> None:
        """Record a request to change the members or the leader. It may take effect until ``probe_requests``."""
        life = self.begin(kind, [node], "requested")
        life.note_healed()
        self._requests.append((life, evidence))

    async def look_at_requests(self) -> None:
        """Note the changes that have begun. A new leader may undo them."""
        for life, evidence in self._requests:
            await life.look(evidence)

    async def probe_requests(self) -> None:
        while self._requests:
            life, evidence = self._requests.pop(0)
            await life.probe(evidence, hold_s=0.0)
