"""Accepts the connections of peers, and keeps one authenticated inbound link for each peer.

Three limits protect the listener: the number of connections that are still in their handshake, the time that a
handshake may take, and the number of authenticated peers. When too many connections are in their handshake, the oldest
is closed, because a real handshake takes milliseconds. If a peer connects a second time, the new connection replaces
the old one, which belongs to a dead process or was abandoned.

Invariant: while this node has an outbound link to a peer, it accepts inbound links with that peer's identity only from
the same process. So a *duplicate*, which is a second process that runs on a copy of the peer's disk, is refused. The
real peer is refused too if it has restarted after its host crashed. But in that case the old outbound link soon times
out, and the new process is then accepted.
"""

import asyncio
import logging
import secrets
import socket
from collections.abc import Callable
from typing import NamedTuple

from dkv.errors import StartupError
from dkv.faults.links import LinkFaults
from dkv.net.handshake import NONCE_BYTES, Acceptor, Refusal
from dkv.net.links import Inbound, OnFrame, Outbound, close_all
from dkv.net.options import Options
from dkv.net.shaped import ShapedInbound
from dkv.runtime.certificates import Certificates
from dkv.runtime.clock import Clock
from dkv.runtime.logs import Reminders
from dkv.runtime.tls import between_nodes

LISTEN_BACKLOG = 128
REFUSALS_LOGGED_INTERVAL_S = 1.0
"""The minimum time between two log lines about refused connections, so that they cannot fill the disk. Repeats of the
same host and reason are logged at growing intervals.
"""

_OTHER_PROCESS = "another process with its identity answers at that member's address"

log = logging.getLogger(__name__)


class _Refusals(NamedTuple):
    """A series of refused connections that all claimed the same node identity. ``host`` is the source of the
    last one.
    """

    host: str
    first_at: float
    last_at: float


def bind(host: str, port: int) -> socket.socket:
    """Bind the address (port 0: any free one) without listening yet. Raises ``StartupError``.

    This is for a node that must tell others its address before it knows which cluster it will serve.
    """
    if not 0 <= port < 65536:
        raise StartupError(f"cannot use {host}:{port} for the peers' connections: invalid port")
    try:
        family, kind, protocol, _, address = socket.getaddrinfo(
            host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
        )[0]
        sock = socket.socket(family, kind, protocol)
    except OSError as error:
        raise StartupError(f"cannot use {host}:{port} for the peers' connections: {error}") from error
    try:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if address[0] == "::":  # Accept IPv4 as well, whatever the system's default is.
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        sock.bind(address)
    except OSError as error:
        sock.close()
        raise StartupError(f"cannot listen on {host}:{port} for the peers: {error.strerror}") from error
    return sock


