"""``FaultLog`` numbers the faults that episodes inject, and keeps the ``LifeCycle`` of each.

These faults are chosen during the run, so the plan does not list them.
"""

from collections.abc import Callable, Collection

from dkv_harness.faults.catalog import KINDS
from dkv_harness.faults.descriptions import Description, describe
from dkv_harness.faults.fault import Evidence, Fault, Injection
from dkv_harness.faults.life_cycle import LifeCycle
from dkv_harness.history.records import FaultRecord
from dkv_harness.interfaces import Link


class FaultLog:
    """Records the faults that episodes inject.

    ``faults`` lists those that were begun, in the same form as planned faults. So the run can be judged like one whose
    plan lists its faults.
    """

    def __init__(self, clock: Callable[[], float], record: Callable[[FaultRecord], None]) -> None:
        self._clock = clock
        self._record = record
        self._requests: list[tuple[LifeCycle, Evidence]] = []
        self.faults: list[Fault] = []

    def begin(self, kind: str, nodes: Collection[str], detail: str, links: Collection[Link] = ()) -> LifeCycle:
        """Record that a fault is injected now. The caller probes and heals it."""
        fault = Fault(number=len(self.faults) + 1, kind=kind, start_s=round(self._clock(), 3), duration_s=0.0)
        self.faults.append(fault)
        description = describe(KINDS[kind], {}) if kind in KINDS else Description()
        life = LifeCycle(fault.number, kind, self._clock, self._record, description)
        life.note_injected(Injection(tuple(nodes), tuple(sorted(links)), detail=detail))
        return life

    def request(self, kind: str, node: str, evidence: Evidence) -> None:
        """Record a request to change the members or the leader, in the same way as an injected fault.

        ``evidence`` is a function that checks whether the change has taken effect. An effect is recorded only if it is
        seen by the time that ``probe_requests`` is called.
        """
        life = self.begin(kind, [node], "requested")
        life.note_healed()
        self._requests.append((life, evidence))

    async def look_at_requests(self) -> None:
        """Check which of the requested changes of members or leader have begun to take effect, and record that.

        This must be done promptly, because a new leader may undo a change.
        """
        for life, evidence in self._requests:
            await life.look(evidence)

    async def probe_requests(self) -> None:
        while self._requests:
            life, evidence = self._requests.pop(0)
            await life.probe(evidence, hold_s=0.0)
