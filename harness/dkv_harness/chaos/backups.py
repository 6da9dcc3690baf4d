"""Takes backups while faults are active. At the end it restores each into a new cluster and checks the contents."""

import asyncio
import itertools
import random
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from dkv_harness.errors import HarnessError
from dkv_harness.experiment import copies
from dkv_harness.faults.plan.plan import Plan, PlannedOperation
from dkv_harness.faults.world import World
from dkv_harness.history.events import Event
from dkv_harness.history.records import Assumption, Check, Validity, declare_check
from dkv_harness.interfaces import Backups, NotApplied, Unrestorable
from dkv_harness.workloads.operations import Known, perform
from dkv_harness.workloads.owners.workload import Owners
from dkv_harness.workloads.recorder import Recorder
from dkv_harness.workloads.side_client import RunContext, SideClient

NAME = FOLDER = declare_check(
    "backups",
    "each backup can be restored, is a consistent snapshot, and includes every write that was acknowledged before "
    "it began",
)
EVERY_S = 20.0
USUAL_MAX = 10
"""The maximum number of backups that a run takes by default. Up to this limit it takes one per ``EVERY_S``.

Restoring and reading a backup takes about two seconds, so backups make a run at most a tenth longer.
"""
AGAIN_S = 0.2
"""The pause after a node has refused a backup, before the next node is asked."""
OWN_KEYS = 8
WRITE_EVERY_S = 0.02
"""The pause between the writes of an extra client, which writes OWN_KEYS keys.

Its writes give the backups known contents to be checked against. It is needed only if the store's contents are not
known otherwise, either from the recorded history or from an *owner* (a client that is the only writer of a prefix).
"""


def backups_for(duration_s: float) -> int:
    """Return the default number of backups for a run of this length."""
    return min(USUAL_MAX, int(duration_s / EVERY_S))


def moments(plan: Plan, count: int) -> list[float]:
    """Choose the times of ``count`` backups.

    The period in which faults occur is divided into ``count`` equal parts, and each part gets one backup. If a part
    contains a fault, the backup is taken in the second half of that fault. Otherwise it is taken in the middle of the
    part. This function has its own random generator, so the number of backups does not change the plan that a seed
    generates.
    """
    rng = random.Random(f"backups {plan.seed}")
    part_s = (plan.duration_s - plan.quiet_s) / count
    in_faults = [fault.start_s + fault.duration_s * rng.uniform(0.5, 0.9) for fault in plan.faults]
    return [
        rng.choice([time_s for time_s in in_faults if time_s // part_s == part] or [(part + 0.5) * part_s])
        for part in range(count)
    ]


@dataclass(frozen=True, slots=True)
class Taken:
    """A backup that was received completely."""

    file: Path
    node: str
    began_s: float
    ended_s: float


@dataclass
class BackupTaker(SideClient):
    """Takes ``count`` backups during a run and checks them afterwards.

    ``path`` is the run's directory, and ``clock`` is the run's clock.
    """

    backups: Backups
    world: World
    plan: Plan
    count: int
    path: Path
    clock: Callable[[], float]
    owners: Owners | None = None
    _taken: list[Taken] = field(default_factory=list)
    _refusals: list[str] = field(default_factory=list)
    _own_writes: list[Event] = field(default_factory=list)

    async def run(self, context: RunContext) -> None:
        """Take the backups at their planned times, until all are taken or the plan's duration is over."""
        (self.path / FOLDER).mkdir(exist_ok=True)
        async with asyncio.TaskGroup() as group:
            if self.owners is None and not self.plan.work.is_on_registers:
                group.create_task(self._write_own_keys())
            for number, time_s in enumerate(moments(self.plan, self.count), 1):
                await asyncio.sleep(time_s - self.clock())
                await self._take(number)

    def assumptions(self) -> list[Assumption]:
        """Report whether all planned backups were taken.

        A node is allowed to refuse a backup, so a missing one is no violation. It only means that the run has tested
        less.
        """
        sentence = f"{len(self._taken)} of {self.count} were taken"
        held = len(self._taken) == self.count
        if self._refusals and not held:
            sentence += f"; the last refusal: {self._refusals[-1]}"
        return [Assumption(name="backups taken", held=held, sentence=sentence)]

    async def finish(self, context: RunContext) -> list[Check]:
        """Restore and check the backups in order, stopping at the first that fails.

        Returns a list with one check, or an empty list if no backup was taken.
        """
        context.announce("restoring the backups")
        writes = copies.writes_of(context.events if self.plan.work.is_on_registers else self._own_writes)
        restored = []
        for taken in self._taken:
            check = await self._judge(taken, writes)
            if check.validity is not Validity.VALID:
                return [check]
            restored.append({"node": taken.node, "began_s": round(taken.began_s, 3), **check.detail})
        detail = {"restored": restored, "refused": len(self._refusals)}
        return [Check(name=NAME, validity=Validity.VALID, detail=detail)] if restored else []

    async def _judge(self, taken: Taken, writes: copies.Writes) -> Check:
        title = f"{FOLDER}/{taken.file.name}, taken at {taken.node} at {taken.began_s:.3f} s,"
        examine = partial(self.owners.check_restored, taken.began_s, taken.ended_s) if self.owners else None
        try:
            values = await self.backups.restored(taken.file, examine)
        except (Unrestorable, HarnessError) as error:
            validity = Validity.INVALID if isinstance(error, Unrestorable) else Validity.UNKNOWN
            return Check(
                name=NAME, validity=validity, sentence=f"{title} was not restored: {error}", time_s=taken.ended_s
            )
        copy = copies.Copy(title, taken.began_s, taken.ended_s, values)
        check = copies.check(NAME, copy, writes)
        if check.key is None or self.plan.work.is_on_registers:  # The report finds those writes in the history.
            return check
        return replace(check, last_operations=copies.last_writes(check.key, copy, writes))

    async def _take(self, number: int) -> None:
        """Ask the nodes in turn for a backup, until one delivers it or the plan's duration is over.

        The node that is furthest behind is asked first, because its backup is the most likely to be wrong.
        """
        file = self.path / FOLDER / f"{number}.backup"
        samples = self.world.survey.samples
        applied = {name: sample.applied for name, sample in samples.items() if sample.role}
        nodes = sorted(self.world.system.nodes, key=lambda name: (name not in applied, applied.get(name, 0)))
        for node in itertools.cycle(nodes):
            if (began_s := self.clock()) >= self.plan.duration_s:
                return
            try:
                await self.backups.take(node, file)
            except NotApplied as refusal:
                self._refusals.append(f"{node}: {refusal.code}")
                await asyncio.sleep(AGAIN_S)
            else:
                self._taken.append(Taken(file, node, began_s, self.clock()))
                return

    async def _write_own_keys(self) -> None:
        client = self.backups.client(self.plan.timeout_s)
        actor = Recorder(self.clock, [self._own_writes.append]).actor()
        try:
            for number in itertools.count():
                if self.clock() >= self.plan.duration_s or len(self._taken) == self.count:
                    return
                operation = PlannedOperation(0.0, 0, "write", f"backup-mark/{number % OWN_KEYS}", f"m{number}")
                await perform(operation, "register", client, actor, Known())
                await asyncio.sleep(WRITE_EVERY_S)
        finally:
            await client.close()
