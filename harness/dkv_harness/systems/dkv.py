"""``DkvSystem`` is dkv as a system under test, for every experiment and for ``doctor``.

It drives the nodes with the testbed's own verbs (``dkv_harness.cluster``), and its clients are those that users have.
"""

from __future__ import annotations

import asyncio
import random
import subprocess
import time
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from functools import partial
from typing import Any

from dkv.client import AsyncClient, DkvError
from dkv.client.watch_aio import AsyncWatch
from dkv_harness.cluster import corruption, damage_log, membership, moves, observe, security, shards, startup
from dkv_harness.cluster.cluster import Cluster
from dkv_harness.cluster.damage import Aim
from dkv_harness.cluster.exchange import (
    ANONYMOUS,
    KeptConnections,
    Reply,
    Unanswered,
    body_of,
    exchange,
    exchange_all,
)
from dkv_harness.cluster.layout import ONE_GROUP, Layout
from dkv_harness.cluster.links import documents
from dkv_harness.cluster.roster import HERE, Place, Roster
from dkv_harness.cluster.rundir import RunDir
from dkv_harness.cluster.status import Digest, NodeStatus, digest_of, status_of
from dkv_harness.cluster.survey import statuses
from dkv_harness.disk.operations import Faults
from dkv_harness.errors import Undecided, in_words
from dkv_harness.history.records import NodeSample, ReplicaSample
from dkv_harness.system import Ability, Change, Link, Network, NotApplied, Shape, Unknown
from dkv_harness.systems import crashes, network_kernel
from dkv_harness.systems.dkv_client import DkvClient, MakeClient
from dkv_harness.systems.dkv_default_clients import DefaultClients
from dkv_harness.systems.dkv_pipeline import DkvPipeliner
from dkv_harness.systems.fault_port import Call, FaultPorts
from dkv_harness.systems.network_kernel import KernelNetwork
from dkv_harness.systems.split_network import SplitNetwork
from dkv_harness.systems.supervised import Supervised

# The network as the nodes themselves break it: by the hook in each node's transport, told over its fault port.
#
# Works on any machine, and shapes what the kernel here cannot. It drops or holds *messages*: nothing is left
# half-sent, and a one-way cut is exactly one way. A node that was restarted knows of nothing until the whole is told
# again (``cut`` and ``shape`` always tell everybody everything); meanwhile the other ends still keep what is cut
# silent.


class HookNetwork:
    """See ``system.Network``. ``nodes``: who is a member now. ``untold``: who did not take the last word, and why."""

    name = "hook"

    def __init__(self, ports: FaultPorts, nodes: Callable[[], Sequence[str]]) -> None:
        self._ports, self._nodes = ports, nodes
        self._cuts: frozenset[Link] = frozenset()
        self._shapes: Mapping[Link, Shape] = {}
        self._lock = asyncio.Lock()
        self.untold: Mapping[str, str] = {}

    async def cut(self, links: Sequence[Link]) -> None:
        """See ``system.Network``. Nodes that do not run are passed over: a new process is told by the next call."""
        self._cuts = frozenset(links)
        await self._tell()

    async def shape(self, shapes: Mapping[Link, Shape]) -> None:
        """See ``system.Network``; passes over nodes as ``cut`` does."""
        self._shapes = dict(shapes)
        await self._tell()

    async def heal(self) -> None:
        """See ``system.Network``."""
        self._cuts, self._shapes = frozenset(), {}
        await self._tell()

    async def passes(self, links: Sequence[Link]) -> Mapping[Link, bool | None]:
        """As the two ends tell it; None where neither answers."""
        states = await self._ports.states({name for link in links for name in link})

        def is_cut(node: str, direction: str, peer: str) -> bool:
            links_told = states.get(node, {}).get("links", {})
            return bool(links_told.get(peer, {}).get(direction, {}).get("cut"))

        return {
            (a, b): not (is_cut(a, "send", b) or is_cut(b, "receive", a)) if {a, b} & states.keys() else None
            for a, b in links
        }

    async def _tell(self) -> None:
        async with self._lock:  # a later word must not overtake an earlier one
            nodes = tuple(self._nodes())
            self.untold = await self._ports.each(nodes, documents(nodes, self._cuts, self._shapes))


