"""An ``Injector`` is the means by which an ``Operator`` breaks links and disks.

The usual one uses each node's *fault port*, an HTTP port for injecting faults, and needs no root. It keeps no state:
the nodes are asked each time. A restarted node has forgotten its faults, but a cut link stays cut at its other end.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, Protocol

from dkv_harness.cluster import links
from dkv_harness.cluster.control import ask
from dkv_harness.cluster.exchange import Reply, exchange_all, get_all
from dkv_harness.cluster.links import Broken
from dkv_harness.cluster.observe import state_of
from dkv_harness.cluster.rundir import RunDir
from dkv_harness.cluster.survey import State
from dkv_harness.errors import Refused

FAULT_S = 1.0
"""The timeout of a request to a fault port, which only has to store the fault. A paused node does so on resuming."""
NETWORK_VERBS = ("isolate", "partition", "cut", "slow")


class Injector(Protocol):
    """Breaks and heals links and disks. A method that does so returns a warning for each node that it did not reach."""

    def lacks(self, verb: str) -> str:
        """Return why this cluster does not support the command ``verb``, or "" if it does."""
        ...

    def current(self) -> Broken: ...

    def set_links(self, wanted: Broken) -> list[str]: ...

    def slow_disks(self, names: Sequence[str], delay_s: float) -> list[str]: ...

    def heal(self) -> list[str]: ...

    def save(self) -> Callable[[], object]:
        """Return a function that brings back exactly the present faults."""
        ...


class FaultPortInjector:
    """The ``Injector`` that uses the fault ports of dkv's nodes."""

    def __init__(self, run_dir: RunDir) -> None:
        self._run_dir = run_dir

    def lacks(self, verb: str) -> str:
        has_ports = all(node["fault"] for node in ask(self._run_dir, "state")["nodes"])
        needs_ports = verb in (*NETWORK_VERBS, "slow-disk", "heal")
        return "the nodes were started without fault ports" if needs_ports and not has_ports else ""

    def current(self) -> Broken:
        return _broken(self._states())

    def set_links(self, wanted: Broken) -> list[str]:
        names = [node["name"] for node in ask(self._run_dir, "state")["nodes"]]
        documents = links.documents(names, wanted.cuts, wanted.shapes)
        return self._ask_nodes(lambda name: ("PUT", "/faults/links", documents[name]))

    def slow_disks(self, names: Sequence[str], delay_s: float) -> list[str]:
        return self._ask_nodes(lambda _: ("PUT", "/faults/disk", {"fsync_delay_s": delay_s}), names)

    def heal(self) -> list[str]:
        return self._ask_nodes(lambda _: ("DELETE", "/faults", None))

    def save(self) -> Callable[[], object]:
        return partial(self._restore, self._states())

    def _restore(self, before: Mapping[str, Any]) -> None:
        # A node whose disk is very slow may not answer, but it takes a request later. So all are told, unasked.
        with suppress(Refused):
            self._ask_nodes(lambda name: ("PUT", "/faults/disk", before.get(name, {}).get("disk", {})))
        self.set_links(_broken(before))
        now = self._states()
        if both := sorted(before.keys() & now.keys()):
            self._ask_nodes(lambda name: ("PUT", "/faults/clock", _clocks(before[name], now[name])), both)
        # A point counts its hits from when it is armed, so those that are still armed are left alone.
        if disarmed := [name for name in both if before[name]["points"] != now[name]["points"]]:
            self._ask_nodes(lambda name: ("PUT", "/faults/points", before[name]["points"]), disarmed)

    def _states(self) -> dict[str, Any]:
        nodes = ask(self._run_dir, "state")["nodes"]
        awake = [node for node in nodes if node["fault"] and state_of(node) is State.RUNNING]
        replies = zip(awake, get_all([(node["fault"], "/faults") for node in awake], FAULT_S), strict=True)
        return {node["name"]: reply.body for node, reply in replies if reply and _accepted(reply)}

    def _ask_nodes(self, request: Callable[[str], tuple[str, str, Any]], only: Sequence[str] = ()) -> list[str]:
        """Send a request to the fault port of every running node, or only of those in ``only``.

        ``request(name)`` returns the method, path and body for a node. Return a warning for each node that did not
        accept its request. Raises Refused if none did.
        """
        running = [node for node in ask(self._run_dir, "state")["nodes"] if node["running"]]
        running = [node for node in running if node["name"] in only] if only else running
        if deaf := [node["name"] for node in running if not node["fault"]]:
            raise Refused(
                f"{', '.join(deaf)} was started without a fault port (`up --no-fault-port`): nothing was done"
            )
        replies = exchange_all([(node["fault"], *request(node["name"])) for node in running], FAULT_S)
        failures = [
            f"{node['name']} did not accept the fault: {reply.error if reply else 'no answer at its fault port'}"
            for node, reply in zip(running, replies, strict=True)
            if not _accepted(reply)
        ]
        if len(failures) == len(running):
            raise Refused("; ".join(failures) or "no node is running, so no link can be changed")
        return [f"WARNING: {failure}" for failure in failures]


def _broken(states: Mapping[str, Any]) -> Broken:
    delays_s = {name: state.get("disk", {}).get("fsync_delay_s") for name, state in states.items()}
    return replace(
        links.understood({name: state["links"] for name, state in states.items()}),
        flush_delays_s={name: delay_s for name, delay_s in delays_s.items() if delay_s},
    )


def _clocks(before: Mapping[str, Any], now: Mapping[str, Any]) -> dict[str, Any]:
    """Return the request that gives a node's clocks their earlier rates, and a healed wall clock its earlier offset."""
    wanted = {which: {"rate": clock["rate"]} for which, clock in before["clock"].items()}
    if "wall" in wanted and not now["clock"]["wall"]["offset_s"]:
        wanted["wall"]["jump_s"] = before["clock"]["wall"]["offset_s"]
    return wanted


def _accepted(reply: Reply | None) -> bool:
    return reply is not None and reply.status < 300
