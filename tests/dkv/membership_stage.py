"""``n1``, the leader of ``n1 n2 n3``, with links and gossip that do what a test says."""

import asyncio
from collections.abc import Callable, Mapping
from typing import Any

import dkv
from dkv.cluster.autopilot import Autopilot, Picture
from dkv.cluster.autopilot_runner import AutopilotRunner
from dkv.cluster.discovery import MOVES_TAG, tags_of
from dkv.cluster.membership import Membership
from dkv.cluster.moves import Moves
from dkv.directory import JoinRequest, MemberInfo
from dkv.errors import NotReady, Unimplemented
from dkv.gossip.agent.views import MemberView
from dkv.gossip.wire.internal_queries import Status
from dkv.gossip.wire.particulars import Address
from dkv.leadership.followers import Followers
from dkv.leadership.low_disk import LowDisk
from dkv.leadership.transfers import Transfers
from dkv.placement.reports import NodeReport
from tests.waiting import until

Inside = Any


def member(number: int, incarnation: str = "0000000a") -> MemberInfo:
    name = f"n{number}"
    return MemberInfo(f"{name}.{incarnation}", name, f"127.0.0.1:3000{number}", f"127.0.0.1:5000{number}")


def request_of(info: MemberInfo, **changes: str) -> JoinRequest:
    fields = {
        "identity": info.identity,
        "name": info.name,
        "rest": info.rest,
        "raft": info.raft,
        "version": dkv.__version__,
    }
    return JoinRequest(**{**fields, **changes})


N1, N2, N3, N4 = (member(number) for number in (1, 2, 3, 4))


class FakeLinks:
    def __init__(self) -> None:
        self.addresses: dict[str, str] = {}
        self.up: set[str] = set()
        self.callers: set[str] = set()

    def set_addresses(self, addresses: Mapping[str, str]) -> None:
        self.addresses = dict(addresses)

    def is_up(self, node: str) -> bool:
        return node in self.up

    def is_caller(self, node: str) -> bool:
        return node in self.callers


class FakeGossip:
    """Who is seen how, and who was said to be gone."""

    def __init__(self) -> None:
        self.views: dict[str, MemberView] = {}
        self.gone: list[str] = []
        self.called: list[str] = []

    def see(
        self, info: MemberInfo, status: Status = Status.ALIVE, cluster: str = "c1", version: str = dkv.__version__
    ) -> None:
        address = Address("127.0.0.1", 40000)
        self.views[info.name] = MemberView(info.name, address, tags_of(info, version, cluster), status, -1000.0)

    def see_moved(self, info: MemberInfo, moves: int) -> None:
        self.see(info)
        view = self.views[info.name]
        self.views[info.name] = MemberView(
            info.name, view.address, {**view.tags, MOVES_TAG: str(moves)}, view.status, 0
        )

    def members(self) -> list[MemberView]:
        return list(self.views.values())

    def force_leave(self, name: str) -> None:
        self.gone.append(name)

    def call(self, name: str) -> None:
        self.called.append(name)


class Cluster:
    """``n1``, the leader of ``n1 n2 n3``, and the calls that it makes to others."""

    def __init__(self, inside: Inside, record_not_alone: Callable[[], None] | None = None) -> None:
        self.inside = inside
        self.replica = inside.replica
        self.links, self.gossip = FakeLinks(), FakeGossip()
        self.calls: list[tuple[str, str, str]] = []
        self.answers: list[Exception] = []
        self.unready: set[str] = set()
        self.remembered: list[MemberInfo] = []
        inside.directory.follow([], complete=False)
        self.membership = self.new_membership(record_not_alone)
        self.looks, look = 0, self.membership.picture

        def counted() -> Picture:
            self.looks += 1
            return look()

        self.membership.picture = counted  # type: ignore[method-assign]
        self.pilot = AutopilotRunner(
            self.membership,
            inside.replica,
            lambda: Autopilot(0.0, 1000.0),
            clock=inside.clock,
            wall_ms=lambda: 0,
        )
        inside.host.now_and_then += [self.membership.follow, self.pilot.follow]
        followers = Followers(
            directory=inside.directory,
            membership=self.membership,
            call=self.call,
            ask_for_report=self.ask_for_report,
            is_up=self.links.is_up,
            unstable=tuple,
            clock=inside.clock,
        )
        transfers = Transfers(inside.host, inside.replica, followers, inside.clock)
        self.membership.transfer_leadership = transfers.before_leave
        low_disk = LowDisk(inside.host, inside.replica, transfers, self.pilot, inside.clock)
        self.piloting = asyncio.gather(self.pilot.run(), low_disk.run())

    def new_membership(self, record_not_alone: Callable[[], None] | None = None) -> Membership:
        inside = self.inside
        return Membership(
            inside.host,
            inside.replica,
            inside.store,
            inside.directory,
            self.links,
            self.gossip,
            cluster="c1",
            founder=N1.identity,
            clock=inside.clock,
            call=self.call,
            remember=self.remember,
            moves=Moves(inside.directory.me, {}),
            record_not_alone=record_not_alone,
        )

    async def call(self, rest: str, method: str, path: str, body: Any, deadline: float) -> None:
        self.calls.append((rest, method, path))
        if path == "/readyz" and rest in self.unready:
            raise NotReady("This node's disk is nearly full.")
        if self.answers:
            raise self.answers.pop(0)

    async def ask_for_report(self, node: str, deadline: float) -> NodeReport:
        raise Unimplemented(f"{node} is too old to report.")

    def remember(self, members: list[MemberInfo]) -> None:
        self.remembered = members

    async def join(self, info: MemberInfo, **changes: str) -> Any:
        answer = await self.membership.join(request_of(info, **changes), self.inside.soon())
        await asyncio.sleep(0)
        return answer

    async def admitted(self, *members: MemberInfo) -> None:
        await until(lambda: {info.identity for info in members} <= set(self.replica.voters))

    async def looked(self) -> None:
        """The pilot has looked twice, hence once after whatever was before."""
        before = self.looks
        await until(lambda: self.looks > before + 1)

    def alive(self, *members: MemberInfo) -> None:
        for info in members:
            self.links.up.add(info.identity)
            self.replica.contact_s[info.identity] = 0.1
            self.gossip.see(info)
        self.membership.on_gossip_change()

    def names(self) -> list[str]:
        return [info.name for info in self.inside.directory.members()]
