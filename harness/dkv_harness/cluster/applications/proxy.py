"""The proxy process, which forwards the traffic between all applications and the nodes of a cluster.

It runs as a separate child of the supervisor, because heavy traffic inside the supervisor would delay the timers that
limit the nodes' CPU use.
"""

import asyncio
from contextlib import suppress

import msgspec

from dkv_harness.cluster.applications.connection import untranslatable
from dkv_harness.cluster.applications.faults import Fault
from dkv_harness.cluster.applications.links import Destination, Links
from dkv_harness.cluster.applications.messages import Change, Outcome
from dkv_harness.cluster.configuration.rundir import RunDir, find
from dkv_harness.cluster.processes.child_process import Parent
from dkv_harness.errors import Refused
from dkv_harness.runtime import linux

APPLICATIONS_MAX = 1_000
"""The maximum number of applications. Each keeps three file descriptors per node open until the cluster stops."""


class Job(msgspec.Struct):
    run_dir: str


Order = list[Destination] | Change
"""A message from the supervisor to the proxy: either the current list of nodes, or a ``Change`` request.

Only a ``Change`` gets a reply.
"""


class Proxy:
    """The state of the proxy process: the applications that connect through it, and their active faults."""

    def __init__(self, run_dir: RunDir) -> None:
        self._run_dir = run_dir
        self._nodes: list[Destination] = []
        self._applications: dict[str, Links] = {}
        self._faults: list[Fault] = []

    def follow_nodes(self, nodes: list[Destination]) -> None:
        self._nodes = nodes
        for links in self._applications.values():
            with suppress(OSError, Refused):  # No descriptor is left. A reply that names the new node is an error.
                links.follow_nodes(nodes)

    def change(self, change: Change) -> Outcome:
        try:
            addresses = self._links_of(change.application).addresses if change.application else {}
        except (OSError, Refused) as error:
            return Outcome(active=self._faults, refusal=f"{change.application} got no addresses: {error}")
        ended = [fault for fault in self._faults if fault.id in change.end]
        kept = [fault for fault in self._faults if fault.id not in change.end]
        self._faults = kept + change.begin
        for name in {fault.application for fault in ended + change.begin} & self._applications.keys():
            self._applications[name].follow_faults(self._faults)
        errors = self._take_errors(ended)
        answered = {name: links.tap.answered for name, links in self._applications.items()}
        return Outcome([*self._applications], addresses, self._faults, ended, errors, answered=answered)

    def _links_of(self, name: str) -> Links:
        if name not in self._applications:
            if len(self._applications) >= APPLICATIONS_MAX:
                raise Refused(f"a cluster has room for {APPLICATIONS_MAX} applications: use one of the earlier names")
            self._applications[name] = Links(name, self._run_dir)
        self._applications[name].follow_nodes(self._nodes)
        return self._applications[name]

    def _take_errors(self, ended: list[Fault]) -> list[str]:
        errors = []
        for fault in ended:
            links = self._applications.get(fault.application)
            if links is not None and links.untranslated:
                errors.append(f"{fault.application}: {untranslatable(links.untranslated)}")
                links.untranslated = ""
        return errors


def serve(job: Job, parent: Parent) -> None:
    """Run the proxy until the supervisor closes this process's standard input."""
    import uvloop  # Imported late, because the supervisor imports this module too.

    linux.allow_most_files()  # Each connection takes two descriptors.
    uvloop.run(_take_orders(Proxy(find(job.run_dir)), parent))


async def _take_orders(proxy: Proxy, parent: Parent) -> None:
    readable = asyncio.Event()
    asyncio.get_running_loop().add_reader(parent.fileno(), readable.set)
    while True:
        readable.clear()
        orders: list[Order] | None = parent.receive_all(Order, 0.0)  # type: ignore[arg-type]  # a union is no class
        if orders is None:
            return
        for order in orders:
            if isinstance(order, Change):
                parent.send(proxy.change(order))
            else:
                proxy.follow_nodes(order)
        await readable.wait()