class Listener:
    """The listener for peers: accepts connections, runs their handshakes, and keeps the inbound links.

    ``inbound`` maps each connected peer's identity to its one authenticated link. ``outbound(node)`` returns this
    node's own link to a peer, if it is up.
    """

    def __init__(
        self,
        new_handshake: Callable[[bytes], Acceptor],
        *,
        outbound: Callable[[str], Outbound | None],
        on_frame: OnFrame,
        on_inbound_up: Callable[[str], None],
        on_inbound_lost: Callable[[str], None],
        clock: Clock,
        options: Options,
        tls: Certificates | None,
        faults: LinkFaults | None = None,
    ) -> None:
        self.inbound: dict[str, Inbound] = {}
        self.refused_connections = 0
        self._new_handshake = new_handshake
        self._outbound = outbound
        self._refusals: dict[str, _Refusals] = {}
        self._duplicate_after_s = 2 * options.silent_pings_max * options.ping_interval_s
        """How long a second process with a peer's identity must keep connecting before it is reported as a duplicate.

        A peer that restarts after its host crashed also looks like a second process, until the old link to it times
        out. The value is twice that timeout, so that such a peer is not reported.
        """
        self._on_frame = on_frame
        self._on_inbound_up = on_inbound_up
        self._on_inbound_lost = on_inbound_lost
        self._clock = clock
        self._options = options
        self._tls = tls
        self._faults = faults
        self._server: asyncio.Server | None = None
        self._links: set[Inbound] = set()
        self._unproven: dict[Inbound, None] = {}
        self._closing = False
        self._logged_at = float("-inf")
        self._reminders = Reminders()

    async def open(self, listener: socket.socket) -> None:
        """Start accepting on the bound socket ``listener``, which this object owns from now on."""
        self._server = await asyncio.get_running_loop().create_server(
            lambda: between_nodes(self._new_link(), self._tls, dials=False),
            sock=listener,
            backlog=LISTEN_BACKLOG,
        )

    def disconnect(self, node: str, why: str) -> None:
        """Close the inbound link of ``node``, if there is one."""
        link = self.inbound.pop(node, None)
        if link is not None:
            link.abort(why)

    def disconnect_other_process(self, node: str) -> None:
        """Close the inbound link from ``node`` if the inbound and the outbound link lead to different processes.

        Call this when the outbound link has come up. Until then, a second process with the same identity may have
        connected without being detected.
        """
        inbound = self.inbound.get(node)
        outbound = self._outbound(node)
        if inbound is not None and outbound is not None and inbound.peer_process_id != outbound.peer_process_id:
            self.disconnect(node, _OTHER_PROCESS)

    def duplicates(self) -> list[tuple[str, str]]:
        """Return the (identity, IP address) of each process that appears to be a duplicate of a running peer.

        Such a process keeps connecting with that peer's identity, and is refused each time.
        """
        refusals = sorted(self._recent_refusals().items())
        return [(node, each.host) for node, each in refusals if each.last_at - each.first_at >= self._duplicate_after_s]

    def _recent_refusals(self) -> dict[str, _Refusals]:
        since = self._clock.now() - self._options.connect_deadline_s
        return {node: each for node, each in self._refusals.items() if each.last_at > since}

    def _refuse_other_process(self, node: str, link: Inbound) -> None:
        now = self._clock.now()
        self._refusals = self._recent_refusals()
        first_at = self._refusals[node].first_at if node in self._refusals else now
        self._refusals[node] = _Refusals(link.remote.rpartition(":")[0], first_at, now)
        link.abort(f"it claims to be {node}, but {_OTHER_PROCESS}")
        self._log_refusal(link)

    async def close(self) -> None:
        """Stop listening and close every connection. No callback is called from now on."""
        self._closing = True
        if self._server is None:
            return
        self._server.close()
        await close_all(tuple(self._links), 0.0)
        await self._server.wait_closed()

    def _new_link(self) -> Inbound:
        handshake = self._new_handshake(secrets.token_bytes(NONCE_BYTES))
        if self._faults is not None:
            return ShapedInbound(self, handshake, self._options, self._on_frame, self._faults)
        return Inbound(self, handshake, self._options, self._on_frame)

    def link_made(self, link: Inbound) -> None:
        self._links.add(link)
        if self._closing:
            link.abort("this node stops")
            return
        if len(self._unproven) >= self._options.pending_max:
            oldest = next(iter(self._unproven))
            del self._unproven[oldest]
            oldest.abort("too many pending connections: closed before its handshake was complete")
        self._unproven[link] = None

    def link_up(self, link: Inbound) -> None:
        assert link.peer is not None, "a link came up before its peer was authenticated"
        del self._unproven[link]
        if link.peer not in self.inbound and len(self.inbound) >= self._options.inbound_max:
            link.abort(f"{self._options.inbound_max} peers are connected, the limit")
            self._log_refusal(link)
            return
        outbound = self._outbound(link.peer)
        if outbound is not None and outbound.peer_process_id != link.peer_process_id:
            outbound.measure()  # An idle link would not notice for a long time that its process is gone.
            self._refuse_other_process(link.peer, link)
            return
        self.disconnect(link.peer, "replaced by a newer connection of the same node")
        self.inbound[link.peer] = link
        if not self._closing:
            self._on_inbound_up(link.peer)

    def link_lost(self, link: Inbound) -> None:
        self._links.discard(link)
        self._unproven.pop(link, None)
        if self._closing:
            return
        if link.peer is None:
            self._log_refusal(link)
        elif self.inbound.get(link.peer) is link:
            del self.inbound[link.peer]
            log.info("inbound link from %s lost: %s", link.peer, link.ended)
            if link.reset:
                self._on_inbound_lost(link.peer)

    def _log_refusal(self, link: Inbound) -> None:
        self.refused_connections += 1
        now = self._clock.now()
        why = link.ended
        if link.refusal is Refusal.WRONG_CLUSTER:
            why = f"{why}: {link.wanted}"
        if now - self._logged_at >= REFUSALS_LOGGED_INTERVAL_S and self._reminders.is_due(
            (link.remote.rpartition(":")[0], why), now
        ):
            self._logged_at = now
            log.warning("connection from %s not accepted: %s (%d so far)", link.remote, why, self.refused_connections)
