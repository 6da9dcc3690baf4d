"""``Obstruction`` injects the fault that interrupts a Raft activity, such as an election, and detects its effect.

The code calls such a fault an *obstacle*.
"""

import asyncio
import itertools
from contextlib import suppress
from dataclasses import replace
from functools import partial

from dkv_harness.chaos.episodes.context import Context
from dkv_harness.chaos.episodes.faults import DROPPED, HELD, Faults
from dkv_harness.errors import HarnessError
from dkv_harness.faults import evidence
from dkv_harness.faults.fault import Evidence
from dkv_harness.faults.kinds.disks import HANGS
from dkv_harness.faults.life_cycle import LifeCycle
from dkv_harness.faults.links import overlaid
from dkv_harness.faults.plan.step_drawing import OBSTACLE_KINDS
from dkv_harness.faults.plan.steps import Activity, Obstacle, Step
from dkv_harness.interfaces import Link, MessageKind, Shape

SLOW_DISK = {"fsync_delay_s": HANGS["fsync_delay_s"]}
DUPLICATED = Shape(duplicate=0.7, reorder=0.3)
DELAY_SHARE = 0.7
"""The round-trip time of slowed links, as a fraction of the election timeout. The delay alone starts no election."""
PARTLY_DROPPED = Shape(loss=0.3)
"""The link setting that drops only some of the messages of a snapshot transfer.

If all were dropped, the transfer would not even begin.
"""
TRANSFER = (MessageKind.SNAPSHOT_PULL, MessageKind.SNAPSHOT_CHUNK)