CHANGE_S = 15.0
"""For a change of members in the midst of other faults: a chaos run has no half minute to wait for one."""

MOVE_S = 5.0
"""A move that other faults hold up for longer goes on with nobody waiting for it."""
ASKED_S = 2.0
"""For a node that was asked alone: it has done what it can long before."""


class DkvSystem(Supervised):
    """See ``system.System``, ``Members`` and ``Gossip``. ``kernel``: the nodes live in it; without one their hook cuts.

    ``ports``: the nodes' fault ports, by name. ``network``: cuts and shapes.
    """

    name = "dkv"
    abilities = frozenset(Ability)
    checks_files = True

    def __init__(
        self,
        run_dir: RunDir,
        count: int,
        *,
        kernel: KernelNetwork | None = None,
        node_command: str | None = None,
        port_offset: int = 0,
        tls: bool = False,
        tokens: bool = False,
        layout: Layout = ONE_GROUP,
        fault_ports: bool = True,
        fuse: bool = False,
    ) -> None:
        super().__init__(run_dir, crashes.dkv_sign, fuse=fuse)
        self._count, self._node_command, self.port_offset = count, node_command, port_offset
        self.kernel, self._has_fault_ports = kernel, fault_ports
        self.first_write_s = 0.0
        """From the call of ``start`` to the first acknowledged write."""
        self.tls, self.tokens, self.layout = tls, tokens, layout
        self._kept = KeptConnections() if tls else None
        self.user = ANONYMOUS
        """The credentials of clients. Only the testbed's own looks and changes use the root token."""
        # Who asks for a change in the middle of an election asks again: what came late would hit a later moment.
        self.cluster = Cluster(run_dir, random.Random(), lambda _: None, election_s=0.0)
        self.make_client: MakeClient = DkvClient
        self._addresses: dict[str, str] = {}
        self._refusing: set[str] = set()
        """Nodes that last said that they do not mend damage themselves: by ``--on-damage stop``, or by their age."""
        self._adding = asyncio.Lock()  # two at once would both prepare the place of the next number
        self.ports = FaultPorts(self._fault_address, self._within, self.arm)
        self.hook = HookNetwork(self.ports, lambda: self.nodes)
        self.network: Network = self.hook if kernel is None else SplitNetwork(kernel, self.hook)

    async def start(self) -> None:
        """From nothing to an acknowledged write and every node a voter. Raises HarnessError."""
        self._fresh()
        began = time.time()
        plan = startup.prepare(
            self.run_dir,
            self._count,
            self._node_command,
            self.port_offset,
            fault_ports=self._has_fault_ports,
            tls=self.tls,
            tokens=self.tokens,
            layout=self.layout,
            places=self._place,
        )
        self._launch(plan.roster, plan.held)

        def wait(supervisor: subprocess.Popen[bytes]) -> None:
            serving = startup.wait_serving(self.cluster, supervisor, began)
            self.first_write_s = serving.first_write_s
            if serving.all_voters_s is None:
                raise Undecided(
                    "it serves, but not every node is a voter: the machine is too busy, or something is wrong"
                )
            if serving.settled_s is None:
                raise Undecided(f"it serves, but its groups have not settled within {moves.SETTLE_S:g} s")
            self.user = security.client_credentials(self.run_dir, plan.roster)

        await self._serving(wait)

    async def stop(self) -> None:
        """See ``Supervised``."""
        await super().stop()
        if self._kept is not None:
            self._kept.close()

    @property
    def roster(self) -> Roster:
        """Its nodes and their addresses."""
        roster = self.run_dir.load()
        assert roster is not None, "the system was started"
        return roster

    def client(self, timeout_s: float, make: MakeClient | None = None) -> DkvClient:
        """One that talks to all nodes, in an order of its own. ``make`` is for one that is not of the workload."""
        return (make or self.make_client)(self._rest_addresses(), timeout_s, self._name_at, self.user)

    def default_clients(self) -> DefaultClients:
        return DefaultClients(self._rest_addresses(), self._name_at, self.user)

    def _rest_addresses(self) -> list[str]:
        names = {node.rest: node.name for node in self.roster.nodes}
        self._addresses.update(names)
        return [*names]

    def _name_at(self, address: str) -> str:
        """A client may have learnt of a member that joined after it was made."""
        if address not in self._addresses:
            self._addresses.update({facts["rest"]: name for name, facts in self._facts.items()})
        return self._addresses.get(address, address)

    def session(self, names: Sequence[str], timeout_s: float = 5.0, *, as_admin: bool = False) -> AsyncClient:
        """A user's own client of these nodes, or an operator's."""
        addresses = [self._facts[name]["rest"] for name in names]
        credentials = self.cluster.credentials if as_admin else self.user
        return AsyncClient(addresses, timeout_s, token=credentials.token, ca=credentials.ca)

    async def contents(self, name: str) -> dict[str, str]:
        """Every key and its value, read at this node. Raises Undecided."""
        try:
            async with self.session([name], CHANGE_S) as client:
                found = {item.key: str(item.value) async for item in client.scan()}
        except DkvError as error:
            raise Undecided(f"{name} does not list its keys: {error}") from error
        found.pop(startup.PROBE_KEY, None)
        return found

    async def statuses(self, names: Sequence[str]) -> dict[str, NodeStatus]:
        """The status of each of these nodes; it is empty for one that does not answer."""
        replies = await self._get_all((self.roster.node(name).rest, "/status") for name in names)
        return {name: status_of(reply, id=name) or NodeStatus() for name, reply in zip(names, replies, strict=True)}

    async def _get_all(self, wanted: Iterable[tuple[str, str]]) -> list[Reply | None]:
        requests = [(address, "GET", path, None) for address, path in wanted]
        return await asyncio.to_thread(exchange_all, requests, observe.STATUS_S, self.cluster.credentials, self._kept)

    async def transact_at(self, names: Sequence[str], body: Mapping[str, Any]) -> list[Mapping[str, Any]]:
        """Send one transaction to these nodes at once, as a client that hedges. Returns the answers that came."""
        requests = [(self._facts[name]["rest"], "POST", "/v1/txn", body) for name in names]
        replies = await asyncio.to_thread(exchange_all, requests, ASKED_S, self.user)
        return [told for reply in replies if (told := body_of(reply))]

    async def install(self, command: Sequence[str]) -> None:
        """Nodes that start from now on are started by this command."""
        await self._ask("install", command=list(command))

    # ---- system.Certificates

    async def renew_certificates(self) -> None:
        await asyncio.to_thread(security.renew, self.run_dir, self.roster)

    async def with_old_certificates(self) -> Sequence[str]:
        nodes = self.roster.nodes
        return [node.name for node in nodes if not await asyncio.to_thread(security.serves_newest, self.run_dir, node)]

    @asynccontextmanager
    async def watches(self) -> AsyncIterator[Callable[[str], AbstractAsyncContextManager[AsyncIterator[Change]]]]:
        """A user's client, as prefix → changes from now on. It takes the nodes in turn for its watches."""

        async def told(events: AsyncWatch) -> AsyncIterator[Change]:
            try:
                async for event in events:
                    yield Change(event.key, None if event.val is None else str(event.val), event.revision)
            except DkvError as error:
                raise Unknown(error.code) from error

        @asynccontextmanager
        async def watch(prefix: str) -> AsyncIterator[AsyncIterator[Change]]:
            try:
                async with client.watch(prefix) as events:
                    yield told(events)
            except DkvError as error:
                raise NotApplied(error.code) from error

        async with self.session(self.nodes) as client:
            yield watch

    @asynccontextmanager
    async def pipeliner(self) -> AsyncIterator[DkvPipeliner]:
        async with self.session(self.nodes) as client:
            yield DkvPipeliner(client, lambda: {node.name: node.rest for node in self.roster.nodes}, self.user)

    async def observe(self, *, digests: bool = False) -> Sequence[NodeSample]:
        """Every node now, by ``/status``; ``digests``: by ``/hashkv`` as well."""
        processes = await self._processes()
        asked = [name for name, (_, process) in processes.items() if process == "running"]
        paths = ("/status", "/hashkv") if digests else ("/status",)
        replies = await self._get_all((processes[name][0]["rest"], path) for path in paths for name in asked)
        told = dict(zip(asked, replies, strict=False))
        hashes = dict(zip(asked, replies[len(asked) :], strict=False))
        samples = []
        for name, (facts, process) in processes.items():
            status = status_of(told.get(name), pid=facts["pid"]) or NodeStatus()
            if status.config:
                (self._refusing.discard if status.config.get("on_damage") == "mend" else self._refusing.add)(name)
            samples.append(_sample(name, process, status, digest_of(hashes.get(name))))
        return samples

    def crashes(self) -> Sequence[str]:
        """As of ``Supervised``, and every report of damage that the testbed did not do: a crash is no damage."""
        outs = sorted(self.run_dir.path.glob("nodes/*"))
        uncaused = {home.name: damage_log.read(self.run_dir.out(home.name)).uncaused for home in outs}
        told = "{} reported damage, although the testbed had not damaged these files: {}"
        return [*(told.format(name, whats[0]) for name, whats in uncaused.items() if whats), *super().crashes()]

    # ---- faults.world.DataFiles

    async def corrupt(self, name: str, aim: Aim, rng: random.Random) -> str:
        async with self._on_files:
            await self._require_stopped(name)
            damage = corruption.damage_node(self.run_dir, name, aim, rng)
            if name in self._refusing:
                self.arm(name, crashes.DAMAGE)
            return damage.sentence

    async def replace_if_refusing(self, name: str) -> bool:
        """As dkv's manual says: its files are moved away, and it joins anew. A disk may be mounted on their folder."""
        async with self._on_files:
            if not await self._has_refused(name):
                return False
            data = self.run_dir.data(name)
            aside = data.with_name(f"data.damaged-{len([*data.parent.glob('data.damaged-*')]) + 1}")
            await self._flush_disk(name)
            with in_words():
                aside.mkdir(mode=0o700)
                for path in [*data.iterdir()]:
                    path.rename(aside / path.name)
            self.arm(name, crashes.REPLACED)
            await self._start([name])
            return True

    # ---- faults.world.Sharding

    async def table(self, at: str) -> shards.Table | None:
        """This node's copy; None if it does not answer."""
        replies = await self._get_all([(self._facts[at]["rest"], shards.PATH)] if at in self._facts else [])
        return shards.table_of(body_of(replies[0], node=at)) if replies else None

    async def move(self, at: str, order: Mapping[str, Any]) -> None:
        await self._command(at, "POST", moves.MOVES, order)

    async def set_groups(self, at: str, groups: int) -> None:
        await self._command(at, "PATCH", shards.PATH, {"groups": groups, "replicas": self.layout.replicas})

    async def _command(self, at: str, method: str, path: str, body: Any) -> None:
        address = self.roster.node(at).rest
        await asyncio.to_thread(moves.command, address, method, path, body, MOVE_S, self.cluster.credentials)

    # ---- system.Gossip

    async def views(self) -> Mapping[str, Mapping[str, str]]:
        """By ``/nodes``; a reply counts if it is of the node that was asked."""
        processes = await self._processes()
        asked = [name for name, (_, process) in processes.items() if process == "running"]
        replies = await self._get_all((processes[name][0]["rest"], "/nodes") for name in asked)
        told = {name: body_of(reply, node=name) for name, reply in zip(asked, replies, strict=False)}
        return {name: statuses(body) for name, body in told.items() if body}

    # ---- system.Members

    async def add(self) -> str:
        """A new node, until it votes. Returns its name."""
        async with self._adding:
            roster = self.roster
            place = await asyncio.to_thread(self._place, roster.next_number)
            await self._change(membership.add, place)
            return f"n{roster.next_number}"

    async def leave(self, name: str) -> None:
        """It goes by itself, and its process ends."""
        self.arm(name, crashes.LEAVING)
        await self._change(membership.leave, name)

    async def remove(self, name: str) -> None:
        """Dead or alive; its process is stopped."""
        self.arm(name, crashes.LEAVING)
        await self._change(membership.remove, name)

    async def ask_removal(self, at: str, name: str, within_s: float | None = None) -> None:
        """By a request to the node that is asked, who may be cut off from all others."""
        self.arm(name, crashes.LEAVING)
        headers = {} if within_s is None else {"X-DKV-Timeout": f"{within_s:.3f}"}
        ask = partial(exchange, self._facts[at]["rest"], "DELETE", f"/nodes/{name}", headers=headers, timeout_s=ASKED_S)
        with suppress(Unanswered):
            await asyncio.to_thread(ask, credentials=self.cluster.credentials)

    async def transfer(self, name: str | None) -> None:
        """The leadership, to this node or to the follower that is furthest."""
        await self._change(membership.transfer, name)

    async def _change(self, verb: Callable[..., list[str]], whom: Any) -> None:
        try:
            await asyncio.to_thread(verb, self.cluster, whom, CHANGE_S)
        finally:
            await self._refresh()

    def _place(self, number: int) -> Place:
        return self._on_disk(number, HERE if self.kernel is None else self.kernel.place(number))

    def _expect_disk_errors(self, name: str, faults: Faults) -> None:
        """A node may end only in the ways in which it may under its own hook."""
        self.arm(name, "disk" if faults.io_error else "full")

    def _fault_address(self, name: str) -> str:
        return str(self._facts[name]["fault"]) if name in self._facts else ""

    def _within(self, name: str, call: Call) -> Reply:
        """In the kernel's network each node has a loopback of its own."""
        return call() if self.kernel is None else network_kernel.inside(self.kernel.network(name), call)


