"""The node in gossip: its agent's life. It says who we are and hears who the others are.

Invariant: a node goes on without gossip. If the others know somebody else under its name (itself before it lost its
data, until they have given that up), it is silent for a while and then tries anew.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Coroutine, Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

import dkv
from dkv.cluster.discovery import IDENTITY_TAG, sighting, tags_of
from dkv.config import Config
from dkv.directory import MemberInfo
from dkv.errors import StartupError
from dkv.faults.state import Faults
from dkv.gossip.agent.agent import Agent
from dkv.gossip.agent.names import NotFound, choose_own, ips_of
from dkv.gossip.agent.options import Options
from dkv.gossip.agent.sockets import Sockets, bind
from dkv.gossip.agent.views import GossipFigures, MemberView
from dkv.gossip.memberlist.profiles import PROFILES
from dkv.gossip.wire.particulars import Address as GossipAddress
from dkv.protocol.addresses import Address, is_name, parse_address
from dkv.runtime.clock import Clock
from dkv.runtime.files import OS_FILES, Files

if TYPE_CHECKING:
    import random


RECLAIM_S: Final = 5.0
"""memberlist's DeadNodeReclaimTime: the name of a dead member may have another address so soon after its death. Who a
node is, its incarnation tells, not where it is; without this one that moved and was wiped waits for half a minute."""

SILENCE_S: Final = 5.0
"""After our name was found to be somebody else's."""

LOOK_UP_AGAIN_S: Final = 2.0
"""Between two look-ups of our own name. It is less than the others take to give up a member that does not answer."""

LEAVE_S: Final = 5.0
"""For the others to hear that we leave; Serf takes about two seconds."""

log = logging.getLogger(__name__)


