"""``FaultPorts`` is the client of the nodes' *fault ports*, the HTTP ports through which faults are injected into dkv.

It needs no root privileges. A node drops or delays whole messages, so no message is left half-sent, and a one-way cut
affects exactly one direction.

A node loses its faults when it restarts. A cut link stays cut, because the node at the other end also has the cut. A
delay or a loss rate is set at only one end. These are therefore also recorded in a file, from which ``restore_links``
sends them to the new process. Cuts are not recorded, because scripts rely on ``restart all`` to end a partition.
"""

import json
import time
import uuid
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from dkv_harness.cluster.access.active_faults import settings_of
from dkv_harness.cluster.access.exchange import PARALLEL_MAX, Reply, Unanswered, exchange
from dkv_harness.cluster.access.links import Broken, Document, documents, understood
from dkv_harness.cluster.access.observe import state_of
from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.errors import Refused
from dkv_harness.interfaces import Link
from dkv_harness.runtime.awake_clock import AwakeDeadline
from dkv_harness.survey.survey import State

FAULT_S = 1.0
"""The timeout of a request to a node's fault injection port. It is short because the node only stores the fault.

A paused node handles the request when it resumes.
"""
OPENING_POLL_S = 0.02
"""The interval between attempts to reach the fault injection port of a starting node.

That port is the first to open, before the node loads its data.
"""


class Unreached(Refused):
    """No node has accepted a request to its fault port."""