def _sample(name: str, process: str, status: NodeStatus, digest: Digest | None) -> NodeSample:
    """A node that does not answer, is still starting or is damaged has no role."""
    if not status.role:
        return NodeSample(time_s=0.0, node=name, process=process, damage=str(status.damage or ""))
    digests = {each.id: each for each in digest.groups} if digest else {}
    return NodeSample(
        time_s=0.0,
        node=name,
        process=process,
        role=status.role,
        term=status.term,
        leader=status.leader.id if status.leader else "",
        commit=status.commit_index,
        applied=digest.index if digest else status.applied_index,
        last=status.last_index,
        voters=status.voters,
        digest=digest.digest if digest else "",
        vote=status.vote or "",
        settled=status.phase == "idle",
        pid=status.pid,
        identity=status.identity,
        replicas=tuple(_replica_sample(replica, digests.get(replica.id)) for replica in status.groups),
    )


def _replica_sample(replica: shards.Replica, digest: Digest | None) -> ReplicaSample:
    return ReplicaSample(
        group=replica.id,
        role=replica.role,
        term=replica.term,
        commit=replica.commit_index,
        applied=digest.index if digest else replica.applied_index,
        last=replica.last_index,
        voters=tuple(sorted(replica.voters)),
        digest=digest.digest if digest else "",
        slots=replica.slots,
        prepared=replica.prepared,
    )
