"""``LifeCycle`` takes one fault through its phases: it is injected, probed and healed, and each phase is recorded.

The faults of a plan, of a test's ``with`` blocks and of episodes all go through it. Their callers decide only what is
done, and when.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

from dkv_harness.errors import HarnessError
from dkv_harness.faults.fault import Injection
from dkv_harness.history.records import FaultRecord, Phase


@dataclass
class LifeCycle:
    """The fault ``number`` of a run. ``clock`` is the run's clock, and ``record`` gets the lines of faults.jsonl."""

    number: int
    kind: str
    clock: Callable[[], float]
    record: Callable[[FaultRecord], None]
    injection: Injection = field(default_factory=Injection, init=False)

    async def inject(self, nodes: tuple[str, ...], injecting: Awaitable[Injection]) -> Injection:
        """Await the injection into ``nodes``. If it fails, the fault has not fired, and the error is raised again."""
        began_s = self.clock()
        self.injection = Injection(nodes)
        try:
            self.injection = await injecting
        except (HarnessError, NotImplementedError) as refusal:
            self._record(Phase.INJECT, began_s, fired=False, detail=str(refusal))
            raise
        except asyncio.CancelledError as interruption:
            # A fault of several steps often causes the violation before its last step, so the report must show it.
            details = ["the run stopped while it was being injected", *getattr(interruption, "__notes__", ())]
            self._record(Phase.INJECT, began_s, detail="; ".join(details))
            raise
        self._record(Phase.INJECT, began_s)
        return self.injection

    def note_injected(self, injection: Injection) -> None:
        """Record an injection that the caller makes itself, together with those of other faults."""
        self.injection = injection
        self._record(Phase.INJECT, self.clock())

    def skip(self, reason: str) -> None:
        """Record that the fault is not injected at all."""
        self._record(Phase.INJECT, self.clock(), fired=False, detail=reason)

    async def probe(self, evidence: Callable[[], Awaitable[bool | None]]) -> None:
        """Record whether the fault has had an effect."""
        began_s = self.clock()
        try:
            self._record(Phase.PROBE, began_s, fired=await evidence())
        except HarnessError as silence:
            self._record(Phase.PROBE, began_s, detail=str(silence))

    def note_probed(self, fired: bool) -> None:
        self._record(Phase.PROBE, self.clock(), fired=fired)

    async def heal(self, healing: Awaitable[object]) -> None:
        """Await the healing. A HarnessError is recorded, and raised again."""
        began_s = self.clock()
        try:
            await healing
        except HarnessError as refusal:
            self._record(Phase.HEAL, began_s, detail=f"not healed: {refusal}")
            raise
        self._record(Phase.HEAL, began_s)

    def note_healed(self) -> None:
        """Record the end of a fault that the caller heals itself, or that needs no healing."""
        self._record(Phase.HEAL, self.clock())

    def _record(self, phase: Phase, began_s: float, *, fired: bool | None = None, detail: str = "") -> None:
        self.record(
            FaultRecord(
                fault=self.number,
                kind=self.kind,
                phase=phase,
                began_s=began_s,
                ended_s=self.clock(),
                nodes=self.injection.nodes,
                links=self.injection.links if phase is Phase.INJECT else (),
                fired=fired,
                detail=detail or self.injection.detail,
            )
        )
