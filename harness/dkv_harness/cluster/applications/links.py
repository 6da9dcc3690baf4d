"""The proxied links between one application and the nodes. The application gets its own port for each node.

The module ``translation`` replaces the node addresses in replies with these ports. The application therefore behaves as
if it were connected directly, and cannot bypass a fault. The nodes are unaware of the proxy.
"""

import asyncio
import socket
import ssl
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from functools import lru_cache
from pathlib import Path
from typing import NamedTuple

from dkv.runtime.certificates import trusting
from dkv_harness.cluster.applications.connection import Connection
from dkv_harness.cluster.applications.faults import Fault, LinkFaults
from dkv_harness.cluster.applications.tap import Tap
from dkv_harness.cluster.applications.translation import Untranslatable
from dkv_harness.cluster.configuration import ports
from dkv_harness.cluster.configuration.roster import NODES_MAX, Roster
from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.cluster.definitions.application_faults import CUT
from dkv_harness.errors import Refused
from dkv_harness.runtime import linux

RETRY_S = 0.02
"""The minimum interval between two checks of whether a node's port is open.

It is also how long the proxy stops accepting connections when it has run out of file descriptors.
"""


class Destination(NamedTuple):
    """A node for which an application gets a proxy port.

    Former members get a port too, because replies may still contain their addresses.
    """

    name: str
    address: str
    is_running: bool = False
    is_member: bool = False


def destinations(roster: Roster, running: Collection[str]) -> list[Destination]:
    """Return a ``Destination`` for each former and each current member of the cluster."""
    former = [
        Destination(f"n{number}", f"{ports.HOST}:{ports.ports_of(number, roster.offset).rest}")
        for number in range(1, roster.next_number)
        if f"n{number}" not in roster.names
    ]
    return [*former, *(Destination(node.name, node.rest, node.name in running, True) for node in roster.nodes)]


class Links:
    """The proxied links from the application ``name`` to all nodes. It needs a running event loop.

    ``run_dir`` is the directory with the certificates. Normally the owner calls ``follow_nodes`` whenever a node joins.
    An owner that is not notified of joins passes the function ``look_up`` instead. That function returns the current
    nodes, and is called whenever a reply contains the address of an unknown node.
    """

    def __init__(self, name: str, run_dir: RunDir, look_up: Callable[[], Sequence[Destination]] = tuple) -> None:
        self._look_up = look_up
        self._name = name
        self._run_dir = run_dir
        self._links: dict[str, Link] = {}
        """The link to each node, keyed by the node's real address."""
        self._faults: Sequence[Fault] = ()
        self.tap = Tap()
        self.untranslated = ""
        """The most recent address in a reply that could not be translated, because it belongs to no known node."""

    @property
    def addresses(self) -> dict[str, str]:
        """The proxy address through which the application reaches each member, by node name."""
        return {link.node.name: link.address for link in self._links.values() if link.node.is_member}

    def follow_nodes(self, nodes: Sequence[Destination]) -> None:
        """Open and close proxy ports to match ``nodes``, the current list of nodes. Raises Refused if no port
        is free.
        """
        current = {node.address: node for node in nodes}
        for address, link in self._links.items():
            link.follow_node(current.get(address, Destination(link.node.name, address)))
        self._add_links(current.values())
        self.follow_faults(self._faults)

    def follow_faults(self, faults: Sequence[Fault]) -> None:
        """Replace the active faults of all links with ``faults``. Faults of other applications are ignored."""
        self._faults = faults
        for link in self._links.values():
            self._give_faults(link)

    @contextmanager
    def cut(self) -> Iterator[None]:
        """Cut all of the application's links for the duration of the ``with`` block.

        This replaces all active faults, so use it only if no other faults are injected.
        """
        self.follow_faults([Fault("cut", CUT.name, self._name)])
        try:
            yield
        finally:
            self.follow_faults([])

    def close(self) -> None:
        """Close the ports, and reset the connections."""
        for link in self._links.values():
            link.close()

    def _add_links(self, nodes: Iterable[Destination]) -> None:
        for node in nodes:
            if node.address not in self._links:
                link = Link(node, self._run_dir, self._translate, self.tap)
                self._links[node.address] = link
                self._give_faults(link)

    def _give_faults(self, link: Link) -> None:
        link.follow_faults([fault for fault in self._faults if fault.covers(self._name, link.node.name)])

    def _translate(self, address: str) -> str:
        if address not in self._links:
            with suppress(OSError, Refused):  # No descriptor is left.
                self._add_links(self._look_up())
        if address not in self._links:
            self.untranslated = address
            raise Untranslatable(address)
        return self._links[address].address


