"""Each kind of long request with each ending: by plain HTTP, both clients and ``dkv``, local and forwarded.

All callers meet an ending together. ``tests/dkv/client/test_waits.py`` checks the bounds of time, on a virtual clock.
"""

import asyncio
import itertools
import signal
from collections.abc import Callable
from contextlib import AsyncExitStack, ExitStack, closing
from typing import NamedTuple

import pytest

from dkv.client import AsyncClient, Client, Set
from dkv.client.locking import locks
from tests.benchmarks.waits import by_client, measure
from tests.dkv.client.cancelling import finish_cleanups
from tests.system.long_requests import ANSWERED, ENDED, GAVE_UP, TTL_S, Asyncio, Blocking, Command, Http
from tests.system.processes import PATIENCE_S, Process, cluster, leading
from tests.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

FORWARDING = ("--on-follower", "forward")
STALLED = {"TIMEOUT", "UNKNOWN_OUTCOME", "UNREACHABLE", "NO_LEADER", "LEADERSHIP_LOST"}
"""How a wait rightly ends if the machine stands still at its timeout. Such a cell is tried again."""

_numbers = itertools.count()


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    home = tmp_path_factory.mktemp("nodes")
    with ExitStack() as stack:

        def start(name, *flags, wait=True):
            node = stack.enter_context(closing(Process(home, name, *flags)))
            return node.wait_ready() if wait else node

        yield cluster(start, 3, *FORWARDING)


@pytest.fixture(autouse=True)
def children_hear_ctrl_c():
    """A shell's background job ignores SIGINT, and its children would inherit that."""
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    signal.signal(signal.SIGINT, before)


def addresses_of(nodes):
    return [node.ready["rest"] for node in nodes]


class Scene:
    """Callers that wait at the leader and at a follower. Nothing happens to the node ``other``."""

    def __init__(self, nodes):
        self.leader = leading(nodes)
        self.follower, self.other, *_ = (node for node in nodes if node is not self.leader)
        self.client, self.callers = Client(addresses_of(nodes), PATIENCE_S), []

    async def play(self, ending, cells):
        async with AsyncExitStack() as stack:
            stack.enter_context(self.client)
            for by, kind, place in cells:
                node = self.leader if place == "local" else self.follower
                self.callers.append(
                    by(kind, f"{by.__name__}-{place}-{next(_numbers)}", node, self.other, ending.timeout)
                )
                stack.push_async_callback(self.callers[-1].end)
            self.locks = [caller.name for caller in self.callers if caller.is_for_lock]
            for name in self.locks:
                self.client._run(locks.ask(name, "holder", TTL_S, 0, "holder", name))
            await asyncio.gather(*(caller.begin() for caller in self.callers))
            if ending.timeout is None:
                await self.until_each_lock(lambda state: state.waiting == 1)
            await ending.happen(self)
            return dict(zip(cells, await self.outcomes(self.callers), strict=True))

    async def outcomes(self, callers):
        await asyncio.wait([caller.outcome for caller in callers], timeout=PATIENCE_S)
        return [caller.outcome.result() if caller.outcome.done() else "still waits" for caller in callers]

    async def until_each_lock(self, holds):
        await asyncio.to_thread(
            eventually, lambda: [name for name in self.locks if not holds(self.client.lock_state(name))], []
        )

    async def answer(self):
        await asyncio.to_thread(self.client.batch, [Set(caller.name, ANSWERED) for caller in self.callers])
        for name in self.locks:
            await asyncio.to_thread(self.client._run, locks.give_back(name, "holder"))

    async def let_time_pass(self):
        await self.outcomes(self.callers)

    async def give_up(self):
        for caller in self.callers:
            caller.give_up()
        await self._passed_on(self.callers)

    async def close_clients(self):
        for caller in self.callers:
            await caller.close_client()
        await self._passed_on([caller for caller in self.callers if caller.kind != "watch"])

    async def _passed_on(self, gone):
        await self.outcomes(gone)
        await asyncio.to_thread(finish_cleanups)
        await asyncio.to_thread(eventually, lambda: [each.name for each in gone if each.first.connections], [])
        await self.answer()
        await self.until_each_lock(lambda state: state.holder is None)

    async def change_leader(self):
        await asyncio.to_thread(self.client.transfer, self.other.name)
        await self.answer()

    async def stop_nodes(self):
        await self._lose_nodes(Process.end)

    async def let_nodes_leave(self):
        await self._lose_nodes(lambda node: (self.client.leave(node.name, timeout=PATIENCE_S), node.wait()))

    async def _lose_nodes(self, lose):
        for node in (self.follower, self.leader):
            await asyncio.to_thread(lose, node)
        await self.answer()
        await self.outcomes(self.callers)
        assert [(each.kind, each.name) for each in self.callers if isinstance(each, Http) and not each.told] == []


