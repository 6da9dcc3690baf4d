"""Checks that a majority serves requests while the other nodes keep their faults.

The check has a time limit, whose clock runs only while all nodes of the majority answer status requests. So an
overloaded machine cannot cause a violation. If the nodes stay unresponsive, the check is reported as skipped.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Sequence

from dkv_harness.chaos import liveness
from dkv_harness.chaos.episodes import majorities
from dkv_harness.chaos.episodes.context import Context
from dkv_harness.chaos.episodes.story import names
from dkv_harness.chaos.episodes.view import POLL_S
from dkv_harness.experiment.voters import equal_voters
from dkv_harness.history.records import Validity
from dkv_harness.systems import registry

TIMEOUTS_S = (0.25, 5.0)
"""The timeout of a request doubles from the first value to the second, so that a slow cluster passes too."""
COUNTED_S_MAX = 1.5
"""The maximum time that one poll of the nodes adds to the clock of the majority's time limit.

It allows for a hung node, which delays a poll by a second.
"""
LEADER_POLLS = 30
"""How many times to poll for a leader before sending a request anyway: about a second, or several elections."""
NO_MAJORITY = "the voters changed, so that the chosen nodes were no majority"
UNRESPONSIVE = "the majority did not answer status requests for long enough"


class Service:
    """One check that the nodes in ``majority`` serve reads and a write within the time limit."""

    def __init__(self, context: Context, majority: Sequence[str]) -> None:
        self._context = context
        self._view = context.view
        self._majority = majority
        self._awaited: dict[str, str] = {}
        """For each node that the check waits for, the kind of request: "read" or "write"."""

    async def check(self) -> bool:
        """Return True once the majority has served, and False if the check was skipped. Raises Violation."""
        context = self._context
        began_s = context.experiment.clock()
        serving = asyncio.ensure_future(self._serve())
        try:
            why_skipped = await self._wait(serving)
        finally:
            serving.cancel()
        if why_skipped:
            context.story.skip(why_skipped)
            context.show()
            return False
        context.story.checks += 1
        context.story.say(f"the majority served after {context.experiment.clock() - began_s:.2f} s")
        await self._view.poll()
        self._check_voters(began_s)
        return True

    async def _wait(self, serving: asyncio.Future[None]) -> str:
        """Return "" when ``serving`` is done, or else why the check is skipped."""
        context = self._context
        clock = context.experiment.clock
        began_s = polled_s = clock()
        counted_s = 0.0
        while (await asyncio.wait([serving], timeout=POLL_S + counted_s / 20))[1]:
            await self._view.poll()
            await context.injector.start_dead()
            nodes = self._nodes()
            if self._view.fresh.keys() >= set(nodes):
                if not majorities.is_majority(nodes, self._view.known):
                    return NO_MAJORITY
                counted_s += min(clock() - polled_s, COUNTED_S_MAX)
            polled_s = clock()
            if counted_s > context.bound_s:
                raise context.violation(liveness.NAME, self._complaint(), began_s, [*self._awaited])
            if polled_s - began_s > liveness.GIVE_UP_FACTOR * context.bound_s:
                return UNRESPONSIVE
        serving.result()
        return ""

    def _nodes(self) -> list[str]:
        """Return the nodes of the majority that are still in the cluster. A node may leave during the check."""
        return [node for node in self._majority if node in self._view.nodes]

    def _voters(self) -> list[str]:
        known = [node for node in self._nodes() if node in self._view.known]
        return majorities.sure_voters(known, self._view.known)

    async def _serve(self) -> None:
        """Send reads and then a write to the majority, retrying each until it succeeds.

        The reads come first, because the write could hide two kinds of bug. It may unblock a cluster that is stuck, and
        it overwrites the value that would reveal a lost earlier write.
        """
        requests = self._context.requests
        key, burst_key = requests.keys
        await self._at_any("read", lambda node, timeout_s: requests.read(node, burst_key, timeout_s))
        await self._at_any("read", lambda node, timeout_s: requests.read(node, key, timeout_s))
        await self._at_any("write", lambda node, timeout_s: requests.write(node, key, timeout_s))
        if self._context.experiment.plan.system != registry.DKV:
            return  # In another store, perhaps only the leader serves.
        for voter in self._voters():
            await self._at_voter(voter, key)

    async def _at_any(self, what: str, request: Callable[[str, float], Awaitable[bool]]) -> None:
        """Retry a request until a node of the majority serves it.

        If the leader is in the majority, the request goes to the leader. Otherwise it goes to each node of the majority
        in turn. It does not wait for a new leader, because the faulty leader may still be able to serve through them.
        """
        for attempt, timeout_s in enumerate(_timeouts_s()):
            nodes = self._voters() or self._majority
            node = await self._soon_leader() or nodes[attempt % len(nodes)]
            self._awaited = dict.fromkeys(nodes, what)
            if await request(node, timeout_s):
                return
            await asyncio.sleep(POLL_S)

    async def _soon_leader(self) -> str | None:
        """Wait briefly for a leader, because a request without one only waits for its timeout."""
        for _ in range(LEADER_POLLS):
            if (leader := self._view.leader(self._nodes())) is not None:
                return leader
            await asyncio.sleep(POLL_S)
        return None

    async def _at_voter(self, node: str, key: str) -> None:
        self._awaited = {node: "read"}
        for timeout_s in _timeouts_s():
            if node not in self._voters() or await self._context.requests.read(node, key, timeout_s):
                return
            await asyncio.sleep(POLL_S)

    def _complaint(self) -> str:
        what = next(iter(self._awaited.values()), "read")
        faults = self._context.injector.faults.nodes
        others = "; ".join(f"{node} {fault}" for node, fault in faults.items()) or "no node has a fault"
        return (
            f"{names(self._awaited or self._nodes())} did not serve a {what} within {self._context.bound_s:g} s, "
            f"although {names(self._nodes())} are a healthy, connected majority ({others})"
        )

    def _check_voters(self, began_s: float) -> None:
        """Raise Violation if the nodes' lists of voters are inconsistent.

        Requests alone would not reveal this, because a node with a wrong list serves normally until it has to count a
        majority. A wrong list would also make the next step choose a wrong majority.
        """
        experiment = self._context.experiment
        for check in equal_voters([*experiment.world.survey.samples.values()], experiment.observer.onsets):
            if check.validity is Validity.INVALID:
                raise self._context.violation(check.name, check.sentence, began_s)


def _timeouts_s() -> Iterator[float]:
    timeout_s, timeout_s_max = TIMEOUTS_S
    while True:
        yield timeout_s
        timeout_s = min(2 * timeout_s, timeout_s_max)
