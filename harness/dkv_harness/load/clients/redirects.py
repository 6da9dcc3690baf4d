"""Translates the leader's address in a redirect into an address that this process can reach.

A redirect contains the address that the leader advertises. Behind published container ports or NAT, only other nodes
can reach that address. So each address in ``--host`` is queried to find out which node it belongs to.
"""

import math
import time
from collections.abc import Collection, Iterable, Mapping
from contextlib import closing, suppress

import gevent
import msgspec
from gevent.pool import Group

from dkv.client.kernel.nodes import parse_address
from dkv.errors import LeaderHint
from dkv_harness.load.clients.connection import Connection
from dkv_harness.load.clients.replies import document
from dkv_harness.load.clients.targets import ASK_S, Access

ASK_AGAIN_S = 5.0
"""The minimum interval between two attempts to find a reachable address of the same leader.

In the meantime, followers forward the requests to that leader.
"""
FORWARD_S = 1.0
"""How long requests are sent through a follower after a redirect has named a leader that is unreachable from here.

This applies to all requests for the same slot (hash class of keys), which ask the follower to forward them. After this
time, one is allowed to be redirected again, to find out whether the leader has changed.
"""
AHEAD_S = 0.5
"""How long the start of a test waits to find out whether the members' advertised addresses are reachable.

It is short, so that an address that drops packets does not delay the start for long.
"""
NODE_HEADER = "x-dkv-node"


class Redirects:
    """Translates the leader addresses in a cluster's redirects into addresses that this process can reach.

    ``listed`` has the addresses from ``--host``, except for those of load balancers.
    """

    def __init__(self, listed: Iterable[str], access: Access) -> None:
        self._listed = [*listed]
        self._access = access
        self._node_at: dict[str, str] = {}
        """Maps each address that has answered to the name of the node behind it, or to "" if the reply named
        no node.
        """
        self._searches = Group()
        self._searched_s: dict[str, float] = {}
        self._forwarded_until_s: dict[int | None, float] = {}

    @property
    def has_asked(self) -> bool:
        return bool(self._node_at or self._searched_s)

    def identify(self, addresses: Collection[str]) -> None:
        """Ask these addresses for the names of their nodes, all at the same time, and wait for the answers."""
        gevent.joinall([gevent.spawn(self._identify, address) for address in addresses], raise_error=True)

    def search_ahead(self, members: Mapping[str, str]) -> None:
        """Find a reachable address for each member before the load begins. ``members`` maps names to advertised
        addresses.
        """
        for name, address in members.items():
            self.address_of(LeaderHint(name, address))
        self._searches.join(AHEAD_S)

    def _identify(self, address: str) -> None:
        headers = self._access.headers if address in self._listed else {}
        with closing(Connection(address, self._access.tls, headers, ASK_S)) as connection:
            response = connection.exchange("GET", "/livez", b"")
        if response.status_code:
            self._node_at[address] = response.headers.get(NODE_HEADER, "")

    def address_of(self, leader: LeaderHint) -> str | None:
        """Return an address at which this process can reach ``leader``, or None if none is known.

        An address from ``--host`` is preferred. The address that the leader advertises is returned only if it has
        answered before, because an unreachable address would block a request until its timeout. Otherwise that address
        is tested in the background, and the result is None. The caller should then ask a follower to forward its
        request.
        """
        for address in self._listed:
            if leader.id and self._node_at.get(address) == leader.id:
                return address
        if self._node_at.get(leader.rest) in (leader.id, ""):
            return leader.rest
        self._search(leader)
        return None

    def _search(self, leader: LeaderHint) -> None:
        now_s = time.monotonic()
        if now_s - self._searched_s.get(leader.id, -math.inf) < ASK_AGAIN_S:
            return
        self._searched_s[leader.id] = now_s
        addresses = {*self._listed}
        with suppress(ValueError):
            addresses.add(parse_address(leader.rest))
        self._searches.spawn(self.identify, addresses)

    def note_redirect(self, address: str, leader: LeaderHint) -> None:
        """Record that ``address`` has redirected a request to ``leader``, in order to detect load balancers.

        A leader never redirects to itself. So if this address identified itself as that same node earlier, it must be a
        load balancer. It is then no longer used as the address of a node.
        """
        if address in self._listed and self._node_at.get(address) == leader.id:
            self._listed.remove(address)
            del self._node_at[address]

    def begin_forwarding(self, slot: int | None) -> None:
        self._forwarded_until_s[slot] = time.monotonic() + FORWARD_S

    def is_forwarded(self, slot: int | None) -> bool:
        """Whether a request for this slot of keys should ask a follower to forward it to the leader, to save a
        redirect.
        """
        return slot in self._forwarded_until_s and time.monotonic() < self._forwarded_until_s[slot]

    def translated(self, table: bytes) -> bytes:
        """Rewrite a reply of ``/v1/shards`` so that each group's leader has an address that this process can reach.

        The addresses come from ``address_of``. A leader without a reachable address is replaced by null.
        """
        parsed = document(table)
        for group in parsed.get("groups", ()):
            if leader := group.get("leader"):
                address = self.address_of(LeaderHint(leader["id"], leader["rest"]))
                group["leader"] = {**leader, "rest": address} if address else None
        return msgspec.json.encode(parsed)


def forwarded(path: str) -> str:
    """Return ``path`` with the parameter that asks a follower to forward the request."""
    return f"{path}{'&' if '?' in path else '?'}forward=1"