class GossipAgent:
    """``start`` first. It is a ``dkv.cluster.discovery.Gossip`` to the node's other components."""

    def __init__(
        self,
        config: Config,
        me: MemberInfo,
        cluster: str,
        address: GossipAddress,
        *,
        clock: Clock,
        rng: random.Random,
        spawn: Callable[[Coroutine[Any, Any, None]], object],
        on_change: Callable[[], None],
        on_departed: Callable[[], None],
        advertise: GossipAddress | None = None,
        known: Iterable[MemberInfo] = (),
        faults: Faults | None = None,
        files: Files = OS_FILES,
    ) -> None:
        """``cluster``: where we belong, empty for a newcomer. ``address``: as bound.
        ``advertise``: as others are told. ``known``: the members of the last run. The call-backs are ``Agent``'s."""
        self._me, self._cluster = me, cluster
        self._state_bytes_max = config.state_bytes_max
        self._options = replace(_options(config, address), advertise=advertise, hosts=_hosts(known))
        listen, told = config.endpoints["gossip"]
        self._own_name = told.host if told.host != listen.host and is_name(told.host) else None
        self._restarting = asyncio.Lock()
        self._clock, self._rng = clock, rng
        self._spawn, self._on_change, self._on_departed = spawn, on_change, on_departed
        self._faults, self._files = faults, files
        self._ended = False
        self._agent = self._new_agent()

    @property
    def address(self) -> str:
        """Where others reach us, ``host:port``."""
        return str(Address(*self._told))

    @property
    def _told(self) -> GossipAddress:
        return self._options.advertise or self._options.address

    @property
    def rpc_address(self) -> str | None:
        """Where `serf ... -rpc-addr` finds us; None: nowhere."""
        address = self._agent.rpc_address
        return None if address is None else str(Address(*address))

    async def start(self, sockets: Sockets) -> None:
        """On ``sockets``, which are those of our address. Raises ``StartupError``."""
        await self._agent.start(sockets)
        if self._own_name is not None:
            self._spawn(self._follow_name(self._own_name))

    def belong(self, cluster: str) -> None:
        """We were let in."""
        self._cluster = cluster
        self._agent.set_tags(self._tags())

    def members(self) -> list[MemberView]:
        """By name, ourselves among them."""
        return self._agent.members()

    def figures(self) -> GossipFigures:
        return self._agent.figures()

    def force_leave(self, name: str) -> None:
        """``name``, which failed, is gone for good."""
        self._agent.force_leave(name)

    def call(self, name: str) -> None:
        """Tell whoever is where ``name`` was seen last, or where its host name leads now, of us and all others."""
        for view in self._agent.members():
            if view.name == name:
                self._agent.call(view.address)
                if (seen := sighting(view)) and (host := _hosts([seen.member]).get(name)):
                    self._agent.call(GossipAddress(host, view.address.port))

    def call_at(self, address: Address) -> None:
        """The same for a member that gossip does not know."""
        self._agent.call(GossipAddress(*address))

    async def leave(self) -> None:
        """So that the others see that we left, and do not miss us."""
        self._ended = True
        await self._agent.leave(LEAVE_S)

    async def stop(self) -> None:
        """Without a word."""
        self._ended = True
        await self._agent.stop()

    def _tags(self) -> Mapping[str, str]:
        return tags_of(self._me, dkv.__version__, self._cluster, state_bytes_max=self._state_bytes_max)

    def _wall_s(self) -> float:
        return time.time() if self._faults is None else self._faults.clock.wall_ms() / 1000

    def _new_agent(self) -> Agent:
        return Agent(
            self._me.name,
            self._options,
            tags=self._tags(),
            clock=self._clock,
            wall_s=self._wall_s,
            rng=self._rng,
            spawn=self._spawn,
            on_change=self._on_change,
            on_departed=self._on_departed,
            on_name_lost=self._lose_name,
            faults=None if self._faults is None else self._faults.links,
            files=self._files,
            version=dkv.__version__,
        )

    def _lose_name(self) -> None:
        self._spawn(self._try_anew())

    async def _try_anew(self) -> None:
        log.warning("the others know another member named %s: silent in gossip for a while", self._me.name)
        await self._restart(SILENCE_S)

    async def _follow_name(self, name: str) -> None:
        """Gossip carries IP addresses, and just after a restart our name may still have had the old one."""
        while not self._ended:
            with suppress(NotFound):  # While the name servers fail, the last answer is the best that there is.
                ip = choose_own(await ips_of(name), self._options.address.host, self._told.host)
                if ip != self._told.host and not self._ended:
                    log.info("%s is %s now, and no longer %s: gossip tells the others", name, ip, self._told.host)
                    self._options = replace(self._options, advertise=GossipAddress(ip, self._told.port))
                    await self._restart(0.0)
            await asyncio.sleep(LOOK_UP_AGAIN_S)

    async def _restart(self, pause_s: float) -> None:
        async with self._restarting:
            await self._agent.stop()
            while True:
                self._agent = self._new_agent()  # which knows nobody yet
                self._on_change()
                await asyncio.sleep(pause_s)
                if self._ended:
                    return
                with suppress(StartupError):  # somebody has our port for the moment
                    await self._agent.start(bind(self._options.address))
                    return
                pause_s = SILENCE_S


def _hosts(members: Iterable[MemberInfo]) -> dict[str, str]:
    """The host names of those members that go by one."""
    hosts = {}
    for member in members:
        with suppress(ValueError):  # Hints come from a file that nothing has checked.
            if is_name(host := parse_address(member.raft).host):
                hosts[member.name] = host
    return hosts


def _options(config: Config, address: GossipAddress) -> Options:
    return Options(
        address=address,
        directory=config.data_dir,
        profile=replace(PROFILES[config.gossip_profile], dead_node_reclaim_s=RECLAIM_S),
        label=config.gossip_label.encode(),
        keyring=config.gossip_keyring,
        rpc=None if config.gossip_rpc is None else GossipAddress(*config.gossip_rpc),
        rpc_token=config.gossip_rpc_token,
        join=tuple(GossipAddress(*target) for target in config.join),
        identity_tag=IDENTITY_TAG,
    )