class Link:
    """The proxy port through which one application reaches one node.

    The port refuses connections whenever the node does, because a refusal tells a client that its request was not sent.
    Only a cut link hides the refusal, as a real network cut would.

    The kernel accepts a connection before the proxy is notified of it, so the proxy must know in advance whether the
    node is listening. It therefore keeps an idle connection to the node. A stopping node closes that connection right
    after it closes its port.
    """

    def __init__(self, node: Destination, run_dir: RunDir, translate: Callable[[str], str], tap: Tap) -> None:
        self.node = node
        self.faults = LinkFaults()
        self.translate = translate
        self.tap = tap
        self._run_dir = run_dir
        holder = ports.reserve(0)
        if holder is None:
            raise Refused("no port is free for the application")
        self._holder = holder
        self._port: int = holder.getsockname()[1]
        if not linux.shares_bound_ports():
            holder.close()
        self.address = f"{ports.HOST}:{self._port}"
        self._listener: socket.socket | None = None
        self._connections: set[Connection] = set()
        self._node_listens = node.is_running
        self._watching: asyncio.Task[None] | None = None
        self._must_check_port = asyncio.Event()

    def follow_node(self, node: Destination) -> None:
        self.node = node
        self._node_listens &= node.is_running
        self._adjust()

    def follow_faults(self, faults: Sequence[Fault]) -> None:
        self.faults.active = faults
        self._adjust()
        for connection in [*self._connections]:
            connection.follow_faults()

    def close(self) -> None:
        self.faults.active = ()
        self.follow_node(self.node._replace(is_running=False))
        self._holder.close()
        for connection in [*self._connections]:
            connection.reset()

    def serving_context(self) -> ssl.SSLContext:
        """Return the server-side TLS context with which the proxy poses as the node, using its newest certificate.

        Raises OSError if the cluster has no TLS.
        """
        certificate = self._run_dir.certificate(self.node.name)
        key = self._run_dir.key(self.node.name)
        return _serving_context(certificate, key, certificate.stat().st_mtime_ns)

    async def dial(self, protocol: asyncio.Protocol, *, is_tls: bool) -> None:
        """Connect to the node. Raises OSError."""
        host, _, port = self.node.address.rpartition(":")
        authority = self._run_dir.authority
        context = _dialling_context(authority, authority.stat().st_mtime_ns) if is_tls else None
        try:
            await asyncio.get_running_loop().create_connection(lambda: protocol, host, int(port), ssl=context)
        except ConnectionRefusedError:  # The node is starting or stopping.
            self._node_listens = False
            self._must_check_port.set()
            self._adjust()
            raise

    def _adjust(self) -> None:
        """Open or close the proxy's listening socket to match the node's state.

        Also make sure that the node's port is monitored while the node's process is running.
        """
        if self.node.is_running and self._watching is None:
            self._watching = asyncio.create_task(self._watch_port())
        elif not self.node.is_running and self._watching is not None:
            self._watching.cancel()
            self._watching = None
        must_listen = self._node_listens or self.faults.has(CUT)
        if must_listen and self._listener is None:
            self._listen()
        elif not must_listen and self._listener is not None:
            asyncio.get_running_loop().remove_reader(self._listener)
            self._listener.close()
            self._listener = None

    async def _watch_port(self) -> None:
        loop = asyncio.get_running_loop()
        while True:
            next_check_at = loop.time() + RETRY_S
            with suppress(OSError):
                await self._hold_idle_connection()
            await asyncio.sleep(max(0.0, next_check_at - loop.time()))

    async def _hold_idle_connection(self) -> None:
        """Keep an idle connection to the node open, in order to notice when the node stops listening.

        Return when the node closes this connection, or when it refuses another connection from the proxy. Raises
        OSError if the idle connection cannot be opened.
        """
        self._must_check_port = asyncio.Event()
        with closing(_IdleConnection(on_lost=self._must_check_port.set)) as idle:
            await self.dial(idle, is_tls=False)
            self._node_listens = True
            self._adjust()
            await self._must_check_port.wait()

    def _listen(self) -> None:
        try:
            self._listener = socket.create_server((ports.HOST, self._port), backlog=socket.SOMAXCONN)
        except OSError:  # No descriptor is left.
            asyncio.get_running_loop().call_later(RETRY_S, self._adjust)
            return
        self._listener.setblocking(False)
        self._resume_accepting()

    def _resume_accepting(self) -> None:
        if self._listener is not None:
            asyncio.get_running_loop().add_reader(self._listener, self._accept, self._listener)

    def _accept(self, listener: socket.socket) -> None:
        try:
            accepted, _ = listener.accept()
        except BlockingIOError, ConnectionError:
            return
        except OSError:  # No descriptor is left. The connection waits in the kernel's queue.
            loop = asyncio.get_running_loop()
            loop.remove_reader(listener)
            loop.call_later(RETRY_S, self._resume_accepting)
            return
        accepted.setblocking(False)
        accepted.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._connections.add(Connection(accepted, self, self._connections.discard))


class _IdleConnection(asyncio.Protocol):
    """A connection to a node that only detects when the node stops listening.

    It sends nothing, so it does not affect the node's request counts.
    """

    def __init__(self, on_lost: Callable[[], None]) -> None:
        self._on_lost = on_lost
        self._transport: asyncio.BaseTransport | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport

    def connection_lost(self, error: Exception | None) -> None:
        self._on_lost()

    def close(self) -> None:
        if self._transport is not None:
            self._transport.close()


@lru_cache(NODES_MAX)
def _serving_context(certificate: Path, key: Path, _modified_ns: int) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate, key)
    return context


@lru_cache(1)
def _dialling_context(authority: Path, _modified_ns: int) -> ssl.SSLContext:
    return trusting(authority)
