"""``FaultPorts`` is the client of the nodes' *fault ports*, the HTTP ports through which faults are injected into dkv.

It needs no root, and keeps no state: the nodes are asked each time. A node drops or delays whole *messages*, so nothing
is left half-sent, and a one-way cut is exactly one way. A restarted node has forgotten its faults, but a cut link stays
cut at its other end.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any

from dkv_harness.cluster.access.exchange import PARALLEL_MAX, Reply, Unanswered, exchange
from dkv_harness.cluster.access.links import Broken, documents, understood
from dkv_harness.cluster.access.observe import state_of
from dkv_harness.errors import Refused
from dkv_harness.interfaces import Link
from dkv_harness.survey.survey import State

FAULT_S = 1.0
"""The timeout of a request to a fault port, which only has to store the fault. A paused node does so on resuming."""


class Unreached(Refused):
    """No node has accepted a request to its fault port."""


class FaultPorts:
    """The fault ports of a cluster, which are also a ``LinkInjector``. ``nodes`` returns the supervisor's facts."""

    name = "hook"

    def __init__(self, nodes: Callable[[], Sequence[dict[str, Any]]]) -> None:
        self._nodes = nodes
        self.within: Callable[[str, Callable[[], Reply]], Reply] = lambda _, call: call()
        """Makes a call inside the network namespace of the named node, because the port is on that node's loopback."""

    def exist(self) -> bool:
        return all(node["fault"] for node in self._nodes())

    def put(self, part: str, bodies: Mapping[str, Any]) -> list[str]:
        """Replace ``part`` (links, disk, clock or points) of these nodes' faults, each with its own body.

        Return a warning for each running node that did not accept it. Raises Unreached if none did.
        """
        return self._ask("PUT", f"/faults/{part}", bodies)[1]

    def heal(self, names: Sequence[str] = ()) -> list[str]:
        """Remove all faults of these nodes, or of every node. It warns and raises as ``put`` does."""
        return self._ask("DELETE", "/faults", dict.fromkeys(names or self._names()))[1]

    def state(self, name: str) -> dict[str, Any]:
        """Return the node's faults, and what they have affected. Raises Unreached."""
        return dict(self._ask("GET", "/faults", {name: None})[0][name])

    def current(self) -> Broken:
        return _broken(self._states())

    def set_links(self, wanted: Broken) -> list[str]:
        return self.put("links", documents(self._names(), wanted.cuts, wanted.shapes))

    def passes(self, links: Sequence[Link]) -> Mapping[Link, bool | None]:
        states = self._states()
        cuts = _broken(states).cuts
        return {link: link not in cuts if states.keys() & link else None for link in links}

    def save(self) -> Callable[[], None]:
        """Return a function that brings back exactly the present faults."""
        return partial(self._restore, self._states())

    def _restore(self, before: Mapping[str, Any]) -> None:
        # A node whose disk is very slow may not answer, but it takes a request later. So all are told, unasked.
        with suppress(Unreached):
            self.put("disk", {name: before.get(name, {}).get("disk", {}) for name in self._names()})
        self.set_links(_broken(before))
        now = self._states()
        if both := sorted(before.keys() & now.keys()):
            self.put("clock", {name: _clocks(before[name], now[name]) for name in both})
        # A point counts its hits from when it is armed, so those that are still armed are left alone.
        if disarmed := [name for name in both if before[name]["points"] != now[name]["points"]]:
            self.put("points", {name: before[name]["points"] for name in disarmed})

    def _names(self) -> list[str]:
        return [node["name"] for node in self._nodes()]

    def _states(self) -> dict[str, Any]:
        awake = [node["name"] for node in self._nodes() if node["fault"] and state_of(node) is State.RUNNING]
        with suppress(Unreached):
            return self._ask("GET", "/faults", dict.fromkeys(awake))[0]
        return {}

    def _ask(self, method: str, path: str, bodies: Mapping[str, Any]) -> tuple[dict[str, Any], list[str]]:
        """Ask those of these nodes that run, all at once. Return their answers by name, and the warnings."""
        ports = {node["name"]: node["fault"] for node in self._nodes() if node["running"] and node["name"] in bodies}
        if deaf := ", ".join(name for name, port in ports.items() if not port):
            raise Unreached(f"{deaf} was started without a fault port (`up --no-fault-port`): nothing was done")

        def ask(name: str) -> Reply | None:
            with suppress(Unanswered):
                return self.within(name, partial(exchange, ports[name], method, path, bodies[name], FAULT_S))
            return None

        with ThreadPoolExecutor(PARALLEL_MAX) as threads:
            replies = dict(zip(ports, threads.map(ask, ports), strict=True))
        answers = {name: reply.body for name, reply in replies.items() if reply and reply.status < 300}
        failures = [
            f"{name} did not accept the fault: {reply.error if reply else 'no answer at its fault port'}"
            for name, reply in replies.items()
            if name not in answers
        ]
        if not answers:
            raise Unreached("; ".join(failures) or f"no node is running (of {', '.join(bodies)}): nothing was done")
        return answers, [f"WARNING: {failure}" for failure in failures]


def _broken(states: Mapping[str, Any]) -> Broken:
    delays_s = {name: state.get("disk", {}).get("fsync_delay_s") for name, state in states.items()}
    return replace(
        understood({name: state["links"] for name, state in states.items()}),
        flush_delays_s={name: delay_s for name, delay_s in delays_s.items() if delay_s},
    )


def _clocks(before: Mapping[str, Any], now: Mapping[str, Any]) -> dict[str, Any]:
    """Return the request that gives a node's clocks their earlier rates, and a healed wall clock its earlier offset."""
    wanted = {which: {"rate": clock["rate"]} for which, clock in before["clock"].items()}
    if "wall" in wanted and not now["clock"]["wall"]["offset_s"]:
        wanted["wall"]["jump_s"] = before["clock"]["wall"]["offset_s"]
    return wanted
