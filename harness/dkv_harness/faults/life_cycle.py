"""``LifeCycle`` injects one fault, checks that it had an effect, and heals it, and records each of these phases.

It is used for the faults of a chaos plan, of a test's ``with`` blocks, and of chaos episodes. The callers decide only
what is done, and when.

Invariant: a fault is recorded as effective ("fired") only if its ``Evidence`` has shown an effect.
"""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

from dkv_harness.errors import HarnessError
from dkv_harness.faults.descriptions import Description
from dkv_harness.faults.fault import Evidence, Injection
from dkv_harness.history.records import FaultRecord, Phase

HOLD_S = 1.5
"""The maximum extra time for which a chaos run keeps a fault active if it has had no effect yet.

This is enough for a link fault to affect a message, because even an idle link carries a ping within that time.
"""
POLL_S = 0.05


@dataclass
class LifeCycle:
    """Tracks and records the phases (injection, check for an effect, healing) of the fault ``number`` of a run.

    ``clock`` is the run's clock, and ``record`` receives the lines of faults.jsonl.
    """

    number: int
    kind: str
    clock: Callable[[], float]
    record: Callable[[FaultRecord], None]
    description: Description = field(default_factory=Description)
    injection: Injection = field(default_factory=Injection, init=False)
    fired: bool | None = field(default=None, init=False)
    """Whether an effect was seen so far, or None if that is unknown."""
    _why_unknown: str = field(default="", init=False)

    async def inject(self, nodes: tuple[str, ...], injecting: Awaitable[Injection]) -> Injection:
        """Await ``injecting``, which injects the fault into ``nodes``, and record the injection.

        If it fails, the fault is recorded as having had no effect, and the error is raised again.
        """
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
        """Record an injection that the caller performs itself, because it injects several faults in one operation."""
        self.injection = injection
        self._record(Phase.INJECT, self.clock())

    def skip(self, reason: str) -> None:
        """Record that the fault is not injected at all."""
        self._record(Phase.INJECT, self.clock(), fired=False, detail=reason)

    async def look(self, evidence: Evidence) -> bool:
        """Check whether the fault has had an effect, and return the result. Once an effect is seen, it is remembered.

        Call this before anything that erases the evidence, such as a restart.
        """
        if not self.fired:
            try:
                self.fired = await evidence()
                self._why_unknown = ""
            except HarnessError as silence:
                self.fired = None
                self._why_unknown = str(silence)
        return bool(self.fired)

    async def probe(self, evidence: Evidence, *, hold_s: float) -> bool:
        """Wait at most ``hold_s`` for the fault to have an effect. Record and return whether it had one."""
        began_s = self.clock()
        while not await self.look(evidence) and self.clock() < began_s + hold_s:  # noqa: ASYNC110 - nodes are polled
            await asyncio.sleep(POLL_S)
        self._record(Phase.PROBE, began_s, fired=self.fired, detail=self._why_unknown)
        return bool(self.fired)

    async def heal(self, healing: Awaitable[object]) -> None:
        """Await ``healing``, which ends the fault, and record that. If it raises HarnessError, record and re-raise the
        error.
        """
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
                torn=self.injection.torn if phase is Phase.PROBE else (),
                description=self.description.line if phase is Phase.INJECT else "",
                category=self.description.category if phase is Phase.INJECT else "",
            )
        )
