"""One node of ``raft_path``: everything of dkv below HTTP (store, turn, log with fsync, links), and a closed loop of
clients within the same process.

Commands come as JSON lines on the standard input, each is answered by one line. It imports whatever ``dkv`` PYTHONPATH
names, so that one driver can set two versions of it side by side.
"""

from __future__ import annotations

import asyncio
import cProfile
import gc
import io
import json
import pstats
import random
import resource
import sys
import time
from collections import Counter
from collections.abc import Sequence
from itertools import count, islice
from pathlib import Path
from typing import Any

import uvloop

from dkv.cluster.identity import Identity, encode
from dkv.config import Config
from dkv.directory import Directory, MemberInfo
from dkv.errors import DkvError
from dkv.kv.commands import Command, Op
from dkv.net.door import bind
from dkv.node.node import GC_THRESHOLD
from dkv.node.status import Components
from dkv.node.wiring import Wiring
from dkv.protocol.levels import Level
from dkv.raft.storage.storage import Storage
from dkv.runtime.clock import MonotonicClock
from dkv.runtime.metrics import Metrics
from dkv.slots import HOME
from dkv.store.group import GroupStore

DEADLINE_S = 30.0
PRELOAD_COMMANDS = 500
PRELOAD_UNDER_WAY = 4

BATCH = 100

STRIDE = 7919
"""Prime, and greater than the numbers of requests under way."""


class NoGossip:
    """Nobody is heard of: the voters stand in the log's base."""

    def members(self) -> Sequence[Any]:
        return ()

    def force_leave(self, name: str) -> None: ...


async def no_call(*_: Any, **__: Any) -> Any:
    raise AssertionError("nobody joins here")


def identity_of(name: str) -> str:
    return f"{name}.00000000"


