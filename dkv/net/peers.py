"""Manages a node's links to its peers: one listener, and one outbound link to each other member.

Each node connects to (*dials*) every other node, and uses that connection only to send. ``Peers`` runs one task for
each peer that it dials.

A link is pinged often if it carries frames, as do the links of leaders and candidates, and links used for requests
between nodes. The other links are *quiet*. They are pinged rarely, because their number grows with the square of the
cluster's size.

All callbacks come from the event loop, never from within ``send`` or ``set_addresses``. For each node ``on_up`` and
``on_down`` alternate, beginning with ``on_up``. No callback is made once ``close`` has been called.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
import socket
from collections.abc import Callable, Mapping, Sequence
from enum import StrEnum
from functools import partial
from typing import TYPE_CHECKING, Protocol

import msgspec

from dkv.faults.links import LinkFaults, name_in
from dkv.net.dialling import dial
from dkv.net.door import Listener, bind
from dkv.net.frames import Frame
from dkv.net.handshake import NONCE_BYTES, Acceptor, Dialler, Refusal, new_process_id
from dkv.net.links import OnFrame, Outbound, close_all
from dkv.net.options import Backoff, Options
from dkv.net.shaped import ShapedOutbound
from dkv.protocol.addresses import loopback_source
from dkv.runtime.certificates import Certificates
from dkv.runtime.clock import Clock
from dkv.runtime.connection_errors import contained
from dkv.runtime.tls import NoTls, TlsRefused, between_nodes

if TYPE_CHECKING:
    import random


log = logging.getLogger(__name__)


class LinkState(StrEnum):
    """The state of the sending link to a peer."""

    UP = "up"
    DIALLING = "dialling"
    WAITING = "waiting"
    """The last connection attempt has ended, and the next one has not started yet."""
    UNDIALLED = "undialled"
    """The peer is connected to us, but we do not dial it, because its address is not known."""


class Sender:
    """Keeps the outbound link to one peer connected, and reconnects with a back-off whenever it is lost.

    The work is done by ``run``, in a task that ``Peers`` owns. When that task ends or is cancelled, the connection is
    closed. The callbacks ``on_up()`` and ``on_down(reset)`` alternate. They are called from the event loop, never from
    within a method of this class.
    """

    def __init__(
        self,
        node: str,
        address: str,
        new_handshake: Callable[[bytes], Dialler],
        *,
        on_up: Callable[[], None],
        on_down: Callable[[bool], None],
        on_stranger: Callable[[], None],
        backoff: Backoff,
        clock: Clock,
        options: Options,
        tls: Certificates | None,
        source: tuple[str, int] | None = None,
        faults: LinkFaults | None = None,
    ) -> None:
        """Create the sender for the peer ``node`` at ``address``.

        ``source`` is the local address to connect from. If it is None, the operating system chooses one.
        ``on_stranger`` is called when the node at ``address`` says that it belongs to another cluster.
        """
        self.node = node
        self.address = address
        self.state = LinkState.DIALLING
        self.link: Outbound | None = None
        """The current connection, or None if there is none. It is authenticated only once ``state`` is ``UP``."""
        self.connected_since: float | None = None
        self.dropped_frames = 0
        self.idle_intervals = 0
        """For how many ping intervals this link has been idle.

        The count is reset when a frame is sent, and when a link to or from the peer comes up.
        """
        self.last_error: str | None = None
        self._new_handshake = new_handshake
        self._on_up = on_up
        self._on_down = on_down
        self._on_stranger = on_stranger
        self._backoff = backoff
        self._clock = clock
        self._options = options
        self._tls = tls
        self._source = source
        self._faults = faults
        self._wake = asyncio.Event()
        self._retired = self._dials_plain = False
        self._pause_s = 0.0

    def send(self, frames: Sequence[Frame]) -> None:
        """Send the frames in one write. Without a live link they are dropped and counted."""
        self.idle_intervals = 0
        if self.state is not LinkState.UP or self.link is None or not self.link.send(frames):
            self.dropped_frames += len(frames)

    def check_soon(self) -> None:
        """Check the link soon, because the peer has just connected to this node and may have restarted.

        If the link is down, the rest of the back-off is skipped. If it is idle, it is pinged.
        """
        self.idle_intervals = 0
        self._wake.set()

    def pause(self, duration_s: float) -> None:
        """Close the link if there is one, drop what is queued on it, and dial again only after ``duration_s``."""
        if self.link is not None:
            self._pause_s = duration_s
            self.link.discard("closed by this node, to drop its queue")

    def retire(self) -> None:
        """Do not dial again after the current connection, because the node stops."""
        self._retired = True

    async def run(self, after: Sequence[asyncio.Task[None]]) -> None:
        """Keep the link connected until the task is cancelled or ``retire`` is called.

        ``after`` holds the cancelled tasks of earlier senders for the same peer. This method first waits for them to
        end, so that the old links are down before the new one comes up.
        """
        if after:
            await asyncio.wait(after)
        try:
            while not self._retired:
                with contained(None):
                    await self._dial()
                self.state = LinkState.WAITING
                if self._pause_s:
                    await asyncio.sleep(self._pause_s)
                    self._pause_s = 0.0
                await self._wait(self._backoff.delay_s())
        finally:
            if self.link is not None:
                self.link.abort("closed by this node")
                await self.link.closed

    async def _dial(self) -> None:
        """Dial once, and if that succeeds wait until the connection has ended."""
        self.state = LinkState.DIALLING
        self._wake.clear()
        try:
            await self._connect()
        except TimeoutError:
            self._log_error(f"no connection within {self._options.connect_deadline_s:g} s")
        except (OSError, ValueError) as error:
            # asyncio raises some of them without a text.
            self._log_error(str(error) or type(error).__name__)
        if self.link is not None:
            # Shielded: cancelling this task must not cancel the future that others await as well.
            await asyncio.shield(self.link.closed)

    async def _connect(self) -> None:
        host, port = split_address(self.address)
        tls = None if self._dials_plain else self._tls
        self._dials_plain = False
        try:
            async with asyncio.timeout(self._options.connect_deadline_s):
                if self._faults is not None:
                    await self._faults.passage(name_in(self.node))
                await dial(lambda: between_nodes(self._new_link(), tls, dials=True), host, port, self._source)
        except BaseException:  # Clean up whatever ended the dial, above all a cancellation.
            if self.link is not None:
                self.link.abort_abandoned("closed by this node")
            raise

    async def _wait(self, delay_s: float) -> None:
        try:
            async with asyncio.timeout(delay_s):
                await self._wake.wait()
        except TimeoutError:
            pass

    def _new_link(self) -> Outbound:
        handshake = self._new_handshake(secrets.token_bytes(NONCE_BYTES))
        if self._faults is not None:
            return ShapedOutbound(self, handshake, self._options, self._clock, self._faults, self.node)
        return Outbound(self, handshake, self._options, self._clock)

    def link_made(self, link: Outbound) -> None:
        self.link = link

    def link_up(self, link: Outbound) -> None:
        self.state = LinkState.UP
        self.idle_intervals = 0
        self.connected_since = self._clock.now()
        self.last_error = None
        log.info("link to %s at %s is up", self.node, self.address)
        self._on_up()

    def link_lost(self, link: Outbound) -> None:
        self._dials_plain = isinstance(link.error, NoTls) and self._tls is not None and self._tls.plain_peers
        is_refused = isinstance(link.error, TlsRefused) and not self._dials_plain
        self._log_error(link.ended or "closed", logging.WARNING if is_refused else logging.INFO)
        self.link = None
        if link.refusal is Refusal.WRONG_CLUSTER:
            self._on_stranger()
        if self.connected_since is None:
            return
        # Reset the back-off only if the link lasted a while. Otherwise two processes with the same identity would
        # displace each other's links in a tight loop.
        if self._clock.now() - self.connected_since >= self._options.backoff_max_s:
            self._backoff.reset()
        self.state = LinkState.WAITING
        self.connected_since = None
        self._on_down(link.reset)

    def _log_error(self, error: str, level: int = logging.INFO) -> None:
        if error != self.last_error:
            log.log(level, "no link to %s at %s: %s", self.node, self.address, error)
        self.last_error = error


def split_address(address: str) -> tuple[str, int]:
    """Split ``host:port`` or ``[v6]:port`` into host and port. Raises ``ValueError``."""
    host, _, port = address.rpartition(":")
    if not host or not (port.isascii() and port.isdigit()) or not 0 < int(port) < 65536:
        raise ValueError(f"not an address of the form host:port: {address!r}")
    return host.strip("[]"), int(port)


NodeId = str


class OnDown(Protocol):
    """The callback for a lost link.

    ``reset`` is true if the other side closed or reset the connection, which suggests that its process has died.
    """

    def __call__(self, node: NodeId, *, reset: bool) -> None: ...


class PeerStatus(msgspec.Struct, frozen=True):
    """The state of the links to and from one peer. Bytes and frames are counted for the current connections only."""

    state: LinkState
    address: str | None
    connected_since: float | None
    """When the sending link came up, on the node's clock."""
    rtt_s: float | None
    queued_bytes: int
    bytes_out: int
    frames_out: int
    frames_dropped: int
    """How many frames for this peer were dropped, because the link was down or its send queue was full.

    The count restarts when the peer's address changes.
    """
    inbound: bool
    bytes_in: int
    frames_in: int
    last_error: str | None


