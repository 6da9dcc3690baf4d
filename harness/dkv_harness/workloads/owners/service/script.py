"""The script of a service: one client keeps a watch, a mirror, an ephemeral key, a lock and an election.

Its links get each fault of an application's links, in a seeded order. The last fault turns into an outage, in which
another client takes over the lock and the election. Then the links are healed, and the service must recover.
"""

import asyncio
import math
import re
import threading
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from dkv.client import AsyncClient, Client, DkvError, Set, locks
from dkv.client.waits import is_outage
from dkv.runtime import linux
from dkv_harness.cluster.applications.faults import Fault
from dkv_harness.cluster.applications.links import Links
from dkv_harness.cluster.definitions.application_faults import (
    APPLICATION_FAULTS,
    CUT,
    LOSE_REPLIES,
    RESET,
    SLOW,
    ApplicationFault,
)
from dkv_harness.workloads.owners.model.promises import ServicePromise
from dkv_harness.workloads.owners.scripts import holds
from dkv_harness.workloads.owners.scripts.either_client import EitherClient, Hold
from dkv_harness.workloads.owners.scripts.script import POLL_S, PROXIED, Inconclusive, Script
from dkv_harness.workloads.owners.service.followers import MIRROR_FAILOVER, RESCAN, WATCH_FAILOVER, Followers
from dkv_harness.workloads.owners.service.patience import expect_soon
from dkv_harness.workloads.owners.service.steps import Shown
from dkv_harness.workloads.owners.wire import request

TTL_S = 3.0
WAIT_S = 10.0
"""How long the script waits for a lock, and for an ephemeral key to expire."""
DELAY_S = 0.35
LASTING_S = {SLOW: 2.0, LOSE_REPLIES: 0.6, RESET: 0.4}
"""How long each fault lasts. A lock usually outlasts each, so that its release meets the fault."""
FAILOVER_S = 6.0
"""How long the cut of a node waits for the mirror to move. It needs about 2 s."""
PINGS_SINCE = (0, 17)
"""The first version of dkv whose nodes ping their watchers."""
STALLED_S = 1.0
"""If no step was written for this long, the watch and the mirror may have had nothing to catch up with."""
FILLER_KEYS = 100
FILLED_CHANGES_MAX = 5000
"""The longest history that an outage overflows on purpose, with batches of FILLER_KEYS."""
LABEL = "service"


@dataclass
class Grant:
    """A lock or an election that the service holds. ``told`` is set by its ``on_lost``."""

    name: str
    hold: Hold
    told: threading.Event


@dataclass(frozen=True)
class Stage:
    """What a service's script needs from its run, and the rare ``states`` that it adds to the run's coverage."""

    kind: type[Client | AsyncClient]
    has_faults: Callable[[], bool]
    """Whether a fault of the nodes may be active."""
    has_had_faults: Callable[[], bool]
    """Whether a fault of the nodes may have begun in this run."""
    history_changes: int | None
    """The nodes' setting of that name, or None if their history has its usual length."""
    states: Counter[str]


class _WatchEnded(Exception):
    """Ends the wait for a watch that has ended with ``Compacted``."""


async def serve(stage: Stage, script: Script) -> None:
    """Run the whole script."""
    async with Service.running(stage, script) as service:
        *faults, last = script.rng.sample(APPLICATION_FAULTS, len(APPLICATION_FAULTS))
        await service.release_without_fault()
        for fault in faults:
            await service.release_during(fault)
            await service.catch_up()
            await service.release_without_fault()
        await service.outage_after(last)
        await service.recover()
        await service.unregister()