class FaultPorts:
    """The client of the nodes' fault injection ports. It also implements ``LinkInjector``.

    ``nodes`` returns the supervisor's record of each node. Files in ``run_dir`` store what the nodes cannot report: the
    delays and loss rates of links, and which clock jumps are not healed yet. They also store the disk and clock faults,
    for when a node cannot answer because it is paused or stuck in a slow flush.
    """

    name = "hook"

    def __init__(self, nodes: Callable[[], Sequence[dict[str, Any]]], run_dir: RunDir | None = None) -> None:
        self._nodes = nodes
        self._run_dir = run_dir
        self._record = run_dir.links if run_dir else None
        self.within: Callable[[str, Callable[[], Reply]], Reply] = lambda _, call: call()
        """A function that runs a request inside the network namespace of the named node.

        It is needed because a node's fault injection port listens on the loopback address of that namespace.
        """

    def exist(self) -> bool:
        return all(node["fault"] for node in self._nodes())

    def put(self, part: str, bodies: Mapping[str, Any]) -> list[str]:
        """Replace one category of faults on several nodes. ``part`` is "links", "disk", "clock" or "points".

        ``bodies`` maps each node's name to its request body. Return a warning for each running node that did not accept
        the request. Raises Unreached if no node accepted it.
        """
        if part == "disk":  # A node that does not answer in time takes the request later.
            self._remember(part, bodies)
        accepted, warnings = self._ask("PUT", f"/faults/{part}", bodies)
        if part == "clock":
            self._remember(part, {name: state.get(part, {}) for name, state in accepted.items()})
            for name, before_s in self._jumps_s(accepted).items():
                jump_s = bodies[name].get("monotonic", {}).get("jump_s", 0)
                self._keep_jumps({name: before_s + jump_s if bodies[name] else 0})  # An empty body ends a fault.
        return warnings

    def heal(self, names: Sequence[str] = ()) -> list[str]:
        """Remove all faults from the named nodes, or from every node if ``names`` is empty.

        Return a warning for each running node that did not accept the request. Raises Unreached if no node accepted it.
        """
        healed = names or self._names()
        self._keep_jumps(dict.fromkeys(healed, 0))
        if self._run_dir is not None:
            for name in healed:
                self._run_dir.node_faults(name).unlink(missing_ok=True)
        self._keep({name: links for name, links in self._recorded().items() if name not in healed})
        if self._are_all_down():
            return []
        return self._ask("DELETE", "/faults", dict.fromkeys(healed))[1]

    def state(self, name: str) -> dict[str, Any]:
        """Return a node's report of its active faults and their effects. Raises Unreached if it does not answer."""
        return dict(self._ask("GET", "/faults", {name: None})[0][name])

    def current(self) -> Broken:
        return self.faults_in(self.states())

    def set_links(self, wanted: Broken) -> list[str]:
        by_node = documents(self._names(), wanted.cuts, wanted.shapes)
        if self.exist():
            self._keep(documents(self._names(), (), wanted.shapes))
        if self._are_all_down() and not wanted.cuts:
            return []
        return self.put("links", by_node)

    def restore_links(self, names: Sequence[str], timeout_s: float) -> list[str]:
        """Send the recorded link faults to these starting nodes, as soon as their fault injection ports open.

        Return warnings for the user. The file of recorded faults is read again after each request, because another
        command may have changed it meanwhile.
        """
        sent: dict[str, Document] = {name: {} for name in names}
        deadline = AwakeDeadline(timeout_s)
        while unsent := self._unsent(sent):
            if deadline.is_over:
                return [f"WARNING: {name} has lost its link faults: its fault port does not answer" for name in unsent]
            try:
                accepted, _ = self._ask("PUT", "/faults/links", unsent)
                sent |= {name: unsent[name] for name in accepted}
            except Unreached:
                time.sleep(OPENING_POLL_S)
        return []

    def _unsent(self, sent: Mapping[str, Document]) -> dict[str, Document]:
        """Return the recorded link faults that still have to be sent, by node name.

        ``sent`` maps each node to the link faults that it has already received. The result has only those of these
        nodes that are running and whose recorded faults differ from what they received.
        """
        recorded = self._recorded()
        running = [node["name"] for node in self._nodes() if node["running"] and node["name"] in sent]
        wanted = {name: recorded.get(name, {}) for name in running}
        return {name: links for name, links in wanted.items() if links != sent[name]}

    def faults_in(self, states: Mapping[str, Any]) -> Broken:
        """Return the cluster's active faults, given the replies of the nodes' fault injection ports in ``states``.

        For a node that did not reply, the faults recorded in the run directory are used.
        """
        recorded = self._recorded()
        members = recorded.keys() & self._names() if recorded else ()
        by_node = {name: recorded[name] for name in members} | _documents(states)
        known = self.with_remembered(states)
        return replace(understood(by_node), settings=settings_of(known, self._jumps_s(known)))

    def with_remembered(self, states: Mapping[str, Any]) -> dict[str, Any]:
        """Return the fault state of every node, by name. ``states`` has the replies of the nodes that answered.

        For a running node that did not answer, the disk and clock faults that were last recorded for it are used.
        """
        return {node["name"]: states.get(node["name"]) or self._remembered(node) for node in self._nodes()}

    def _remembered(self, node: Mapping[str, Any]) -> dict[str, Any]:
        with suppress(FileNotFoundError):
            if self._run_dir is not None and node["running"]:
                record = dict(json.loads(self._run_dir.node_faults(node["name"]).read_bytes()))
                if record["pid"] == node["pid"]:  # A restart ends these faults.
                    return record
        return {}

    def _remember(self, part: str, by_node: Mapping[str, Any]) -> None:
        if self._run_dir is None:
            return
        for node in self._nodes():
            if node["name"] in by_node and node["running"] and node["fault"]:
                record = self._remembered(node) | {"pid": node["pid"], part: by_node[node["name"]]}
                _write_atomically(self._run_dir.node_faults(node["name"]), record)

    def _jumps_s(self, names: Iterable[str]) -> dict[str, float]:
        """Return, for each node, the seconds by which its monotonic clock was made to jump since the last ``heal``."""
        jumps_s = dict.fromkeys(names, 0.0)
        for name in jumps_s:
            with suppress(FileNotFoundError, ValueError):  # It has not jumped, or the file is being written.
                if self._run_dir is not None:
                    jumps_s[name] = float(self._run_dir.clock_jump(name).read_text())
        return jumps_s

    def _keep_jumps(self, jumps_s: Mapping[str, float]) -> None:
        if self._run_dir is None:
            return
        for name, jump_s in jumps_s.items():
            if jump_s:
                self._run_dir.clock_jump(name).write_text(str(jump_s))
            else:
                self._run_dir.clock_jump(name).unlink(missing_ok=True)

    def _recorded(self) -> dict[str, Document]:
        with suppress(FileNotFoundError):
            if self._record is not None:
                return dict(json.loads(self._record.read_bytes()))
        return {}

    def _keep(self, by_node: Mapping[str, Document]) -> None:
        """Atomically replace the file that records the link faults.

        Call this before sending the faults to the nodes, so that a node that is just starting cannot miss the change.
        """
        if self._record is None:
            return
        if not any(by_node.values()):
            self._record.unlink(missing_ok=True)
            return
        _write_atomically(self._record, by_node)

    def passes(self, links: Sequence[Link]) -> Mapping[Link, bool | None]:
        states = self.states()
        cuts = understood(_documents(states)).cuts
        return {link: link not in cuts if states.keys() & link else None for link in links}

    def save(self) -> Callable[[], None]:
        """Capture the currently active faults, and return a function that restores exactly these faults."""
        states = self.states()
        return partial(self._restore, states, self.faults_in(states), self._jumps_s(states))

    def _restore(self, before: Mapping[str, Any], links: Broken, jumps_s: Mapping[str, float]) -> None:
        # A node whose disk is very slow may not answer, but it takes a request later. So all are told, unasked.
        with suppress(Unreached):
            self.put("disk", {name: before.get(name, {}).get("disk", {}) for name in self._names()})
        self.set_links(links)
        now = self.states()
        if both := sorted(before.keys() & now.keys()):
            self.put("clock", {name: _clocks(before[name], now[name]) for name in both})
            self._keep_jumps(jumps_s)
        # A point counts its hits from when it is armed, so those that are still armed are left alone.
        if disarmed := [name for name in both if before[name]["points"] != now[name]["points"]]:
            self.put("points", {name: before[name]["points"] for name in disarmed})

    def _are_all_down(self) -> bool:
        """Whether all nodes have a fault injection port, but none of them is running.

        A change of link faults is then only recorded in a file, and takes effect when the nodes start.
        """
        return all(node["fault"] and not node["running"] for node in self._nodes())

    def _names(self) -> list[str]:
        return [node["name"] for node in self._nodes()]

    def states(self, names: Sequence[str] = ()) -> dict[str, Any]:
        """Return the fault state of the named nodes (of all nodes by default). Nodes that do not answer are
        left out.
        """
        awake = [node["name"] for node in self._nodes() if node["fault"] and state_of(node) is State.RUNNING]
        with suppress(Unreached):
            return self._ask("GET", "/faults", dict.fromkeys(name for name in awake if name in names or not names))[0]
        return {}

    def _ask(self, method: str, path: str, bodies: Mapping[str, Any]) -> tuple[dict[str, Any], list[str]]:
        """Send a request in parallel to the fault injection port of each running node in ``bodies``.

        Return the replies by node name, and a warning for each request that failed.
        """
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
        omitted = "confirm that its faults are cleared" if method == "DELETE" else "accept the fault"
        failures = [
            f"{name} did not {omitted}: {reply.error if reply else 'no answer at its fault port'}"
            for name, reply in replies.items()
            if name not in answers
        ]
        if not answers:
            raise Unreached("; ".join(failures) or f"no node is running (of {', '.join(bodies)}): nothing was done")
        return answers, [f"WARNING: {failure}" for failure in failures]