class Ending(NamedTuple):
    """The outcome for each kind; an election ends as a lock does. ``own_nodes``: the size of a cluster to use up."""

    happen: Callable
    key: str = ANSWERED
    lock: str = ANSWERED
    watch: str = ANSWERED
    callers: tuple = (Http, Blocking, Asyncio, Command)
    timeout: float | None = None
    own_nodes: int = 0


ENDINGS = {
    "its answer comes": Ending(Scene.answer),
    "its timeout is over": Ending(Scene.let_time_pass, "WAIT_TIMEOUT", "LOCKED", ENDED, timeout=4),
    "the caller gives up": Ending(Scene.give_up, GAVE_UP, GAVE_UP, GAVE_UP),
    "its client is closed": Ending(Scene.close_clients, "CLIENT_CLOSED", "CLIENT_CLOSED", callers=(Blocking, Asyncio)),
    "the leader changes": Ending(Scene.change_leader),
    "its node stops": Ending(Scene.stop_nodes, own_nodes=5),
    "its node leaves": Ending(Scene.let_nodes_leave, own_nodes=3),
}


@pytest.mark.parametrize("ending", ENDINGS.values(), ids=ENDINGS)
def test_each_kind_of_long_request_gives_the_expected_result_however_it_is_ended(ending, nodes, start):
    nodes = cluster(start, ending.own_nodes, *FORWARDING) if ending.own_nodes else nodes
    expected = {
        (by, kind, place): getattr(ending, "lock" if kind == "election" else kind)
        for by in ending.callers
        for kind in by.kinds
        for place in ("local", "forwarded")
        if not (ending.timeout and (by, kind) == (Http, "watch"))  # That route has no timeout.
    }
    outcomes = asyncio.run(Scene(nodes).play(ending, list(expected)))
    for _ in range(3 if ending.timeout else 0):
        if stalled := [cell for cell, outcome in outcomes.items() if outcome in STALLED]:
            outcomes |= asyncio.run(Scene(nodes).play(ending, stalled))
    assert outcomes == expected
    assert [node.name for node in nodes if "Traceback" in node.output()] == []


@pytest.mark.asyncio
async def test_closed_clients_still_renew_and_release_their_locks_and_ephemeral_keys(nodes, monkeypatch):
    blocking, client = Client(addresses_of(nodes), PATIENCE_S), AsyncClient(addresses_of(nodes), PATIENCE_S)

    def ttls():
        return [ttl for n in "ab" for ttl in (blocking.lock_state(n).holder.ttl, blocking.get_row(n, meta=True).ttl)]

    with blocking.lock("a", ttl=TTL_S), blocking.ephemeral("a", "v", ttl=TTL_S):
        async with client, client.lock("b", ttl=TTL_S), client.ephemeral("b", "v", ttl=TTL_S):
            blocking.close()
            await client.close()
            eventually(lambda: max(ttls()) < TTL_S - 2, True)
            lowest, renewed, now = ttls(), set(), locks.now
            monkeypatch.setattr(locks, "now", lambda: now() + TTL_S / 3)
            eventually(lambda: renewed.update(n for n, ttl in enumerate(ttls()) if ttl > lowest[n]) or len(renewed), 4)
    assert [(blocking.lock_state(name).holder, blocking.get(name)) for name in "ab"] == [(None, None)] * 2


def test_two_thousand_open_waits_do_not_block_the_writes_or_locks_of_their_client(nodes):
    """With the usual limit of open files, a part of these waits has to take turns with the others."""
    result = asyncio.run(measure(addresses_of(nodes), by_client, "many", 2000, open_s=3, timeout_s=PATIENCE_S))
    assert (result.answers, result.failed_sets, result.is_lock_kept) == (2000, [], True)
