"""A running member of a Serf cluster: the gossip state machine with its sockets, its files, and its RPC port.

``Kernel`` (the state machine) decides what to send, and ``Driver`` sends it. ``Memory`` saves what a restart needs,
``Contacts`` chooses the addresses to join, and ``Journal`` writes log lines. ``RpcPort`` serves the ``serf`` command.
Invariant: no input from the network stops the agent.
"""

from __future__ import annotations

import asyncio
import os
import platform
import time
from collections.abc import Callable, Coroutine, Mapping
from typing import TYPE_CHECKING, Any

from dkv.errors import StartupError
from dkv.faults.links import LinkFaults
from dkv.gossip.agent.contacts import Calls, Contacts
from dkv.gossip.agent.driver import Driver
from dkv.gossip.agent.faulty_links import FaultyLinks
from dkv.gossip.agent.journal import Journal
from dkv.gossip.agent.memory import Memory
from dkv.gossip.agent.options import Options
from dkv.gossip.agent.rpc_port import RpcPort
from dkv.gossip.agent.sockets import Sockets, bind
from dkv.gossip.agent.views import GossipFigures, MemberView, Tally, Views, figures_of
from dkv.gossip.kernel import Kernel, KernelEvent
from dkv.gossip.rpc.subscriptions import LogLine
from dkv.gossip.serf.events import (
    Departed,
    JoinSettled,
    Level,
    MemberEvent,
    NameConflictSettled,
    Note,
    QueryReceived,
    Rekey,
    UserEventReceived,
)
from dkv.gossip.serf.presence import Stage
from dkv.gossip.serf.serf import Leaving
from dkv.gossip.serf.snapshot_file import Clocks
from dkv.gossip.wire.encryption import NONCE_BYTES, Keyring
from dkv.gossip.wire.limits import TooLarge
from dkv.gossip.wire.particulars import Address
from dkv.runtime.clock import Clock
from dkv.runtime.files import OS_FILES, Files

if TYPE_CHECKING:
    import random


# Starts a coroutine as a task of the node, so that the node sees its exceptions.


Spawn = Callable[[Coroutine[Any, Any, None]], object]


class Tasks:
    """The agent's background tasks. They are started through the node's ``spawn``, and cancelled by ``end``."""

    def __init__(self, spawn: Spawn) -> None:
        self._spawn = spawn
        self._started_driver: set[asyncio.Task[Any]] = set()
        self._ended = False

    def start(self, work: Coroutine[Any, Any, None]) -> None:
        """Run ``work`` until it finishes or ``end`` is called."""
        self._spawn(self._run(work))

    async def end(self) -> None:
        """Cancel all tasks except the calling one, and wait for them."""
        self._ended = True
        running = self._started_driver - {asyncio.current_task()}
        for task in running:
            task.cancel()
        if running:
            await asyncio.wait(running)

    async def _run(self, work: Coroutine[Any, Any, None]) -> None:
        if self._ended:
            work.close()
            return
        task = asyncio.current_task()
        assert task is not None, "a coroutine without a task"
        self._started_driver.add(task)
        try:
            await work
        except asyncio.CancelledError:
            if not self._ended:
                raise
        finally:
            self._started_driver.discard(task)


__all__ = ["Agent", "MemberView"]


