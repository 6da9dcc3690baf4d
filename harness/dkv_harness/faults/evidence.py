"""Finds ``Evidence`` that a fault has had an effect: a dropped or delayed message, a failed write, a dead process.

That an injector has accepted a fault is no evidence. The functions named ``watch_…`` note a counter, so they are called
before the fault is injected::

    was_delayed = await watch_links(world, links, shape)
    await world.links.shape(number, dict.fromkeys(links, shape))
    ...
    fired = await was_delayed()
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from dkv_harness.cluster.access.fault_ports import FAULT_S
from dkv_harness.cluster.access.links import SHORT_DELAY_S
from dkv_harness.errors import HarnessError
from dkv_harness.faults.fault import Evidence
from dkv_harness.faults.world import World
from dkv_harness.interfaces import CLIENTS, Link, Shape
from dkv_harness.survey.survey import State

JUMP_TOLERANCE_S = 0.05
"""Tolerance between the jump that was requested and the change of offset that the node reports."""

_EFFECTS = {
    "delay_s": "delayed",
    "jitter_s": "delayed",
    "rate_bytes_s": "delayed",
    "loss": "lost",
    "duplicate": "doubled",
    "reorder": "overtaken",
}
"""Maps each field of a link fault (``Shape``) to the name of the node's counter of the messages that it affected."""

Counts = Mapping[Link, int]


def any_of(found: Iterable[bool | None]) -> bool | None:
    """Combine several observations of whether a fault had an effect, where None means unknown.

    Return True if any is True, False if all are False, and otherwise None.
    """
    results = set(found)
    if True in results:
        return True
    return None if None in results else False


# ---- links


async def watch_cuts(world: World, links: Collection[Link]) -> Evidence:
    """Return an async function that reports whether a cut has stopped any traffic on these links since this call."""
    if world.kernel is not None:
        return await _watch_network(partial(world.kernel.dropped, links))
    return await _watch_hooks(world, links, {"send held"})


async def watch_links(world: World, links: Collection[Link], *shapes: Shape) -> Evidence:
    """Return an async function that reports whether the link faults ``shapes`` have affected traffic on these links.

    dkv's nodes count each type of effect separately. So a delay that another fault causes is not mistaken for evidence
    of a loss.
    """
    relayed = world.packet_effects
    if relayed is not None and (world.hooks is None or any(CLIENTS in link for link in links)):

        async def count() -> Counts:
            return {link: relayed(link) for link in links}

        return await _watch_network(count)
    sent = await _watch_hooks(world, links, {f"send {effect}" for shape in shapes for effect in effects_of(shape)})
    if not any(0 < shape.delay_s < SHORT_DELAY_S for shape in shapes):
        return sent
    received = await _watch_hooks(world, [(receiver, sender) for sender, receiver in links], {"receive delayed"})

    async def at_either_end() -> bool | None:
        return any_of([await sent(), await received()])

    return at_either_end


def effects_of(shape: Shape) -> set[str]:
    """Return the names of the effects that a link fault can have on messages, such as ``delayed`` or ``Vote lost``."""
    common = {effect for field, effect in _EFFECTS.items() if getattr(shape, field)}
    return common | {f"{kind} {effect}" for kind, own in shape.messages.items() for effect in effects_of(own)}


async def _watch_network(count: Callable[[], Awaitable[Counts]]) -> Evidence:
    before = await count()

    async def has_grown() -> bool:
        return any(now > before[link] for link, now in (await count()).items())

    return has_grown


async def _watch_hooks(world: World, ends: Collection[Link], effects: Collection[str]) -> Evidence:
    """Return an async function that reports whether a link fault has affected any message since this call.

    It compares the nodes' own counters for the named ``effects``, such as "delayed". Each pair in ``ends`` is (the node
    whose counters are read, its peer). A node's counters go back to 0 when the node restarts.
    """

    async def count() -> Counts:
        states = await _hook_states(world, {node for node, _ in ends})
        by_end = {(node, peer): states[node].get("effects", {}).get(peer, {}) for node, peer in ends if node in states}
        return {end: sum(counts.get(effect, 0) for effect in effects) for end, counts in by_end.items()}

    lives = world.lives.copy()
    before = await count()

    def compare(end: Link, now: Counts) -> bool | None:
        if end not in now:
            return None
        if world.lives[end[0]] != lives[end[0]]:
            return now[end] not in (0, before.get(end)) or None
        return now[end] > before[end] if end in before else None

    async def has_grown() -> bool | None:
        now = await count()
        return any_of(compare(end, now) for end in ends)

    return has_grown


