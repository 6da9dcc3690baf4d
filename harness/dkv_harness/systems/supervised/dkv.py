"""``DkvSystem`` is dkv as a system under test, for every experiment and for ``doctor``.

It controls the nodes through ``dkv_harness.cluster``, and its clients are dkv's public ones.
"""

import asyncio
import random
import subprocess
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from functools import partial
from typing import Any

from dkv.client import AsyncClient, DkvError, Retry
from dkv.client.kernel.retry import LIMITED_ATTEMPTS
from dkv.client.watches.watch_aio import AsyncWatch
from dkv_harness.cluster import crashes, startup
from dkv_harness.cluster.access import observe, security
from dkv_harness.cluster.access.exchange import (
    ANONYMOUS,
    KeptConnections,
    Reply,
    Unanswered,
    body_of,
    exchange,
    exchange_all,
    get_all,
)
from dkv_harness.cluster.access.observe import status_of
from dkv_harness.cluster.cluster import Cluster
from dkv_harness.cluster.configuration.roster import HERE, Place, Roster
from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.cluster.configuration.spec import ClusterSpec
from dkv_harness.cluster.file_damage import corruption, damage_log
from dkv_harness.cluster.file_damage.damage import Aim
from dkv_harness.cluster.verbs import membership, moves
from dkv_harness.errors import Undecided, in_words
from dkv_harness.faults.injectors import network_kernel
from dkv_harness.faults.injectors.dkv_hooks import DkvHooks
from dkv_harness.faults.injectors.network_kernel import KernelNetwork
from dkv_harness.faults.injectors.split_network import SplitNetwork
from dkv_harness.interfaces import Ability, Change, NotApplied, Unknown
from dkv_harness.survey import shards
from dkv_harness.survey.gossip import statuses
from dkv_harness.survey.status import NodeStatus
from dkv_harness.survey.survey import Survey
from dkv_harness.systems.clients.dkv_client import DkvClient, MakeClient
from dkv_harness.systems.clients.dkv_default_clients import DefaultClients
from dkv_harness.systems.clients.dkv_pipeline import DkvPipeliner
from dkv_harness.systems.supervised.base import Supervised

CHANGE_S = 15.0
"""The timeout of a membership change.

It is half of the timeout that the command line uses, because a chaos run cannot afford to wait longer.
"""

MOVE_S = 5.0
"""The timeout of a request to move shards. A move that faults delay for longer continues, but is no longer awaited."""
ASKED_S = 2.0
"""The timeout of a request that is addressed to one specific node. A node that is able to carry it out needs far less
time.
"""


