"""The fake system's fault ports, which remember what they are told, its changes of members, files and gossip."""

import asyncio
import itertools
import random
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from dkv_harness.cluster.file_damage.damage import Aim
from dkv_harness.errors import Refused
from dkv_harness.interfaces import Link

from tests.harness.fake_system import FakeNode, FakeSystem


class FakeFaultHooks:
    """Fault ports: remember what they are told; only points do anything."""

    def __init__(self, system: FakeSystem) -> None:
        self.system = system
        self._node = system.at_fault_port

    async def clock(self, name: str, state: Mapping[str, Any]) -> None:
        clocks = self._node(name).fault.setdefault("clock", {})
        for which in ("monotonic", "wall"):
            told = state.get(which, {})
            gained_s = clocks.get(which, {}).get("offset_s", 0.0) + told.get("jump_s", 0.0)
            clocks[which] = {"rate": told.get("rate", 1.0), "offset_s": gained_s}

    async def points(self, name: str, kill_at: Mapping[str, int]) -> None:
        self._node(name).hits = 0
        self._node(name).fault["points"] = dict(kill_at)

    async def state(self, name: str) -> Mapping[str, Any]:
        links: dict[str, Any] = {}
        for (source, target), shape in self.system.shapes.items():
            if source == name:
                links[target] = {"send": {"delay_s": shape.delay_s}}
        self.system.send()
        node = self._node(name)
        disk = node.fault.get("disk", {})
        disk_effects = int(bool(disk.get("full") or disk.get("fsync_delay_s")))
        return {"links": links, "effects": node.effects, "disk_effects": disk_effects, **node.fault}

    def watch_tears(self, name: str) -> Callable[[], bool]:
        return lambda: {"torn", "fsync_delay_s"} <= self.system.members[name].fault.get("disk", {}).keys()

    async def heal(self, name: str) -> None:
        self._node(name).fault.clear()


class FakeKernel:
    """Every node that has a process sends all the time, and has one connection of each sort."""

    def __init__(self, system: FakeSystem) -> None:
        self.system = system

    async def dropped(self, links: Iterable[Link]) -> Mapping[Link, int]:
        self.system.send()
        return {link: self.system.dropped[link] for link in links}

    async def reset(self, name: str, *, of_clients: bool) -> int:
        return int(self._lives(name))

    def _lives(self, name: str) -> bool:
        return name in self.system.members and self.system.members[name].process != "dead"


class FakeMembers:
    """Changes take a moment, and need a leader."""

    def __init__(self, system: FakeSystem) -> None:
        self.system = system
        self.names = itertools.count(len(system.members) + 1)

    async def add(self) -> str:
        await self._led()
        name = f"n{next(self.names)}"
        self.system.members[name] = FakeNode(name)
        return name

    async def remove(self, name: str) -> None:
        await self._led()
        self.system.members.pop(name, None)

    async def leave(self, name: str) -> None:
        if "unheard leave" in self.system.bugs:
            self.system.depart(name)
            raise Refused(f"{name} cannot be reached")
        await self.remove(name)

    async def ask_removal(self, at: str, name: str, within_s: float | None = None) -> None:
        self.system.told.append(f"{at} remove {name}")
        await asyncio.sleep(0.5)

    async def transfer(self, name: str | None) -> None:
        await self._led()
        if "stuck" in self.system.bugs:
            self.system.stuck = True
        followers = [other for other in self.system.nodes if self.system._supported(other)]
        target = name if name in followers else followers[0]
        old = self.system.members[self.system.leader or target]
        term = 1 + max(node.term for node in self.system.members.values())
        old.leads = 0
        self.system.leader = target
        self.system.members[target].leads = self.system.members[target].term = term

    async def _led(self) -> None:
        await asyncio.sleep(0.2)
        self.system.advance()
        if self.system.leader is None:
            raise Refused("no leader is known just now")


class FakeFiles:
    """Every damage is noticed. One that leaves no healthy majority is the testbed's fault, and counts as a crash."""

    checks_files = True

    def __init__(self, system: FakeSystem) -> None:
        self.system = system

    async def corrupt(self, name: str, aim: Aim, rng: random.Random) -> str:
        system = self.system
        if system.members[name].process != "dead" or "no files" in system.bugs:
            raise Refused("nothing was changed")
        system.members[name].damaged = True
        system.told.append(f"corrupt {name}")
        if 2 * sum(node.damaged for node in system.members.values()) >= len(system.voters):
            system.wrong.append(f"with {name} the damaged nodes are no minority")
        return "flipped a bit"

    async def replace_if_refusing(self, name: str) -> bool:
        node = self.system.members[name]
        if node.refused:
            self.system.told.append(f"replace {name}")
            self.system.members[name] = FakeNode(name, incarnation=node.incarnation + 1)
        return node.refused


class FakeGossip:
    """Everybody knows everything, as it is."""

    def __init__(self, system: FakeSystem) -> None:
        self.system = system

    async def views(self) -> Mapping[str, Mapping[str, str]]:
        running = [name for name, node in self.system.members.items() if node.process == "running"]
        views = {seer: dict.fromkeys(running, "alive") for seer in running}
        if "grudge" in self.system.bugs:
            views["n1"]["n2"] = "failed"
        return views