def _write_atomically(path: Path, document: Mapping[str, Any]) -> None:
    draft = path.with_suffix(f".{uuid.uuid4().hex}")
    draft.write_text(json.dumps(document))
    draft.replace(path)


def _documents(states: Mapping[str, Any]) -> dict[str, Document]:
    return {name: state.get("links", {}) for name, state in states.items()}


def rates_of(state: Mapping[str, Any]) -> dict[str, Any]:
    """Return a request body for the fault injection port that keeps a node's clocks at their present speeds.

    ``state`` is the fault state that the node has reported. A clock's ``rate`` is its speed, where 1 is normal.
    """
    return {which: {"rate": clock.get("rate", 1.0)} for which, clock in state.get("clock", {}).items()}


def _clocks(before: Mapping[str, Any], now: Mapping[str, Any]) -> dict[str, Any]:
    """Return the request body that resets a node's clocks from the fault state ``now`` to the state ``before``.

    It restores the speed of each clock, and the offset of the wall clock. There is one exception: if the wall clock
    already ran too fast or too slowly in ``before`` and still has an offset, that offset is left as it is.
    """
    wanted = rates_of(before)
    if "wall" in wanted:
        offset_s = now["clock"]["wall"]["offset_s"]
        if wanted["wall"]["rate"] == 1 or not offset_s:
            wanted["wall"]["jump_s"] = before["clock"]["wall"]["offset_s"] - offset_s
    return wanted
