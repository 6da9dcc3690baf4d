"""Lets the testbed's commands act on a ``Target``, whose links and disks are broken by the same means as in ``chaos``.

These means, the kernel's network and FUSE disks, work for any system, but only in the process that started its nodes.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import replace
from typing import Any

from dkv_harness.cluster import flood
from dkv_harness.cluster.cluster import Cluster
from dkv_harness.cluster.injectors import NETWORK_VERBS
from dkv_harness.cluster.links import Broken
from dkv_harness.cluster.operator import unrecorded
from dkv_harness.disk import mounts
from dkv_harness.experiment.event_list import Event
from dkv_harness.experiment.target import Target
from dkv_harness.system import Ability
from dkv_harness.systems import network_kernel, relay
from dkv_harness.systems.adapted import AdaptedSystem
from dkv_harness.systems.adapted_cluster import AdaptedCluster
from dkv_harness.systems.dkv import DkvSystem
from dkv_harness.systems.supervised import Supervised

MEMBER_VERBS = ("add", "leave", "remove", "transfer")


def prepare_network(events: Sequence[Event], command: Sequence[str]) -> bool:
    """Set up the kernel's network if these events need it and it is available, and return whether the nodes use it.

    Unless this process is already in the testbed's network namespace, it is replaced by ``command`` running in a new
    one. So ``command`` must be this process's own command line.
    """
    if not any(event.verb in NETWORK_VERBS for event in events) or network_kernel.available() or relay.available():
        return False
    if not network_kernel.is_inside():
        network_kernel.enter_namespace(command)
    return True


def uses_fuse(events: Sequence[Event]) -> bool:
    """Whether nodes will keep their data on the testbed's FUSE disks for these events."""
    return any(event.verb == "slow-disk" for event in events) and mounts.available() is None


def cluster_of(target: Target) -> Cluster:
    """Return the ``Cluster`` of a started target. Call this in the target's event loop, and use it in other threads."""
    system = target.system
    if isinstance(system, DkvSystem):
        cluster = Cluster(system.run_dir, random.Random(), lambda _: None)
        cluster.places = system.cluster.places
    else:
        assert isinstance(system, AdaptedSystem), "the system is neither dkv nor one with an adapter"
        roster = system.run_dir.load()
        assert roster is not None, "the system was never started"
        cluster = AdaptedCluster(system.run_dir, roster, random.Random(), lambda _: None, system.adapter)
    cluster.operator.injector = TargetInjector(target, system)
    return cluster


class TargetInjector:
    """The ``Injector`` of a target that had no faults when it was made."""

    _OWNER = 0
    """The fault number under which ``Links`` keeps the cuts and delays of all events."""

    def __init__(self, target: Target, system: Supervised) -> None:
        self._target, self._system = target, system
        self._world = replace(target, acting=unrecorded).world(time.monotonic)
        self._loop = asyncio.get_running_loop()

    def lacks(self, verb: str) -> str:
        target, name, abilities = self._target, self._target.system.name, self._target.system.abilities
        if verb in MEMBER_VERBS:
            return "" if target.members else f"the adapter of {name} cannot change members or leaders"
        if verb in NETWORK_VERBS:
            needed = Ability.SHAPE if verb == "slow" else Ability.CUT
            return "" if target.network and needed in abilities else f"{name}'s links cannot be reached here"
        if verb == "flood":
            return "" if name in flood.SYSTEMS else f"floods speak to dkv and etcd, not to {name}"
        if verb == "slow-disk":
            return "" if target.disks or target.hooks else f"{name}'s data are not on the testbed's FUSE disks"
        return "" if Ability.PROCESS in abilities else f"the adapter of {name} allows no signals"

    def current(self) -> Broken:
        return Broken(self._world.links.silent, self._world.links.shaped())

    def set_links(self, wanted: Broken) -> list[str]:
        now = self.current()
        if wanted.cuts != now.cuts:
            self._wait(self._world.links.cut(self._OWNER, wanted.cuts))
        if wanted.shapes != now.shapes:
            self._wait(self._world.links.shape(self._OWNER, wanted.shapes))
        return []

    def slow_disks(self, names: Sequence[str], delay_s: float) -> list[str]:
        for name in names:
            self._wait(self._world.require_disk(name, {"fsync_delay_s": delay_s}))
        return []

    def heal(self) -> list[str]:
        self._wait(self._world.links.heal())
        if self._target.disks is not None:
            self._wait(self._target.disks.heal_disks())
        elif self._target.hooks is not None:
            for name in self._system.nodes:
                self._wait(self._world.tell(name, self._target.hooks.heal))
        return []

    def save(self) -> Callable[[], object]:
        return self.heal

    def _wait(self, work: Coroutine[Any, Any, object]) -> None:
        for step in (self._system.refresh(), work):  # A command may have changed the members.
            asyncio.run_coroutine_threadsafe(step, self._loop).result()