async def _hook_states(world: World, names: Collection[str]) -> dict[str, Mapping[str, Any]]:
    """Query the fault injection port of each named node, and return the states of the nodes that answer.

    Paused nodes are skipped, to avoid waiting for their timeout.
    """
    states: dict[str, Mapping[str, Any]] = {}

    async def ask(name: str) -> None:
        with suppress(HarnessError):
            states[name] = await world.ports.state(name)

    paused = {member.name for member in world.survey.members if member.state is State.PAUSED}
    await asyncio.gather(*(ask(name) for name in sorted(names) if name not in paused))
    return states


# ---- processes


async def all_are(process: str, world: World, names: Sequence[str]) -> bool:
    """Whether the processes of all named nodes are currently in the state ``process``, such as "dead" or "paused"."""
    samples = (await world.system.survey()).samples
    return bool(names) and all(name in samples and samples[name].process == process for name in names)


async def watch_cpus(world: World, names: Sequence[str]) -> Evidence:
    """Return an async function that reports whether CPU throttling has stopped any of these nodes since this call."""
    before_s = await world.system.throttled_s()

    async def has_grown() -> bool:
        now_s = await world.system.throttled_s()
        return any(now_s.get(name, 0.0) > before_s.get(name, 0.0) for name in names)

    return has_grown


# ---- disks and clocks


async def disks_were_hit(world: World, names: Sequence[str], faults: Mapping[str, Any]) -> bool | None:
    """Whether the disk ``faults`` have failed or delayed at least one disk operation on one of these nodes.

    Only operations since the faults were last set count.
    """
    if world.disks is not None:
        return any([await world.disks.disk_effects(name) for name in names])
    return any_of(await asyncio.gather(*(_disk_was_hit(world, name, faults) for name in names)))


async def _disk_was_hit(world: World, name: str, faults: Mapping[str, Any]) -> bool | None:
    with suppress(HarnessError):
        count = (await world.ports.state(name)).get("disk_effects")
        if count == 0 and faults.get("full"):
            return await _refuses_writes(world, name)
        return None if count is None else count > 0  # The fault hooks of older dkv versions report no count.
    if await world.dead([name]):
        return bool(faults.get("io_error") or faults.get("full")) or None  # These make a node exit.
    # A node answers between two flushes, and needs several turns of its event loop for that.
    is_stuck_in_flush: bool = faults.get("fsync_delay_s", 0.0) >= FAULT_S / 2
    return is_stuck_in_flush or None


async def _refuses_writes(world: World, name: str) -> bool:
    """Whether the node's status reports a disk problem, which makes it refuse writes.

    A node that sees no free space refuses writes before they reach its disk, so the disk counts no failed operation.
    """
    status = (await world.system.survey()).statuses.get(name)
    return status is not None and any(trouble.check == "disk" for trouble in status.troubles)


async def watch_clocks(world: World, names: Sequence[str], which: str, setting: Mapping[str, float]) -> Evidence:
    """Return an async function that reports whether a clock fault has taken effect on all of these nodes.

    ``which`` names the clock. ``setting`` has the ``rate`` at which it must run, or the ``jump_s`` that it must have
    made.
    """
    before = {name: await _clock_state(world, name, which) for name in names}

    async def has_changed(name: str) -> bool:
        now = await _clock_state(world, name, which)
        if "rate" in setting:
            return now.get("rate") == setting["rate"]
        gained_s = now.get("offset_s", 0.0) - before[name].get("offset_s", 0.0)
        return gained_s != 0 and abs(gained_s - setting["jump_s"]) < JUMP_TOLERANCE_S

    async def have_changed() -> bool:
        return bool(names) and all([await has_changed(name) for name in names])

    return have_changed


async def _clock_state(world: World, name: str, which: str) -> Mapping[str, float]:
    """Return the fault state (rate and offset) of the clock ``which`` of the node ``name``.

    If the node is still starting, wait until it answers. Raises Refused if it is not running.
    """
    clock: dict[str, float] = {}

    async def ask(node: str) -> None:
        clock.update((await world.node_clocks.state(node)).get("clock", {}).get(which, {}))

    await world.require(name, ask)
    return clock