class Obstruction:
    """The fault that interrupts one step's Raft activity.

    ``subject`` is the node that the activity concerns, which may not have been started yet.
    """

    def __init__(self, context: Context, step: Step, leader: str, subject: str, election_s: float) -> None:
        assert step.obstacle is not None, f"step {step.number} has no obstacle"
        self._context = context
        self._world = context.experiment.world
        self._step = step
        self._obstacle = step.obstacle
        self._subject = subject
        self._election_s = election_s
        is_at_subject = step.activity in (Activity.ELECTION, Activity.SNAPSHOT, Activity.TRANSFER) or step.is_narrow
        can_be_hit = step.activity is Activity.SNAPSHOT or subject in context.healthy
        self._victim = subject if is_at_subject and can_be_hit else leader
        self._hits_before = 0
        self._life: LifeCycle | None = None
        """The record of this fault, or None if the fault is ``Obstacle.CUT``.

        Every interruption ends with a cut of all links, which the ``Injector`` records. ``Obstacle.CUT`` adds no fault
        to that cut, so it needs no record of its own.
        """

    @property
    def can_hit(self) -> bool:
        """Whether this fault strikes at one observable moment: a dropped or held message, or a crash.

        The other kinds, such as delays, act continuously.
        """
        return self._obstacle in (Obstacle.DROP, Obstacle.HOLD, Obstacle.CRASH)

    @property
    def description(self) -> str:
        where = f"on the links of {self._subject}" if self._step.is_narrow else "on all links"
        return {
            Obstacle.CUT: "no obstacle at first",
            Obstacle.DROP: f"{'some' if self._step.at in TRANSFER else 'all'} {self._step.at} messages dropped {where}",
            Obstacle.HOLD: f"all {self._step.at} messages held back {where}",
            Obstacle.DELAY: f"delays {where}",
            Obstacle.DUPLICATE: f"duplicated and reordered messages {where}",
            Obstacle.SLOW_DISK: f"a slow disk at {self._victim}",
            Obstacle.CRASH: f"{self._victim} set to crash at {self._step.at}",
        }[self._obstacle]

    async def begin(self, faults: Faults) -> None:
        """Apply ``faults`` to the cluster, together with this interrupting fault."""
        context = self._context
        is_at_node = self._obstacle in (Obstacle.SLOW_DISK, Obstacle.CRASH)
        nodes = [self._victim] if is_at_node else [self._subject] if self._step.is_narrow else context.view.nodes
        if self._obstacle is not Obstacle.CUT:
            self._life = context.log.begin(OBSTACLE_KINDS[self._obstacle][0], nodes, self.description, self._shapes())
            self._evidence = await self._watch()
        disks = {self._victim: SLOW_DISK} if self._obstacle is Obstacle.SLOW_DISK else {}
        self._hits_before = await self._hits(faults)
        if self._obstacle is Obstacle.CRASH:
            # A node that has yet to start gets its crash point below, and one that runs must have it before its links.
            await self._set_crash_point({self._step.at: 1})
        was_dead = self._victim in context.view.dead
        await context.injector.apply(replace(faults, shapes=overlaid(faults.shapes, self._shapes()), disks=disks))
        if self._obstacle is Obstacle.CRASH and was_dead:
            await self._set_crash_point({self._step.at: 1})

    async def has_hit(self) -> bool:
        """Return whether this fault has dropped or held a message, or crashed its node.

        A hit is remembered, since a node that has crashed may be started again before the fault ends.
        """
        return self._life is not None and self.can_hit and await self._life.look(self._evidence)

    async def _shows_hit(self) -> bool:
        if self._obstacle is Obstacle.CRASH:
            return self._victim in self._context.view.dead
        return await self._hits(self._context.injector.faults) > self._hits_before

    async def end(self) -> bool:
        """Remove this fault, and return whether it has had an effect. Call this after all links have been cut.

        Messages that are held back stay held, and a node that has crashed stays down. The method does not wait for a
        late effect of this fault, which the cut makes impossible. It waits only for the cut itself to have an effect.
        """
        context = self._context
        fired = self._life is not None and await self._life.probe(self._evidence, hold_s=0.0)
        was_cut = await context.injector.probe_cut()
        if self._obstacle is Obstacle.CRASH:
            await self._set_crash_point({})
        await context.view.poll()
        faults = context.injector.faults
        crashed = [node for node in context.healthy if node in context.view.dead]
        shapes = faults.shapes if self._obstacle is Obstacle.HOLD else {}
        context.injector.note_crashed(crashed)
        await context.injector.apply(replace(context.injector.faults, shapes=shapes, disks={}))
        if self._life is None:
            return was_cut
        self._life.note_healed()
        return fired

    async def _watch(self) -> Evidence:
        if self.can_hit:
            return self._shows_hit
        if self._obstacle is Obstacle.SLOW_DISK:
            return partial(evidence.disks_were_hit, self._world, [self._victim], SLOW_DISK)
        shapes = self._shapes()
        return await evidence.watch_links(self._world, shapes, *shapes.values())

    def _shapes(self) -> dict[Link, Shape]:
        step = self._step
        pairs = itertools.permutations(sorted({*self._context.view.nodes, self._subject}), 2)
        links = [link for link in pairs if self._subject in link or not step.is_narrow]
        round_trip_s = DELAY_SHARE * self._election_s
        match self._obstacle:
            case Obstacle.DROP:
                loss = PARTLY_DROPPED if step.at in TRANSFER else DROPPED
                return dict.fromkeys(links, Shape(messages={MessageKind(step.at): loss}))
            case Obstacle.HOLD:
                return dict.fromkeys(links, Shape(messages={MessageKind(step.at): HELD}))
            case Obstacle.DUPLICATE:
                return dict.fromkeys(links, DUPLICATED)
            case Obstacle.DELAY if step.is_narrow:  # The subject learns everything late, and the others at once.
                return {link: Shape(delay_s=round_trip_s) for link in links if link[1] == self._subject}
            case Obstacle.DELAY:
                return dict.fromkeys(links, Shape(delay_s=round_trip_s / 2))
        return {}

    async def _set_crash_point(self, kill_at: dict[str, int]) -> None:
        await self._world.tell(self._victim, lambda node: self._world.ports.points(node, kill_at))

    async def _hits(self, faults: Faults) -> int:
        """Count the messages that this fault has dropped or held back, on links between nodes that have no
        other fault.
        """
        if self._obstacle not in (Obstacle.DROP, Obstacle.HOLD):
            return 0
        view = self._context.view
        senders = [node for node in view.nodes if node not in faults.nodes and node not in view.dead]
        return sum(await asyncio.gather(*(self._hits_at(node, faults) for node in senders)))

    async def _hits_at(self, node: str, faults: Faults) -> int:
        with suppress(HarnessError):
            effects = (await self._world.ports.state(node)).get("effects", {})
            counts = (its for peer, its in effects.items() if peer not in faults.nodes)
            return sum(count for its in counts for effect, count in its.items() if f" {self._step.at} " in effect)
        return 0