class Peers:
    """All links between this node and its peers.

    Call ``start`` first, then ``set_addresses`` and ``send`` as needed, and ``close`` at the end.
    """

    def __init__(
        self,
        me: NodeId,
        cluster: str,
        secret: bytes | None,
        *,
        on_frame: OnFrame,
        on_up: Callable[[NodeId], None],
        on_down: OnDown,
        on_inbound_lost: Callable[[NodeId], None],
        clock: Clock,
        rng: random.Random,
        bind_host: str = "127.0.0.1",
        bind_port: int = 0,
        tls: Certificates | None = None,
        options: Options | None = None,
        faults: LinkFaults | None = None,
    ) -> None:
        self.address = f"{bind_host}:{bind_port}"
        """The listener's ``host:port``. It has the real port once ``start`` has returned."""
        self._me = me
        self._cluster = cluster
        self._secret = secret
        self.on_stranger: Callable[[NodeId], None] = lambda node: None
        """Called each time a connection attempt finds a node of another cluster at this peer's address."""
        self.on_reached: Callable[[NodeId], None] = lambda node: None
        """A second callback for a link that has come up, called after each ``on_up``."""
        self.on_arriving: OnFrame = lambda node, group, head: None
        """The callback for a partly received frame, called each time more of it has arrived. Set it before ``start``.

        It receives the peer, the frame's group, and the first bytes of the frame's body.
        """
        self.on_caller: list[Callable[[NodeId], None]] = []
        """Called when any node, member or not, has dialled this one and passed the handshake."""
        self._on_up = on_up
        self._on_down = on_down
        self._clock = clock
        self._rng = rng
        self._bind_host = bind_host
        self._bind_port = bind_port
        self._source = loopback_source(bind_host)
        self._faults = faults
        self._tls = tls
        self._options = options if options is not None else Options()
        self._process_id = new_process_id()
        self._listener = Listener(
            partial(Acceptor, cluster, secret, me, process_id=self._process_id),
            outbound=lambda node: self._links().get(node),
            on_frame=on_frame,
            on_inbound_up=self._inbound_up,
            on_inbound_lost=on_inbound_lost,
            clock=clock,
            options=self._options,
            tls=tls,
            faults=faults,
        )
        self._senders: dict[NodeId, Sender] = {}
        self._tasks: dict[Sender, asyncio.Task[None]] = {}
        self._upkeep: asyncio.TimerHandle | None = None
        self._attended_intervals = 0
        self._closing = False

    async def start(self, listener: socket.socket | None = None) -> None:
        """Start listening, on ``listener`` (from ``door.bind``) if one is given. Raises ``StartupError``."""
        assert self._upkeep is None, "started twice"
        if listener is None:
            listener = bind(self._bind_host, self._bind_port)
        host = f"[{self._bind_host}]" if ":" in self._bind_host else self._bind_host
        self.address = f"{host}:{listener.getsockname()[1]}"
        await self._listener.open(listener)
        self._schedule_pings()

    def set_addresses(self, addresses: Mapping[NodeId, str]) -> None:
        """Set the ``host:port`` address of each peer, keyed by node identity.

        New peers and peers with a changed address are connected. Peers that are not in ``addresses`` are disconnected.
        """
        assert self._upkeep is not None, "the peers were used before start()"
        if self._closing:
            return
        for node in self._senders.keys() - addresses.keys():
            self._tasks[self._senders.pop(node)].cancel()
            self._listener.disconnect(node, "it is no longer a member")
        for node, address in addresses.items():
            old = self._senders.get(node)
            if node != self._me and (old is None or old.address != address):
                if old is not None:
                    self._tasks[old].cancel()
                self._senders[node] = self._new_sender(node, address)

    def send(self, node: NodeId, frames: Sequence[Frame]) -> None:
        """Send ``frames`` to ``node`` in one write. They are dropped if no link is up or its send queue is full.

        A full queue also closes the link, so the caller learns of the loss (``on_down``, then a new ``on_up``).
        """
        sender = self._senders.get(node)
        if sender is not None:
            sender.send(frames)

    def pause(self, node: NodeId, duration_s: float) -> None:
        """Close the sending link to ``node`` for ``duration_s``, and drop all that is queued on it."""
        sender = self._senders.get(node)
        if sender is not None:
            sender.pause(duration_s)

    def is_up(self, node: NodeId) -> bool:
        """Whether our sending link to ``node`` is up."""
        sender = self._senders.get(node)
        return sender is not None and sender.state is LinkState.UP

    def is_caller(self, node: NodeId) -> bool:
        """Return whether ``node`` has an authenticated inbound link to this node."""
        return node in self._listener.inbound

    def measure(self) -> None:
        """Measure the round trip to each peer now, without waiting for the next regular ping."""
        for link in self._links().values():
            link.measure()

    def attend(self) -> None:
        """Ping idle links more often for a short time. Call this when their status is being read, to keep it fresh.

        The limit of ``quiet_pings_max`` idle links per ping interval still applies.
        """
        self._attended_intervals = self._options.watched_intervals

    def round_trips_s(self) -> dict[NodeId, Sequence[float]]:
        """Return the latest round-trip times to each peer to which a link is up.

        For a link that was not measured recently, only the shortest of its times is returned. Otherwise one late answer
        would make the link look slow for several seconds.
        """
        return {
            node: (min(link.round_trips_s),)
            if link.unmeasured_intervals > self._options.watched_intervals and not link.awaits_answer
            else link.round_trips_s
            for node, link in self._links().items()
        }

    def delivered_bytes(self) -> dict[NodeId, int]:
        """Return the bytes that each peer has acknowledged on the current link to it."""
        return {node: link.acked_bytes for node, link in self._links().items()}

    def _links(self) -> dict[NodeId, Outbound]:
        return {node: each.link for node, each in self._senders.items() if each.link and each.state is LinkState.UP}

    def status(self) -> dict[NodeId, PeerStatus]:
        """Return the status of every peer that this node dials, and of any other node that is connected to it."""
        return {node: self._status_of(node) for node in sorted({*self._senders, *self._listener.inbound})}

    def duplicates(self) -> list[tuple[NodeId, str]]:
        """Return the (identity, IP address) of each process that keeps connecting with the identity of a
        running peer.
        """
        return self._listener.duplicates()

    @property
    def refused_connections(self) -> int:
        """How many inbound connections were refused, or ended before their handshake was complete."""
        return self._listener.refused_connections

    async def close(self) -> None:
        """Close every connection, after a moment for queued bytes to leave, and end every task."""
        self._closing = True
        if self._upkeep is not None:
            self._upkeep.cancel()
        if self._faults is not None:
            self._faults.close()
        for sender in self._tasks:
            sender.retire()
        links = [s.link for s in self._tasks if s.link is not None and s.state is LinkState.UP]
        await close_all(links, self._options.close_deadline_s)
        tasks = tuple(self._tasks.values())
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await self._listener.close()

    def _new_sender(self, node: NodeId, address: str) -> Sender:
        sender = Sender(
            node,
            address,
            partial(Dialler, self._cluster, self._secret, self._me, expected=node, process_id=self._process_id),
            on_up=partial(self._link_up, node),
            on_down=partial(self._link_down, node),
            on_stranger=partial(self._report_foreign_node, node),
            backoff=Backoff(self._options.backoff_min_s, self._options.backoff_max_s, self._rng),
            clock=self._clock,
            options=self._options,
            tls=self._tls,
            source=self._source,
            faults=self._faults,
        )
        after = [task for other, task in self._tasks.items() if other.node == node]
        task = asyncio.get_running_loop().create_task(sender.run(after), name=f"peer {node}")
        self._tasks[sender] = task
        task.add_done_callback(partial(self._ended, sender))
        return sender

    def _ended(self, sender: Sender, task: asyncio.Task[None]) -> None:
        del self._tasks[sender]
        if not task.cancelled() and (error := task.exception()) is not None:
            context = {"message": f"the task of peer {sender.node} failed", "exception": error, "task": task}
            task.get_loop().call_exception_handler(context)

    def _schedule_pings(self) -> None:
        loop = asyncio.get_running_loop()
        self._upkeep = loop.call_later(self._options.ping_interval_s, self._ping_due)

    def _ping_due(self) -> None:
        options = self._options
        quiet = []
        for node, link in self._links().items():
            sender = self._senders[node]
            sender.idle_intervals += 1
            link.unmeasured_intervals += 1
            if sender.idle_intervals <= options.watched_intervals or link.awaits_answer:
                link.ping()
            elif self._attended_intervals or link.unmeasured_intervals >= options.quiet_intervals:
                quiet.append(link)
        for link in sorted(quiet, key=lambda link: -link.unmeasured_intervals)[: options.quiet_pings_max]:
            link.ping()
        self._attended_intervals = max(0, self._attended_intervals - 1)
        if self._tls is not None:
            self._renew_one(self._tls)
        self._schedule_pings()

    def _renew_one(self, tls: Certificates) -> None:
        """Close one link that still uses outdated TLS certificates, so that it reconnects with the new ones.

        Links can last for months, so they would otherwise keep the old certificates. Only one link is closed per call.
        If several followers lost their links to the leader at the same time, they would conclude that it had died.
        """
        for link in (*(sender.link for sender in self._senders.values()), *self._listener.inbound.values()):
            if link is not None and link.ended is None and link.tls is not None and link.tls not in tls.contexts:
                link.abort("the certificates were renewed")
                return

    def _inbound_up(self, node: NodeId) -> None:
        self._listener.inbound[node].on_arriving = self.on_arriving
        for on_caller in self.on_caller:
            on_caller(node)
        sender = self._senders.get(node)
        if sender is not None:
            sender.check_soon()

    def _link_up(self, node: NodeId) -> None:
        if not self._closing:
            self._listener.disconnect_other_process(node)
            self._on_up(node)
            self.on_reached(node)

    def _link_down(self, node: NodeId, reset: bool) -> None:
        if not self._closing:
            self._on_down(node, reset=reset)

    def _report_foreign_node(self, node: NodeId) -> None:
        if not self._closing:
            self.on_stranger(node)

    def _status_of(self, node: NodeId) -> PeerStatus:
        sender = self._senders.get(node)
        inbound = self._listener.inbound.get(node)
        link = sender.link if sender is not None else None
        return PeerStatus(
            state=sender.state if sender is not None else LinkState.UNDIALLED,
            address=sender.address if sender is not None else None,
            connected_since=sender.connected_since if sender is not None else None,
            rtt_s=link.rtt_s if link is not None else None,
            queued_bytes=link.queued_bytes if link is not None else 0,
            bytes_out=link.sent_bytes if link is not None else 0,
            frames_out=link.sent_frames if link is not None else 0,
            frames_dropped=sender.dropped_frames if sender is not None else 0,
            inbound=inbound is not None,
            bytes_in=inbound.received_bytes if inbound is not None else 0,
            frames_in=inbound.received_frames if inbound is not None else 0,
            last_error=sender.last_error if sender is not None else None,
        )