class DkvSystem(Supervised):
    """A dkv cluster as an ``interfaces.System``, ``interfaces.Members`` and ``interfaces.Gossip``.

    With ``kernel``, each node runs in its own network namespace, and links are cut in the kernel. Otherwise they are
    cut by the nodes' built-in fault injection. ``ports`` gives access to each node's fault injection port by node name.
    ``network`` cuts links, and adds delay or loss to them.
    """

    name = "dkv"
    abilities = frozenset(Ability)
    checks_files = True
    disk_exits: Mapping[str, str] = {"io_error": "disk", "full": "full"}
    """The disk faults that may make a dkv node exit, as in ``Supervised.disk_exits``.

    On a full disk, a serving node waits for free space, but a starting node exits.
    """

    def __init__(self, run_dir: RunDir, spec: ClusterSpec, *, kernel: KernelNetwork | None = None) -> None:
        super().__init__(run_dir, spec, crashes.dkv_sign)
        self.kernel = kernel
        self.first_write_s = 0.0
        """The time from the call of ``start`` to the first acknowledged write."""
        self._kept = KeptConnections() if spec.tls else None
        self.user = ANONYMOUS
        """The clients' credentials. Only the testbed's own queries and changes use the root token."""
        # A membership change fails at once during an election, and the caller retries. If it waited, it could take
        # effect at a later point of the run than the caller intended.
        self.cluster = Cluster(run_dir, random.Random(), lambda _: None, election_s=0.0)
        self.cluster.places = self._place
        self.make_client: MakeClient = DkvClient
        self.before_add: Callable[[str], Awaitable[None]] | None = None
        """Awaited with the name of the node that ``add`` is about to start."""
        self._addresses: dict[str, str] = {}
        self._refusing: set[str] = set()
        """The nodes that exit instead of repairing damaged files, according to their last status.

        Those are nodes that run with ``--on-damage stop``, and nodes of old versions.
        """
        self._adding = asyncio.Lock()  # two concurrent adds would prepare the place of the same node number
        self.cluster.operator, ports = self.operator, self.operator.ports
        if kernel is not None:
            ports.within = lambda name, call: network_kernel.inside(kernel.network(name), call)
            self.operator.links = SplitNetwork(kernel, ports.set_links)
        self.ports = DkvHooks(ports, self.arm, run_dir)

    async def start(self) -> None:
        """Start a new cluster, and wait until a write is acknowledged and every node votes. Raises HarnessError."""
        self._fresh()
        began = time.time()
        plan = startup.prepare(self.run_dir, self.spec, self._place)
        self._launch(plan.roster, plan.held)

        def wait(supervisor: subprocess.Popen[bytes]) -> None:
            serving = startup.wait_serving(self.cluster, supervisor, began)
            self.first_write_s = serving.first_write_s
            if serving.all_voters_s is None:
                raise Undecided(
                    "the cluster accepts writes, but not every node became a Raft voter in time. The machine may be "
                    "overloaded; if it is not, check the nodes' logs"
                )
            if serving.settled_s is None:
                raise Undecided(
                    "the cluster serves, but its Raft groups have not settled (finished rebalancing) within "
                    f"{moves.SETTLE_S:g} s"
                )
            self.user = security.client_credentials(self.run_dir, plan.roster)

        await self._serving(wait)

    async def stop(self) -> None:
        """End all processes, and close the pooled connections."""
        await super().stop()
        if self._kept is not None:
            self._kept.close()

    @property
    def roster(self) -> Roster:
        """The cluster's nodes and their addresses."""
        roster = self.run_dir.load()
        assert roster is not None, "the system was never started"
        return roster

    def client(self, timeout_s: float, make: MakeClient | None = None) -> DkvClient:
        """Return a client that knows all nodes, in an order that differs from client to client.

        ``make`` is a factory that overrides the workload's kind of client.
        """
        return (make or self.make_client)(self._rest_addresses(), timeout_s, self._name_at, self.user)

    def default_clients(self) -> DefaultClients:
        return DefaultClients(self._rest_addresses(), self._name_at, self.user)

    def addresses(self) -> dict[str, str]:
        """Return the REST address of each member, by name."""
        return {name: facts["rest"] for name, facts in self._facts.items()}

    def _rest_addresses(self) -> list[str]:
        names = {node.rest: node.name for node in self.roster.nodes}
        self._addresses.update(names)
        return [*names]

    def _name_at(self, address: str) -> str:
        """Return the name of the node at an address. It may be a member that joined after the client was made."""
        if address not in self._addresses:
            self._addresses.update({facts["rest"]: name for name, facts in self._facts.items()})
        return self._addresses.get(address, address)

    def session(self, names: Sequence[str], timeout_s: float = 5.0, *, as_admin: bool = False) -> AsyncClient:
        """Return an ``AsyncClient`` of these nodes, with the clients' token or, if ``as_admin``, the root token."""
        addresses = [self._facts[name]["rest"] for name in names]
        credentials = self.cluster.credentials if as_admin else self.user
        retry = Retry(max_attempts=LIMITED_ATTEMPTS)  # A long timeout is for slow requests, not for a dead cluster.
        return AsyncClient(addresses, timeout_s, retry=retry, token=credentials.token, ca=credentials.ca)

    async def contents(self, name: str) -> dict[str, str]:
        """Return every key with its value, read at this node. Raises Undecided."""
        try:
            async with self.session([name], CHANGE_S) as client:
                found = {item.key: str(item.value) async for item in client.scan()}
        except DkvError as error:
            raise Undecided(f"{name} could not list its keys: {error}") from error
        found.pop(startup.PROBE_KEY, None)
        return found

    async def statuses(self, names: Sequence[str]) -> dict[str, NodeStatus]:
        """Return the status of each of these nodes. It is empty for a node that does not answer."""
        replies = await self._get_all((self.roster.node(name).rest, "/status") for name in names)
        return {name: status_of(reply, id=name) or NodeStatus() for name, reply in zip(names, replies, strict=True)}

    async def _get_all(self, wanted: Iterable[tuple[str, str]]) -> list[Reply | None]:
        return await asyncio.to_thread(get_all, [*wanted], observe.STATUS_S, self.cluster.credentials, self._kept)

    async def transact_at(self, names: Sequence[str], body: Mapping[str, Any]) -> list[Mapping[str, Any]]:
        """Send the same transaction to all these nodes at once, as a client that hedges its requests does.

        Return the bodies of the replies with status 200.
        """
        requests = [(self._facts[name]["rest"], "POST", "/v1/txn", body) for name in names]
        replies = await asyncio.to_thread(exchange_all, requests, ASKED_S, self.user)
        return [answer for reply in replies if (answer := body_of(reply))]

    async def install(self, command: Sequence[str]) -> None:
        """Use this command for all later starts of nodes."""
        await self._ask("install", command=list(command))

    # ---- interfaces.Certificates

    async def renew_certificates(self) -> None:
        await asyncio.to_thread(security.renew, self.run_dir, self.roster)

    async def with_old_certificates(self) -> Sequence[str]:
        nodes = self.roster.nodes
        return [node.name for node in nodes if not await asyncio.to_thread(security.serves_newest, self.run_dir, node)]

    @asynccontextmanager
    async def watches(self) -> AsyncIterator[Callable[[str], AbstractAsyncContextManager[AsyncIterator[Change]]]]:
        """Yield a function that opens a watch of a prefix, beginning at the present.

        The watches share one client, which rotates over the nodes.
        """

        async def changes(events: AsyncWatch) -> AsyncIterator[Change]:
            try:
                async for event in events:
                    yield Change(event.key, None if event.val is None else str(event.val), event.revision)
            except DkvError as error:
                raise Unknown(error.code) from error

        @asynccontextmanager
        async def watch(prefix: str) -> AsyncIterator[AsyncIterator[Change]]:
            try:
                async with client.watch(prefix) as events:
                    yield changes(events)
            except DkvError as error:
                raise NotApplied(error.code) from error

        async with self.session(self.nodes) as client:
            yield watch

    @asynccontextmanager
    async def pipeliner(self) -> AsyncIterator[DkvPipeliner]:
        async with self.session(self.nodes) as client:
            yield DkvPipeliner(client, lambda: {node.name: node.rest for node in self.roster.nodes}, self.user)

    async def survey(self, *, digests: bool = False) -> Survey:
        members = (await self._processes()).members
        also = [observe.DIGESTS] if digests else []
        survey = await asyncio.to_thread(observe.survey_nodes, members, self.cluster.credentials, also, self._kept)
        for name, its in survey.answers.items():
            if its.status is not None and its.status.config:
                (self._refusing.discard if its.status.config.get("on_damage") == "mend" else self._refusing.add)(name)
        return survey

    def crashes(self) -> Sequence[str]:
        """Return a message for each crash, and for each node that reported damaged files which the testbed did not
        damage.

        Such damage is a bug in dkv, because not even killing a node may damage its files.
        """
        outs = sorted(self.run_dir.path.glob("nodes/*"))
        uncaused = {home.name: damage_log.read(self.run_dir.out(home.name)).uncaused for home in outs}
        template = "{} reported damage, although the testbed had not damaged these files: {}"
        return [*(template.format(name, whats[0]) for name, whats in uncaused.items() if whats), *super().crashes()]

    def logs(self) -> Iterable[bytes]:
        """Read the logs of present and former members."""
        return (self._log(home.name) for home in self.run_dir.path.glob("nodes/*"))

    # ---- faults.world.DataFiles

    async def corrupt(self, name: str, aim: Aim, rng: random.Random) -> str:
        async with self._on_files:
            await self._require_stopped(name)
            damage = corruption.damage_node(self.run_dir, name, aim, rng)
            if name in self._refusing:
                self.arm(name, crashes.DAMAGE)
            return damage.sentence

    async def replace_if_refusing(self, name: str) -> bool:
        """Replace the node if it has exited because of damaged files, and return whether it had exited.

        As dkv's manual prescribes, its files are moved away and it joins again. The data directory itself stays, since
        a disk may be mounted on it.
        """
        async with self._on_files:
            if not await self._exited_on_damage(name):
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
        """Return this node's copy of the shard table, or None if it does not answer."""
        replies = await self._get_all([(self._facts[at]["rest"], shards.PATH)] if at in self._facts else [])
        return shards.table_of(body_of(replies[0], node=at)) if replies else None

    async def move(self, at: str, order: Mapping[str, Any]) -> None:
        await self._command(at, "POST", moves.MOVES, order)

    async def set_groups(self, at: str, groups: int) -> None:
        await self._command(at, "PATCH", shards.PATH, {"groups": groups, "replicas": self.spec.layout.replicas})

    async def _command(self, at: str, method: str, path: str, body: Any) -> None:
        address = self.roster.node(at).rest
        await asyncio.to_thread(moves.command, address, method, path, body, MOVE_S, self.cluster.credentials)

    # ---- interfaces.Gossip

    async def views(self) -> Mapping[str, Mapping[str, str]]:
        """Return each running node's view of the members, from ``/nodes``. A reply from another node is ignored."""
        processes = await self._processes()
        asked = processes.running
        replies = await self._get_all((processes.member(name).rest, observe.GOSSIP) for name in asked)
        bodies = {name: body_of(reply, node=name) for name, reply in zip(asked, replies, strict=False)}
        return {name: statuses(body) for name, body in bodies.items() if body}

    # ---- interfaces.Members

    async def add(self) -> str:
        """Add a node and wait until it votes. Returns its name."""
        async with self._adding:
            roster = self.roster
            place = await asyncio.to_thread(self._place, roster.next_number)
            if self.before_add is not None:
                await self.before_add(f"n{roster.next_number}")
            await self._change(membership.add, place)
            return f"n{roster.next_number}"

    async def leave(self, name: str) -> None:
        """Have a node leave the cluster, after which its process exits."""
        self.arm(name, crashes.LEAVING)
        await self._change(membership.leave, name)

    async def remove(self, name: str) -> None:
        """Remove a node, running or not, and stop its process."""
        self.arm(name, crashes.LEAVING)
        await self._change(membership.remove, name)

    async def start_joiner(self) -> str:
        """Start a new node, and return its name without waiting for it to join."""
        async with self._adding:
            place = await asyncio.to_thread(self._place, self.roster.next_number)
            name = await asyncio.to_thread(membership.start_joiner, self.run_dir, place)
        await self.refresh()
        return name

    async def ask_removal(self, at: str, name: str, within_s: float | None = None) -> bool:
        """Ask the node ``at``, which may be cut off from all others, to remove ``name``."""
        self.arm(name, crashes.LEAVING)
        return await self._ask_for_change(at, "DELETE", f"/nodes/{name}", None, within_s) in (200, membership.NO_MEMBER)

    async def forget(self, name: str) -> None:
        """Kill a node that is no member any more, and drop it from the roster."""
        await self.kill([name])
        await self._ask("drop", name=name)
        await self.refresh()

    async def ask_leave(self, name: str, within_s: float) -> None:
        """Ask the node ``name`` to leave the cluster, and give it ``within_s`` for that. It may be cut off from the
        others.
        """
        self.arm(name, crashes.LEAVING)
        await self._ask_for_change(name, "POST", "/leave", None, within_s)

    async def ask_transfer(self, at: str, name: str, within_s: float) -> None:
        """Ask the node ``at``, which may be cut off from all others, to transfer the leadership to ``name``."""
        await self._ask_for_change(at, "POST", "/leader", {"target": name}, within_s)

    async def _ask_for_change(self, at: str, method: str, path: str, body: Any, within_s: float | None) -> int:
        """Send a request for a membership or leadership change to the node ``at``.

        Return the reply's HTTP status, or 0 if there was no reply.
        """
        headers = {} if within_s is None else {"X-DKV-Timeout": f"{within_s:.3f}"}
        ask = partial(exchange, self._facts[at]["rest"], method, path, body, max(ASKED_S, within_s or 0.0), headers)
        with suppress(Unanswered):
            return (await asyncio.to_thread(ask, credentials=self.cluster.credentials)).status
        return 0

    async def transfer(self, name: str | None) -> None:
        """Transfer leadership to this node, or with None to the best follower."""
        await self._change(membership.transfer, name)

    async def _change(self, verb: Callable[..., list[str]], whom: Any) -> None:
        try:
            await asyncio.to_thread(verb, self.cluster, whom, CHANGE_S)
        finally:
            await self.refresh()

    def _place(self, number: int) -> Place:
        return self._on_disk(number, HERE if self.kernel is None else self.kernel.place(number))