class Service:
    """The phases of the script. Each begins and ends with healthy links."""

    def __init__(
        self, stage: Stage, script: Script, client: EitherClient, links: Links, node: str, cache: Path
    ) -> None:
        self._stage = stage
        self._script = script
        self._client = client
        self._links = links
        self._node = node
        self._rival = script.rng.choice(script.cast.clients)
        may_miss = stage.history_changes is not None
        self._followers = Followers(script, client, cache, stage.states, stage.has_had_faults, may_miss=may_miss)
        self._key = script.prefix + "registration"
        self._values = 0
        self._locks = 0
        self._registered = AsyncExitStack()
        self._ephemeral: Any = None
        self._stored: object = None
        """The ephemeral key's value at the last round of ``_is_served``."""

    @classmethod
    @asynccontextmanager
    async def running(cls, stage: Stage, script: Script) -> AsyncIterator[Service]:
        """Start a service with its own client and links, and stop it at the end of the block."""
        node = script.shared.caller.node()
        with TemporaryDirectory(prefix="dkv-service-") as folder:
            async with script.cast.proxied(stage.kind, node) as (client, links):
                service = cls(stage, script, client, links, node, Path(folder, "cache"))
                async with service._registered, service._followers.following():
                    key = client.entered(client.api.ephemeral(service._key, "0", ttl=TTL_S))
                    service._ephemeral = await service._registered.enter_async_context(key)
                    try:
                        yield service
                    finally:
                        links.follow_faults([])

    # Phases

    async def release_during(self, fault: ApplicationFault) -> None:
        """Leave the block of a lock or an election while ``fault`` is active."""
        await self._change_value()
        holding = self._holding(is_election=self._script.rng.random() < 0.5)
        if fault is CUT:
            async with holding:
                await self._fail_over()
        else:
            async with holding:
                self._inject(fault)
                healing = asyncio.get_running_loop().call_later(LASTING_S[fault], self._inject)
                await asyncio.sleep(self._script.rng.uniform(0, LASTING_S[fault] / 2))
            await asyncio.sleep(healing.when() - asyncio.get_running_loop().time())
            healing.cancel()
        self._inject()

    async def catch_up(self) -> None:
        """Check that the watch and the mirror get the step that is being written."""
        followers = self._followers
        step = followers.steps.acknowledged + 1
        await self._expect_of_watch(
            ServicePromise.WATCH_CATCHES_UP, lambda _: followers.heard.step >= step, f"a watch lacked step {step}"
        )
        await self._expect_when_served(
            ServicePromise.MIRROR_CATCHES_UP, lambda: followers.shown.step >= step, f"a mirror lacked step {step}"
        )
        await followers.ensure_watch()

    async def release_without_fault(self) -> None:
        """Check that ``leader`` names the holder of an election, and that leaving the block frees its lock."""
        script = self._script
        rival = self._rival
        async with self._holding(is_election=True) as grant:
            token = grant.hold.held.token
            leader = await self._client.call(script.session, self._client.api.election(grant.name).leader)
            if self._are_clocks_right() and grant.hold.held.is_held:
                holds.expect_holder(script, ServicePromise.LEADER, grant.name, leader, (LABEL, token))
            was_undisturbed = self._timing_release()
        holder = (await rival.call(script.session, rival.api.lock_state, grant.name)).holder
        if was_undisturbed() and locks.now() < grant.hold.safe_until:  # Later on, it would have expired anyway.
            holds.expect_freed(script, grant.name, holder, token)

    async def outage_after(self, fault: ApplicationFault) -> None:
        """Let ``fault`` turn into a cut of all links, which lasts until the service has noticed everything."""
        script = self._script
        await self._change_value()
        async with self._holding(is_election=False) as lock, self._holding(is_election=True) as election:
            if fault is CUT:
                await self._fail_over()
            else:
                self._inject(fault)
                await asyncio.sleep(LASTING_S[fault])
            self._inject(CUT)
            try:
                await self._check_outage(lock, election)
            finally:
                self._inject()
        for grant in (lock, election):
            sentence = f"{grant.name!r} has passed to another client, but its block raised no LockLost"
            script.expect_that(ServicePromise.LOCK_LOST, grant.hold.loss is not None, sentence)

    async def recover(self) -> None:
        """Check that the ephemeral key returns, that the followers catch up, and that all ``trouble`` ends."""
        followers = self._followers
        expect = self._expect_when_served
        self._stored = None
        await expect(ServicePromise.KEY_RETURNS, lambda: self._stored is not None, f"{self._key!r} stayed away")
        what = f"the value of {self._key!r} after an outage"
        self._script.expect(ServicePromise.KEY_RETURNS, what, self._stored, str(self._values))
        await expect(ServicePromise.KEY_RECOVERS, lambda: self._ephemeral.trouble is None, "a key kept its trouble")
        troubled = followers.watch
        await self.catch_up()
        await expect(
            ServicePromise.MIRROR_RECOVERS, lambda: followers.mirror.trouble is None, "a mirror kept its trouble"
        )
        if followers.watch is troubled:
            sentence = "a watch kept its trouble"
            await self._expect_of_watch(ServicePromise.WATCH_RECOVERS, lambda watch: watch.trouble is None, sentence)

    async def unregister(self) -> None:
        """Check that leaving the ephemeral key's block deletes the key."""
        was_undisturbed = self._timing_release()
        await self._change_value()  # This restarts the TTL, so that the key cannot expire instead.
        await self._registered.aclose()
        value = await self._read_key()
        if was_undisturbed():
            holds.expect_deleted(self._script, self._key, value)

    async def _check_outage(self, *grants: Grant) -> None:
        for grant in grants:
            await self._take_over(grant)
        await self._expect_trouble()
        await self._start_from_cache()
        await self._outlast_key()
        if await self._overflow_history() or self._script.rng.random() < 0.5:
            self._inject(CUT, RESET)  # Otherwise the healed links deliver all that they have held back.

    # Locks

    @asynccontextmanager
    async def _holding(self, *, is_election: bool) -> AsyncIterator[Grant]:
        """Hold a new lock or election, and check that it reports no loss while it is certainly held."""
        script = self._script
        api = self._client.api
        self._locks += 1
        name = f"{script.prefix}{'election' if is_election else 'lock'}-{self._locks}"
        told = threading.Event()
        take = partial(api.election(name).campaign, LABEL) if is_election else partial(api.lock, name)
        async with self._client.holding(take(ttl=TTL_S, timeout=WAIT_S, on_lost=told.set)) as hold:
            yield Grant(name, hold, told)
        reported = hold.loss or ("on_lost" if told.is_set() else None)
        if self._are_clocks_right() and locks.now() < hold.safe_until:
            sentence = f"{name!r} was still held when its block had ended, but the client reported {reported!r}"
            script.expect_that(ServicePromise.NO_FALSE_LOSS, reported is None, sentence)

    async def _take_over(self, grant: Grant) -> None:
        """Let another client take the lock of the service, which is cut off, and check that the service knows."""
        script = self._script
        rival = self._rival
        async with rival.holding(rival.api.lock(grant.name, ttl=TTL_S, timeout=WAIT_S)):
            script.session.note(script.clock(), f"another client waits for {grant.name}", "gets it")
            is_held = grant.hold.held.is_held
            if self._are_clocks_right():
                script.expect_that(ServicePromise.ONE_HOLDER, not is_held, f"two clients hold {grant.name!r}")
        sentence = f"{grant.name!r} had passed to another client, but on_lost was not called"
        await expect_soon(script, ServicePromise.ON_LOST, grant.told.is_set, _pause, sentence)

    def _are_clocks_right(self) -> bool:
        return self._script.clock() < self._script.shared.clocks_right_until_s

    def _timing_release(self) -> Callable[[], bool]:
        """Return a function that says whether all since this call was fast, and without a fault of the nodes."""
        clock = self._script.clock
        has_faults = self._stage.has_faults
        end_s = -math.inf if has_faults() else clock() + holds.RELEASE_S
        return lambda: clock() < end_s and not has_faults()

    # The ephemeral key

    async def _change_value(self) -> None:
        self._values += 1
        await self._client.call(self._script.session, self._ephemeral.set, str(self._values))

    async def _read_key(self) -> object:
        return await self._rival.call(self._script.session, self._rival.api.get, self._key, "strong")

    async def _outlast_key(self) -> None:
        give_up_s = self._script.clock() + WAIT_S
        while await self._read_key() is not None:
            if self._script.clock() > give_up_s:
                raise Inconclusive
            await asyncio.sleep(POLL_S)

    # The watch and the mirror

    async def _fail_over(self) -> None:
        """Cut off each node in turn. A stream that gets new steps each time must have moved."""
        followers = self._followers
        nodes = sorted(self._links.addresses, key=lambda name: name != self._node)
        if len(nodes) == 1:
            return
        await self.catch_up()  # A watch that is still connecting may take longer than one that has a stream.
        moved = {WATCH_FAILOVER, MIRROR_FAILOVER}
        for node in nodes:
            self._inject(CUT, nodes=[node])
            step = followers.steps.sent + 1
            give_up_s = self._script.clock() + FAILOVER_S
            await self._expect_watch_elsewhere(node, step)
            while followers.shown.step < step and self._script.clock() < give_up_s:  # noqa: ASYNC110 - it has no event
                await asyncio.sleep(POLL_S)
            reached = {WATCH_FAILOVER: followers.heard.step, MIRROR_FAILOVER: followers.shown.step}
            moved = {state for state in moved if reached[state] >= step}
        followers.states.update(moved)

    async def _expect_watch_elsewhere(self, silent: str, step: int) -> None:
        """Check that the watch gets ``step`` although its link to the node ``silent`` is cut.

        No round counts after one has failed, since the watch may then be pausing between its attempts. The mirror is
        not checked. It may have to load its keys again, which can need that node.
        """
        followers = self._followers
        others = set(self._links.addresses) - {silent}
        is_steady = await self._sends_pings(silent)

        async def do_others_serve() -> bool:
            nonlocal is_steady
            await _pause()
            is_steady = is_steady and others <= set(self._script.shared.caller.nodes()) and await self._do_nodes_serve()
            return is_steady

        sentence = f"a watch that was cut off only from {silent} lacked step {step}"
        await self._expect_of_watch(
            ServicePromise.WATCH_MOVES, lambda _: followers.heard.step >= step, sentence, do_others_serve
        )

    async def _sends_pings(self, node: str) -> bool:
        """Whether a node is known to be of a version whose silence a watch notices within seconds."""
        if node not in self._script.shared.caller.nodes():
            return False
        response = await self._script.session.send(request("GET", "/status"), node)
        version = re.search(r"(\d+)\.(\d+)", str(response.body.get("version"))) if response.status == 200 else None
        return version is not None and (int(version[1]), int(version[2])) >= PINGS_SINCE

    async def _expect_trouble(self) -> None:
        followers = self._followers

        async def expect(promise: ServicePromise, holds: Callable[[], object], what: str) -> None:
            await expect_soon(self._script, promise, holds, _pause, f"{what} was cut off, but had no trouble")

        await expect(ServicePromise.KEY_TROUBLE, lambda: self._ephemeral.trouble, "an ephemeral key")
        await expect(ServicePromise.MIRROR_TROUBLE, lambda: followers.mirror.trouble, "a mirror")
        if followers.watch is not None:
            await expect(
                ServicePromise.WATCH_TROUBLE, lambda: not followers.watch or followers.watch.trouble, "a watch"
            )

    async def _start_from_cache(self) -> None:
        """Check that another mirror begins during the outage, with the keys that the first one has saved."""
        script = self._script
        followers = self._followers
        sentence = "on a fast disk, a mirror had not saved its cache"
        await expect_soon(script, ServicePromise.MIRROR_SAVES, followers.cache.exists, self._does_disk_serve, sentence)
        mirror = self._client.api.mirror(followers.steps.prefix, cache=followers.cache)
        failure = ""
        try:
            async with self._client.entered(mirror):
                Shown(followers.steps, script.shared.tally).see(mirror.snapshot())
                failure = "" if mirror.trouble else "had no trouble"
        except DkvError as error:
            failure = f"raised {error!r}"
        script.expect_that(ServicePromise.MIRROR_CACHE, not failure, f"in an outage, a mirror with a cache {failure}")

    async def _overflow_history(self) -> bool:
        """Write more changes than the nodes keep, if they keep few. Return whether they do."""
        kept = self._stage.history_changes
        if kept is None or kept > FILLED_CHANGES_MAX:
            return False
        filler = [Set(f"{self._followers.steps.prefix[:-1]}filler/{number}", "") for number in range(FILLER_KEYS)]
        for _ in range(math.ceil(1.5 * kept / FILLER_KEYS)):  # Nodes keep somewhat more, in whole segments.
            await self._script.cast.admin.batch(filler)
        return True

    # Waiting

    async def _expect_when_served(self, promise: ServicePromise, holds: Callable[[], object], otherwise: str) -> None:
        await expect_soon(self._script, promise, holds, self._is_served, f"in a fast cluster, {otherwise}")

    async def _expect_of_watch(
        self,
        promise: ServicePromise,
        holds: Callable[[Any], object],
        otherwise: str,
        round_succeeds: Callable[[], Awaitable[bool]] | None = None,
    ) -> None:
        """Like ``_expect_when_served``. A watch that ends with ``Compacted`` neither keeps nor breaks the promise."""
        followers = self._followers

        def check() -> object:
            if followers.watch is None:
                raise _WatchEnded
            return holds(followers.watch)

        with suppress(_WatchEnded):
            sentence = f"in a fast cluster, {otherwise}"
            await expect_soon(self._script, promise, check, round_succeeds or self._is_served, sentence)

    async def _is_served(self) -> bool:
        """Make a round with healthy links: the service's client writes, and each node reads in all groups.

        A mirror that has just missed changes again is excused, since a short history may outrun any mirror.
        """
        script = self._script
        client = self._client
        rescans = self._followers.states[RESCAN]
        await _pause()
        try:
            await client.call(script.session, client.api.set, script.prefix + "probe", "")
            self._stored = await self._read_key()
        except DkvError as error:
            if not is_outage(error):
                raise
            return False
        return await self._do_nodes_serve() and self._followers.states[RESCAN] == rescans

    async def _do_nodes_serve(self) -> bool:
        """Whether each node reads in all groups, steps are being written, and no node has a fault."""
        script = self._script
        count = request("GET", "/v1/count", prefix=script.prefix)
        responses = await asyncio.gather(*(script.session.send(count, node) for node in script.shared.caller.nodes()))
        is_stalled = script.clock() - self._followers.written_s > STALLED_S
        is_excused = self._stage.has_faults() or is_stalled
        return not is_excused and all(response.status == 200 for response in responses)

    async def _does_disk_serve(self) -> bool:
        """Make a round that saves a file beside the cache."""
        await _pause()
        is_saved = await asyncio.to_thread(_save_probe, self._followers.cache.with_name("probe"))
        return is_saved and not self._stage.has_faults()

    def _inject(self, *faults: ApplicationFault, nodes: Sequence[str] | None = None) -> None:
        """Replace the faults of the service's links, by default to all nodes. Without ``faults``, heal the links."""
        where = None if nodes is None else tuple(nodes)
        active = [Fault(each.name, each.name, PROXIED, where, DELAY_S if each.has_delay else 0.0) for each in faults]
        labels = "; ".join(fault.label for fault in active)
        self._script.session.note(self._script.clock(), "the service's links", labels or "healed")
        self._links.follow_faults(active)


async def _pause() -> bool:
    """Make a round without requests. It sleeps in a thread, since the clients need both threads and the event loop."""
    await asyncio.to_thread(time.sleep, POLL_S)
    return True


def _save_probe(path: Path) -> bool:
    """Write a small file through to the disk, and return whether that has worked."""
    try:
        with path.open("wb", buffering=0) as file:
            file.write(b"probe")
            linux.sync(file.fileno())
    except OSError:
        return False
    return True
