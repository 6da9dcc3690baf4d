"""Faults that damage flushed data: a node is stopped, one of its files is changed, and it is started again.

Healing only starts the node. The node then either repairs itself while later faults run, or refuses to start and is
replaced as the system's manual prescribes (``World.tend_damaged``). Until then it counts as damaged
(``dkv_harness.faults.damaged``).
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING

from dkv_harness.cluster.file_damage.damage import Aim, DamageKind
from dkv_harness.errors import Refused
from dkv_harness.faults.fault import ClusterShape, Draft, Family, Fault, Injection, Kind, milli
from dkv_harness.faults.kinds.process import draw_targets
from dkv_harness.faults.world import World
from dkv_harness.interfaces import Ability, NotApplied, Unknown

if TYPE_CHECKING:
    import random

DOWN_S = (0.2, 1.0)
STOPPED_SHARE = 0.25
"""The fraction of file corruption faults that stop the node gracefully instead of killing it.

A graceful stop leaves different files than a kill.
"""
UNDECIDED_S = 5.0
"""How long a request to remove a node may still take effect if it got no answer.

The time counts from the end of the fault that sent the request. If the node is still a voter after this time, the
removal is assumed to have failed.
"""
SPARE_S = UNDECIDED_S + 1.0
POLL_S = 0.2
"""The poll interval of ``victims`` while it waits until a node's files may be damaged. SPARE_S is the timeout.

Damage is allowed only if every Raft group can afford to lose a voter. That may be temporarily untrue while a membership
change is under way or has an unknown outcome.
"""
SEGMENT = "segment-"
CHECKPOINT = "checkpoint"
PREFERRED_FILES = (SEGMENT, CHECKPOINT, "journal")
"""The types of dkv's data files. ``chaos --budget`` damages each type in turn.

With a purely random choice, most damage would hit the journal.
"""
SEGMENT_WRITE_TIMEOUT_S = 2.0
SEGMENT_WRITE_BYTES = 300_000
"""The size of the write that is sent before a log segment is damaged.

A write of this size goes straight into a new segment. That segment then has data that the node still needs: no
checkpoint covers it yet, and no client overwrites it.
"""


async def victims(world: World, fault: Fault, wanted: Sequence[str], others: Sequence[str] = ()) -> list[str]:
    """Choose the nodes whose files this fault will damage, and reserve them for it.

    Returns the nodes in ``wanted`` that may be damaged or, if there are none, one node from ``others``. Raises Refused
    if no node qualifies within SPARE_S.
    """
    give_up = world.clock() + SPARE_S
    while True:
        await world.poll()
        samples = world.survey.samples
        leaving = world.leaving | world.stayed if world.clock() < world.members_changed_s + UNDECIDED_S else ()
        free = [name for name in others if world.claims.get(name, fault.number) == fault.number]
        chosen = world.damaged.allowed(wanted, samples, leaving)
        if chosen := chosen or world.damaged.allowed(free, samples, leaving)[:1]:
            world.claims |= dict.fromkeys(chosen, fault.number)
            return chosen
        if world.clock() > give_up:
            counted = ", ".join(sorted(world.damaged.counted))
            beside = f" in addition to {counted}, which may still be damaged" if counted else ""
            raise Refused(
                f"a Raft group would lose its healthy majority if a voter were damaged{beside}: nothing was damaged"
            )
        await world.sleep(POLL_S)


async def damage(world: World, names: Sequence[str], aim: Aim, rng: random.Random) -> str:
    """Damage a file of each of these stopped nodes, and return a description. Raises Refused if no file has changed."""
    sentences = []
    before = world.survey.samples.values()
    for name in names:
        try:
            what = await world.data_files.corrupt(name, aim, rng)
        except Refused as refusal:
            sentences.append(f"{name} was not damaged: {refusal}")
            continue
        world.damaged.note(name, what, world.clock(), before)
        sentences.append(f"{name}: {what}")
    if not any(sentence.startswith(f"{name}: ") for name, sentence in zip(names, sentences, strict=True)):
        raise Refused("; ".join(sentences))
    return "; ".join(sentences)


async def _fill_segment(world: World) -> None:
    """Write a large value, so that the newest log segment has data to damage. It is not recorded in the history.

    If the write fails, an older segment will be damaged instead.
    """
    client = world.system.client(SEGMENT_WRITE_TIMEOUT_S)
    try:
        with suppress(NotApplied, Unknown):
            await client.write("large", "." * SEGMENT_WRITE_BYTES)
    finally:
        await client.close()
    await world.sleep(POLL_S)  # The target may not have been in the majority that acknowledged it.


class Corruption(Kind):
    """Base of the faults that stop nodes and damage one file of each. A subclass's ``name`` is its ``DamageKind``.

    With the parameter ``stopped`` the nodes get SIGTERM instead of SIGKILL. The parameters ``file`` and ``offset`` are
    never drawn from the seed; only a user sets them.
    """

    family = Family.CORRUPTION
    needs = frozenset({Ability.PROCESS})
    nodes_min = 3

    def draw(self, rng: random.Random, cluster: ClusterShape) -> Draft:
        return Draft(milli(rng.uniform(*DOWN_S)), draw_targets(rng, cluster), {"stopped": rng.random() < STOPPED_SHARE})

    def vary(self, draft: Draft, turn: int) -> Draft:
        return replace(
            draft, parameters={**draft.parameters, "preferred": PREFERRED_FILES[turn % len(PREFERRED_FILES)]}
        )

    async def inject(self, world: World, fault: Fault, nodes: tuple[str, ...], rng: random.Random) -> Injection:
        preferred = fault.parameters.get("preferred")
        if preferred == SEGMENT and world.hooks is not None:  # Only dkv has fault hooks.
            await _fill_segment(world)
        is_named = set(fault.targets) == set(nodes)
        again = [] if is_named else [name for name in world.survey.names if name in world.damaged.counted]
        names = await victims(world, fault, nodes, again)
        if is_named and len(names) < len(nodes):
            raise Refused(
                f"{', '.join(nodes)} cannot be damaged without costing a Raft group its healthy majority: nothing was "
                "damaged"
            )
        aim = Aim(DamageKind(self.name), fault.parameters.get("file"), fault.parameters.get("offset"), preferred)
        await (world.system.terminate if fault.parameters.get("stopped") else world.system.kill)(names)
        detail = await damage(world, names, aim, rng)  # It raises unless a file was seen to have changed.
        return Injection(tuple(names), detail=detail, at_s=world.clock(), was_felt=True)

    async def heal(self, world: World, fault: Fault, injection: Injection) -> None:
        claimed = [name for name, number in world.claims.items() if number == fault.number]
        await world.launch(await world.dead(list(dict.fromkeys([*injection.nodes, *claimed]))))


class FlipBit(Corruption):
    """Inverts one bit of a file."""

    name = DamageKind.FLIP_BIT.value
    does = "inverts one bit in a file of a stopped node"


class ZeroBlock(Corruption):
    """Zeroes one aligned block of 4 KiB, or gives it other contents."""

    name = DamageKind.ZERO_BLOCK.value
    does = "overwrites one block in a file of a stopped node"


class CutFile(Corruption):
    """Truncates a file."""

    name = DamageKind.CUT_FILE.value
    does = "truncates a file of a stopped node"


class LoseFile(Corruption):
    """Deletes a file."""

    name = DamageKind.LOSE_FILE.value
    does = "deletes a file of a stopped node"
