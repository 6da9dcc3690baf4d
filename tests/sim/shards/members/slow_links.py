"""A world whose nodes run the product's ``SlowLeader``, and whose uplinks can have a limited bandwidth."""

from collections import Counter, defaultdict, deque
from collections.abc import Awaitable, Callable, Sequence
from types import SimpleNamespace
from typing import Any
from unittest import mock

from dkv.leadership import slow_leader
from dkv.raft.contracts import GroupId, NodeId
from tests.sim.shards.links import Frames, Link, Links
from tests.sim.shards.members.process import MemberProcess
from tests.sim.shards.members.world import MembersWorld

STEP_S = 0.05
"""A limited link carries its bytes in steps of this time."""


class LimitedLinks(Links):
    """``bytes_per_s`` limits each link from a node. ``pauses`` counts how often each link was closed by its sender."""

    def __init__(self, world: MembersWorld) -> None:
        super().__init__(world)
        self.bytes_per_s: dict[NodeId, float] = {}
        self.pauses = Counter[Link]()
        self.delivered_bytes = Counter[Link]()
        self._queues: dict[Link, deque[tuple[GroupId, bytes]]] = defaultdict(deque)
        self._arrived_bytes: dict[Link, float] = {}
        self._paused_until: dict[Link, float] = defaultdict(float)
        self._clock.after(STEP_S, self._carry)

    def send(self, sender: NodeId, receiver: NodeId, frames: Frames) -> None:
        if sender in self.bytes_per_s:
            self._queues[sender, receiver].extend(frames)
        else:
            self._deliver((sender, receiver), frames)

    def _deliver(self, link: Link, frames: Frames) -> None:
        self.delivered_bytes[link] += sum(len(body) for _, body in frames)
        super().send(*link, frames)

    def round_trip_s(self, sender: NodeId, receiver: NodeId) -> float:
        queued_bytes = sum(len(body) for _, body in self._queues.get((sender, receiver), ()))
        queued_s = queued_bytes / self.bytes_per_s.get(sender, 1)
        return queued_s + sum(self.added_delays_s.get(link, 0) for link in ((sender, receiver), (receiver, sender)))

    def _carry(self) -> None:
        self._clock.after(STEP_S, self._carry)
        for link, queue in self._queues.items():
            sender, receiver = link
            size_bytes = self._arrived_bytes.pop(link, 0.0) + self.bytes_per_s[sender] * STEP_S
            while queue and len(queue[0][1]) <= size_bytes:
                size_bytes -= len(queue[0][1])
                self._deliver(link, [queue.popleft()])
            if queue:
                self._arrived_bytes[link] = size_bytes
                process = self._world.processes[receiver]
                process.loop.call_soon(process.host.arriving, sender, *queue[0])

    def pause(self, link: Link, duration_s: float) -> None:
        self.pauses[link] += 1
        self._queues.pop(link, None)
        self._paused_until[link] = self._clock.time + duration_s
        self.disconnect(*link, reset=False)
        receiver = self._world.processes[link[1]]
        receiver.loop.call_soon(receiver.host.peer_lost, link[0])

    def _carries(self, sender: NodeId, receiver: NodeId) -> bool:
        return self._clock.time >= self._paused_until[sender, receiver] and super()._carries(sender, receiver)


class MeasuringProcess(MemberProcess):
    world: SlowLinksWorld

    async def _start(self) -> None:
        await super()._start()
        self.spawn(self.components.leadership.slow_leader.run(self.spawn))

    def pause(self, node: NodeId, duration_s: float) -> None:
        self.world.links.pause((self.me, node), duration_s)

    def measure(self) -> None:
        """The model always knows its round trips."""

    def round_trips_s(self) -> dict[NodeId, Sequence[float]]:
        return {node: [self.world.links.round_trip_s(self.me, node)] for node in sorted(self.up)}

    def delivered_bytes(self) -> dict[NodeId, int]:
        return {node: self.world.links.delivered_bytes[self.me, node] for node in self.up}


class SlowLinksWorld(MembersWorld):
    new_process = MeasuringProcess
    links: LimitedLinks

    def __init__(self, seed: int, **fixed: Any) -> None:
        super().__init__(seed, **fixed)
        self.links = LimitedLinks(self)

    def run(self, plot: Callable[[], Awaitable[None]] | None = None) -> Counter[str]:
        """No timer is ever late, whatever the simulator's own process meets."""
        with mock.patch.object(slow_leader, "time", SimpleNamespace(monotonic=float, thread_time=float)):
            return super().run(plot)