class Agent:
    """The node's interface to gossip. Call ``start``, then optionally ``leave``, then ``stop``."""

    def __init__(
        self,
        name: str,
        options: Options,
        *,
        tags: Mapping[str, str],
        clock: Clock,
        wall_s: Callable[[], float],
        rng: random.Random,
        spawn: Callable[[Coroutine[Any, Any, None]], object],
        on_change: Callable[[], None],
        on_departed: Callable[[], None],
        on_name_lost: Callable[[], None] = lambda: None,
        faults: LinkFaults | None = None,
        files: Files = OS_FILES,
        version: str = "",
        new_nonce: Callable[[], bytes] = lambda: os.urandom(NONCE_BYTES),
    ) -> None:
        """Set the agent up, without opening anything.

        - ``wall_s`` returns seconds since the epoch, for log lines. ``spawn`` starts a task of the node.
        - ``on_change`` is called when the list of members, a status or a tag has changed.
        - ``on_departed`` is called when an operator's ``serf leave`` has been announced, but not after our own
          ``leave``.
        - ``on_name_lost`` is called when we lose a name conflict. The agent then goes silent; Serf's agent would exit.
        - ``version`` is shown by ``serf info``. ``new_nonce`` returns 12 bytes that never repeat under one key.
        """
        self._name = name
        self._options = options
        self._tags = dict(tags)
        self._own_tags = set(tags)
        self._clock = clock
        self._rng = rng
        self._new_nonce = new_nonce
        self._version = version
        self._on_change = on_change
        self._on_departed = on_departed
        self._on_name_lost = on_name_lost
        self._tasks = Tasks(spawn)
        self._tally = Tally()
        self._views = Views()
        # The log's rate limit uses the real clock, so that an injected clock fault cannot stall it.
        self._journal = Journal(time.monotonic, wall_s, self._show)
        self._links = None if faults is None else FaultyLinks(faults, rng)
        self._memory = Memory(options.directory, files, self._clocks, self._log_error)
        self._roster_version = -1
        self._leaving = False
        self._departed = asyncio.Event()
        self._calls: Calls
        self._kernel: Kernel | None = None
        self._driver: Driver | None = None
        self._rpc: RpcPort | None = None
        self._address = options.address

    # --- the node's interface -----------------------------------------------------------------------------------------

    @property
    def address(self) -> Address:
        """The address at which other members reach this one. After ``start`` it has the real port."""
        return self._address

    @property
    def rpc_address(self) -> Address | None:
        """The address on which the RPC server listens. It is None before ``start``, or if RPC is turned off."""
        return None if self._rpc is None else self._rpc.address

    async def start(self, sockets: Sockets | None = None) -> None:
        """Start gossiping, on ``sockets`` if the caller has bound them already. Raises ``StartupError``."""
        sockets = sockets or bind(self._options.address)
        try:
            await self._begin(sockets)
        except BaseException:
            await self.stop()
            sockets.close()
            raise

    def members(self) -> list[MemberView]:
        """Return all members including this one, sorted by name. The list is empty before ``start``."""
        return self._views.all()

    def set_tags(self, tags: Mapping[str, str]) -> None:
        """Replace the gossip tags that this node sets itself.

        Tags that an operator added are kept, unless the two sets together would exceed the size limit for tags.
        """
        self._tags = dict(tags)
        self._own_tags |= tags.keys()
        if self._kernel is None:
            return
        ourselves = self._kernel.serf.ourselves
        now_told = ourselves.tags if ourselves else {}
        operators = {tag: text for tag, text in now_told.items() if tag not in self._own_tags}
        try:
            try:
                self._kernel.serf.set_tags({**operators, **tags})
            except TooLarge:
                self._journal.write(
                    Level.WARN, f"the tags {', '.join(sorted(operators))} do not fit beside this node's own tags"
                )
                self._kernel.serf.set_tags(tags)
        except Leaving:
            return  # The tags of a leaving member do not matter.
        self._started_driver.wake()

    def force_leave(self, name: str) -> None:
        """Change the status of the failed member ``name`` to ``left``.

        If that member is in fact alive, it announces that it is alive and stays in the cluster.
        """
        if self._kernel is not None:
            self._kernel.serf.force_leave(name, self._clock.now())
            self._started_driver.wake()

    def call(self, address: Address) -> None:
        """Exchange member lists with the member at ``address`` now. Use this if that member may not know this
        node yet.
        """
        if self._kernel is not None:
            self._calls.call(address)

    async def leave(self, timeout_s: float) -> None:
        """Leave gracefully, so that others see ``left`` instead of ``failed``.

        Returns once the leave has been announced, or after ``timeout_s``.
        """
        if self._kernel is None:
            return
        self._leaving = True
        self._kernel.serf.leave(self._clock.now())
        self._started_driver.wake()
        try:
            async with asyncio.timeout(timeout_s):
                await self._departed.wait()
        except TimeoutError:
            self._journal.write(Level.WARN, f"the leave announcement was not fully broadcast within {timeout_s:g} s")

    async def stop(self) -> None:
        """Close all sockets and files, without notifying other members."""
        if self._rpc is not None:
            await self._rpc.close()
        if self._driver is not None:
            self._driver.close()
        await self._tasks.end()
        await self._memory.close()

    def figures(self) -> GossipFigures:
        """Return the current gossip metrics (gauges and counters)."""
        if self._kernel is None:
            return GossipFigures()
        return figures_of(self._kernel, self._tally, 0 if self._rpc is None else len(self._rpc))

    # --- start --------------------------------------------------------------------------------------------------------

    async def _begin(self, sockets: Sockets) -> None:
        options = self._options
        self._address = self._options.advertise or sockets.address
        snapshot, keyring = await self._memory.recall()
        self._kernel = self._new_kernel(keyring or options.keyring, snapshot.clocks)
        if keyring is not None and keyring != options.keyring:
            self._journal.write(Level.INFO, f"using the gossip keys in {options.directory / 'keyring.json'}")
        known = {name: address for name, address in snapshot.alive.items() if name != self._name}
        if self._links is not None:
            self._links.know(known)
        self._driver = driver = self._new_driver(self._kernel, sockets)
        self._calls = Calls(
            self._name, options, self._kernel, self._clock, self._views, driver, self._journal, self._tasks.start
        )
        if options.rpc is not None:
            self._rpc = self._new_rpc(self._kernel, self._driver)
            await self._rpc.open(options.rpc)
        await self._driver.open()
        self._tasks.start(self._memory.keep())
        self._tasks.start(self._calls.keep(Contacts(known, self._rng, self._clock.now())))

    def _new_kernel(self, keyring: Keyring | None, recovered: Clocks) -> Kernel:
        options = self._options
        try:
            return Kernel(
                self._name,
                self._address,
                rng=self._rng,
                now=self._clock.now(),
                tags=self._tags,
                new_nonce=self._new_nonce,
                profile=options.profile,
                label=options.label,
                keyring=keyring,
                recovered=recovered,
                identity_tag=options.identity_tag,
            )
        except TooLarge as error:
            raise StartupError(f"this node's tags do not fit into gossip: {error}") from None

    def _new_driver(self, kernel: Kernel, sockets: Sockets) -> Driver:
        return Driver(
            kernel,
            sockets,
            self._options.profile,
            clock=self._clock,
            tally=self._tally,
            new_nonce=self._new_nonce,
            spawn=self._tasks.start,
            deliver=self._deliver,
            settle=self._settle,
            refused=self._refuse,
            links=self._links,
        )

    def _new_rpc(self, kernel: Kernel, driver: Driver) -> RpcPort:
        return RpcPort(
            kernel,
            clock=self._clock,
            tally=self._tally,
            log_tail=self._journal.tail,
            stats=self._stats,
            token=self._options.rpc_token,
            own_tags=lambda: frozenset(self._own_tags),
            spawn=self._tasks.start,
            wake=driver.wake,
        )

    # --- handling the kernel's events ---------------------------------------------------------------------------------

    def _deliver(self, event: KernelEvent, now: float) -> None:
        match event:
            case MemberEvent():
                self._memory.note(event)
                self._journal.member(event)
            case UserEventReceived() | QueryReceived():
                self._memory.note_time()
            case Rekey():
                self._memory.note_keyring(event.keyring)
            case Note():
                self._journal.write(event.level, event.text)
            case JoinSettled():
                self._calls.settled(event)
        if self._rpc is not None:
            self._rpc.deliver(event, now)
        if isinstance(event, Departed):
            self._depart()
        elif isinstance(event, NameConflictSettled):
            self._settle_name(event)

    def _settle(self, now: float) -> None:
        serf = self._started_kernel.serf
        if serf.stage is not Stage.STAYING:
            self._memory.note_leave()
        if serf.roster_version == self._roster_version:
            return
        self._roster_version = serf.roster_version
        self._views.update(serf.members(), now)
        if self._links is not None:
            self._links.know({view.name: view.address for view in self._views.all()})
        self._on_change()

    def _depart(self) -> None:
        self._departed.set()
        if not self._leaving:
            self._journal.write(Level.INFO, "left gossip: an operator asked for it")
            self._on_departed()

    def _settle_name(self, settled: NameConflictSettled) -> None:
        counted = f"{settled.matching} of {settled.responses} members resolve it to this node"
        if not settled.lost:
            self._journal.write(
                Level.WARN, f"another member uses our name {self._name}, but {counted}: keeping the name"
            )
            return
        self._journal.write(Level.ERR, f"our name {self._name} belongs to another member ({counted}): stopping gossip")
        self._started_driver.close()
        self._departed.set()  # A later ``leave`` has nothing to wait for.
        self._on_name_lost()

    def _refuse(self, kind: str, source: Address, why: str) -> None:
        self._tally.refused[kind] += 1
        self._journal.refused(kind, source, why)

    def _show(self, line: LogLine) -> None:
        if self._rpc is not None:
            self._rpc.log(line)

    def _log_error(self, text: str) -> None:
        self._journal.write(Level.ERR, text)

    # --- helpers ------------------------------------------------------------------------------------------------------

    @property
    def _started_kernel(self) -> Kernel:
        assert self._kernel is not None, "the gossip agent was not started"
        return self._kernel

    @property
    def _started_driver(self) -> Driver:
        assert self._driver is not None, "the gossip agent is not running"
        return self._driver

    def _clocks(self) -> Clocks:
        return self._kernel.serf.clocks() if self._kernel is not None else Clocks()

    def _stats(self) -> dict[str, dict[str, str]]:
        runtime = {
            "os": platform.system().lower(),
            "arch": platform.machine(),
            "version": f"dkv {self._version}".strip(),
            "python": platform.python_version(),
        }
        return {"agent": {"name": self._name}, "runtime": runtime}
