"""The client of the nodes' *fault ports*, the HTTP ports through which faults are injected into dkv.

It sets a node's clock, disk, kill points (named places in the code where the node kills itself) and links, by the
node's name. A node forgets its faults when its process ends.

Invariant: a fault that may make a node exit is recorded before it is sent, so that the exit is not taken for a crash
(``dkv_harness.systems.crashes``).
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import Any, Protocol

from dkv_harness.cluster.exchange import Reply, Unanswered, exchange
from dkv_harness.cluster.injectors import FAULT_S
from dkv_harness.errors import Refused, Undecided

Call = Callable[[], Reply]
Within = Callable[[str, Call], Reply]
"""A function that takes a node's name and a call, and makes the call inside that node's network namespace."""


def _here(_: str, call: Call) -> Reply:
    return call()


class Arm(Protocol):
    """Records that a node may exit by itself from now on. ``by`` is the cause: "points", "disk" or "full"."""

    def __call__(self, name: str, by: str, /) -> None: ...


def _arm_nothing(_: str, __: str) -> None:
    return None


class FaultPorts:
    """Sends faults to the nodes' fault ports. A request that fails raises Refused or Undecided.

    ``address`` maps a node's name to ``host:port``. For a node without a fault port it returns "" or raises KeyError.
    """

    def __init__(self, address: Callable[[str], str], within: Within = _here, arm: Arm = _arm_nothing) -> None:
        self._address, self._within, self._arm = address, within, arm

    async def state(self, name: str) -> dict[str, Any]:
        """Return the node's current faults, and how often it has reached each kill point (``hits``)."""
        body: dict[str, Any] = (await self._ask(name, "GET", "/faults")).body
        return body

    async def links(self, name: str, state: Mapping[str, Any]) -> None:
        """Set the node's ends of all its links, to a state from ``dkv_harness.cluster.links.documents``."""
        await self._ask(name, "PUT", "/faults/links", state)

    async def clock(self, name: str, state: Mapping[str, Any]) -> None:
        """Set the node's clocks. ``state`` is ``{"monotonic": {"jump_s", "rate"}, "wall": …}``."""
        await self._ask(name, "PUT", "/faults/clock", state)

    async def disk(self, name: str, state: Mapping[str, Any]) -> None:
        """Set the node's disk faults. ``state`` is ``{"full", "io_error", "fsync_delay_s", "volatile", "torn"}``."""
        if state.get("io_error"):
            self._arm(name, "disk")
        if state.get("full"):  # On a full disk a serving node waits for free space, but a starting one exits.
            self._arm(name, "full")
        await self._ask(name, "PUT", "/faults/disk", state)

    async def points(self, name: str, kill_at: Mapping[str, int]) -> None:
        """Set kill points. The node sends itself SIGKILL when it has reached a point ``kill_at[point]`` more times."""
        if kill_at:
            self._arm(name, "points")
        await self._ask(name, "PUT", "/faults/points", {point: {"kill_at": k} for point, k in kill_at.items()})

    async def heal(self, name: str) -> None:
        """Remove all of the node's faults."""
        await self._ask(name, "DELETE", "/faults")

    async def each(self, states: Mapping[str, Mapping[str, Any]]) -> None:
        """Set the links of all these nodes concurrently. A node that does not take them is skipped."""
        await _answers({name: self.links(name, state) for name, state in states.items()})

    async def states(self, names: Iterable[str]) -> dict[str, dict[str, Any]]:
        """Return the ``state`` of each of these nodes that answers."""
        return await _answers({name: self.state(name) for name in names})

    async def _ask(self, name: str, method: str, path: str, body: Any = None) -> Reply:
        address = self._address(name)
        if not address:
            raise Refused(f"{name} has no fault port: it was started without one (`up --no-fault-port`)")

        def call() -> Reply:
            return exchange(address, method, path, body, timeout_s=FAULT_S)

        try:
            reply = await asyncio.to_thread(self._within, name, call)
        except Unanswered as error:
            kind = Undecided if error.sent else Refused
            raise kind(f"{name} does not answer at its fault port ({error})") from error
        if reply.status >= 300:
            raise Refused(f"{name} refused {method} {path} at its fault port: {reply.error}")
        return reply


async def _answers(calls: Mapping[str, Awaitable[Any]]) -> dict[str, Any]:
    """Await all calls, and return the results of those that raise neither Refused nor Undecided."""
    results = zip(calls, await asyncio.gather(*calls.values(), return_exceptions=True), strict=True)
    answers = {name: result for name, result in results if not isinstance(result, Refused | Undecided)}
    if defect := next((each for each in answers.values() if isinstance(each, BaseException)), None):
        raise defect
    return answers