class BenchNode:
    """The components of one node."""

    def __init__(self, name: str, names: Sequence[str], data_dir: Path) -> None:
        me = identity_of(name)
        self._storage = Storage(data_dir)
        self._identity = Identity(cluster="bench", name=name, identity=me, founder=identity_of(names[0]))
        self._storage.write_identity(encode(self._identity))
        self._storage.found_group(HOME, tuple(map(identity_of, names)))
        self._directory = Directory(MemberInfo(me, name, "127.0.0.1:1", "127.0.0.1:1"), {})
        self._wiring = Wiring(
            config=Config(id=name, data_dir=data_dir),
            clock=MonotonicClock(),
            rng=random.Random(),
            metrics=Metrics("bench"),
            faults=None,
            hints=data_dir / "members.json",
            call=no_call,
            gossip=NoGossip(),
        )
        self.components: Components

    async def start(self) -> str:
        """→ the address of its Raft port."""
        self.components = await self._wiring.assemble(self._storage, self._identity, self._directory)
        self.components.host.after_turn += [self.components.membership.follow]
        self.components.host.add(self.components.replica, self.components.store)
        await self.components.peers.start(bind("127.0.0.1", 0))
        gc.collect()
        gc.freeze()
        gc.set_threshold(GC_THRESHOLD, 20, 50)  # as ``dkv.node.node`` does
        return self.components.peers.address

    def status(self) -> dict[str, Any]:
        status = self.components.replica.status()
        return {
            "leads": self.components.replica.is_leader and status.can_serve_reads,
            "applied": status.applied_index,
            "checkpoint": status.checkpoint_index,
            "digest": self.components.replica.machine.digest(),
        }

    async def preload(self, keys: int, value: str) -> None:
        """``keys`` keys, many to an entry."""
        starts = iter(range(0, keys, PRELOAD_COMMANDS))

        async def load() -> None:
            for first in starts:
                last = min(keys, first + PRELOAD_COMMANDS)
                rows = [Command(Op.SET, f"key{number:07d}", value) for number in range(first, last)]
                await self.components.store.write(rows, deadline=time.monotonic() + DEADLINE_S)

        await asyncio.gather(*(load() for _ in range(PRELOAD_UNDER_WAY)))

    async def load(self, what: str, outstanding: int, seconds: float, keys: int, size: int) -> dict[str, Any]:
        """A closed loop of ``outstanding`` clients; ``what``: set, get, or batch (of ``BATCH`` sets)."""
        crowd = Crowd(self.components.store, what, outstanding, seconds, keys, "v" * size)
        host = self.components.host
        cpu_s, turns, applied = own_cpu_s(), host.turns, self.components.replica.applied_index
        await crowd.run()
        wall_s = time.monotonic() - crowd.began
        took_s = sorted(crowd.took_s)
        done = len(took_s)
        slices = Counter(map(int, crowd.ended_s))
        return {
            "rate": done / wall_s,
            "p50_ms": took_s[done // 2] * 1000,
            "p99_ms": took_s[done * 99 // 100] * 1000,
            "max_ms": took_s[-1] * 1000,
            "count": done,
            "leader_cpu_us": (own_cpu_s() - cpu_s) / done * 1e6,
            "turns_s": (host.turns - turns) / wall_s,
            "entries_s": (self.components.replica.applied_index - applied) / wall_s,
            "slices": [slices[second] for second in range(int(seconds))],
        }


class Crowd:
    """Clients with one request under way each. They ask as the HTTP lane does, by tickets: no task, no future."""

    def __init__(self, store: GroupStore, what: str, outstanding: int, seconds: float, keys: int, value: str) -> None:
        self.store, self.value = store, value
        self.ask = {"get": self._get, "set": self._set, "batch": self._set_many}[what]
        # In turn, in strides, as the peers' figures were taken: none twice in one batch, and not beside each other.
        self.keys_in_turn = (f"key{number * STRIDE % keys:07d}" for number in count())
        self.began = time.monotonic()
        self.end = self.began + seconds
        self.took_s: list[float] = []
        self.ended_s: list[float] = []
        """Since the beginning."""
        self._active = outstanding
        self._done = asyncio.get_running_loop().create_future()

    async def run(self) -> None:
        """Until the time is over and all are answered. Raises what any of them was refused with."""
        for _ in range(self._active):
            Client(self).go_on()
        await self._done

    def left(self) -> None:
        """One client goes home."""
        self._active -= 1
        if not self._active and not self._done.done():
            self._done.set_result(None)

    def failed(self, error: DkvError) -> None:
        if not self._done.done():
            self._done.set_exception(error)

    def _get(self, client: Client, now: float) -> None:
        self.store.begin_read((next(self.keys_in_turn),), Level.LINEARIZABLE, client, deadline=now + DEADLINE_S)

    def _set(self, client: Client, now: float) -> None:
        command = Command(Op.SET, next(self.keys_in_turn), self.value)
        self.store.begin_write((command,), client, deadline=now + DEADLINE_S)

    def _set_many(self, client: Client, now: float) -> None:
        sets = [Command(Op.SET, key, self.value) for key in islice(self.keys_in_turn, BATCH)]
        self.store.begin_write(sets, client, deadline=now + DEADLINE_S)


class Client:
    """One of a crowd, and the ticket of its request."""

    __slots__ = ("_asked", "_crowd")

    def __init__(self, crowd: Crowd) -> None:
        self._crowd = crowd

    def go_on(self) -> None:
        self._asked = time.monotonic()
        self._crowd.ask(self, self._asked)

    def complete(self, value: Any) -> None:
        crowd, now = self._crowd, time.monotonic()
        crowd.took_s.append(now - self._asked)
        crowd.ended_s.append(now - crowd.began)
        if now < crowd.end:
            self._asked = now
            crowd.ask(self, now)
        else:
            crowd.left()

    def fail(self, error: DkvError) -> None:
        self._crowd.failed(error)


def own_cpu_s() -> float:
    usage = resource.getrusage(resource.RUSAGE_SELF)
    return usage.ru_utime + usage.ru_stime


async def serve(node: BenchNode) -> None:
    """Until the standard input ends."""
    loop = asyncio.get_running_loop()
    commands = asyncio.StreamReader(limit=1 << 20)
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(commands), sys.stdin)
    print(json.dumps(await node.start()), flush=True)
    profile: cProfile.Profile | None = None
    while line := await commands.readline():
        command, arguments = json.loads(line)
        answer: Any = None
        if command == "addresses":
            node.components.peers.set_addresses(arguments)
        elif command == "status":
            answer = node.status()
        elif command == "cpu":
            answer = own_cpu_s()
        elif command == "preload":
            await node.preload(**arguments)
        elif command == "load":
            answer = await node.load(**arguments)
        elif command == "profile" and profile is None:
            profile = cProfile.Profile()
            profile.enable()
        elif command == "profile" and profile is not None:
            profile.disable()
            text = io.StringIO()
            pstats.Stats(profile, stream=text).sort_stats(arguments).print_stats(45)
            answer, profile = text.getvalue(), None
        print(json.dumps(answer), flush=True)


def main() -> None:
    name, names, data_dir = sys.argv[1], sys.argv[2].split(","), Path(sys.argv[3])

    async def run() -> None:
        await serve(BenchNode(name, names, data_dir))

    uvloop.run(run())


if __name__ == "__main__":
    main()
