"""``Router`` chooses the node for each request of the raw client, and learns from the replies.

Locust's users and the light generator both use it, so they ask the same nodes. It never waits for the network.
"""

from contextlib import suppress
from time import monotonic
from typing import Final, Protocol

from dkv.client.kernel.choice import HOPS_MAX
from dkv.client.kernel.nodes import Nodes, parse_address
from dkv.errors import LeaderHint
from dkv.protocol import invitations
from dkv_harness.generators.open_loop import OpenRequest
from dkv_harness.generators.responses import Response
from dkv_harness.load.clients.health import Health
from dkv_harness.load.clients.redirects import Redirects
from dkv_harness.load.clients.replies import NO_FILES, document

SPARE_CONNECTIONS = 2
"""The factor by which each node's number of connections exceeds an even share, if the load is balanced over all nodes.

The surplus is needed because some nodes answer more slowly than others.
"""
LEADERS_LEVELS: Final = ("weak", "strong")
"""The levels of the reads that only a leader serves."""
_INVITED: Final = {invitations.HEADER.lower(): "1"}


class RoutedCluster(Protocol):
    """What ``Router`` needs of the cluster under load. ``nodes`` is replaced when the members change."""

    nodes: Nodes
    health: Health
    redirects: Redirects | None
    is_balanced: bool


class RoutedRequest(OpenRequest):
    """One operation on its way through the nodes. ``is_forwarded`` says that ``node`` is asked to forward it."""

    __slots__ = ("at_leader", "hops", "is_forwarded", "key", "may_be_invited", "operation", "slot")

    operation: str
    key: str | None
    slot: int | None
    at_leader: bool
    may_be_invited: bool
    is_forwarded: bool
    hops: int


class Router:
    """Routes the raw client's requests. With ``spreads_reads``, it ignores a leader's invitations."""

    def __init__(self, cluster: RoutedCluster, *, spreads_reads: bool) -> None:
        self._cluster = cluster
        self._is_balanced = cluster.is_balanced
        self._follows_invitations = not (spreads_reads or cluster.is_balanced)

    def shares_ahead(self) -> dict[str, float]:
        """Return how many connections to open to each node before the load, per request that may be in flight.

        The leader gets one, because all requests may be waiting for it at once. The followers get fewer.
        """
        nodes = self._cluster.nodes
        usable = [node for node in nodes.known if not nodes.is_excluded(node, monotonic())]
        if self._is_balanced:
            return dict.fromkeys(usable, SPARE_CONNECTIONS / len(nodes))
        return {node: 1 if nodes.leader in (node, None) else 1 / len(nodes) for node in usable}

    def begin(self, operation: str, key: str | None, at_leader: bool) -> RoutedRequest:
        """Choose the first node for an operation. The hash slot of ``key`` decides which leader is meant."""
        nodes = self._cluster.nodes
        redirects = self._cluster.redirects
        request = RoutedRequest()
        request.operation = operation
        request.key = key
        request.hops = 0
        request.slot = slot = nodes.slot(key)
        request.at_leader = at_leader = at_leader and not self._is_balanced
        request.may_be_invited = is_invitable = self._follows_invitations and operation == "get"
        request.is_forwarded = redirects is not None and redirects.is_forwarded(slot)
        request.node = nodes.choose(
            monotonic(), at_leader=at_leader, slot=slot, any_speed=True, may_be_invited=is_invitable
        )
        return request

    def follow(self, request: RoutedRequest, response: Response) -> bool:
        """Take a reply. If it is a redirect that can be followed, change the request's route and return True."""
        if response.shards and not self._is_balanced:
            nodes = self._cluster.nodes
            nodes.routes.heard(request.node, response.shards)
            if request.slot is None:
                request.slot = nodes.slot(request.key)
        if response.status_code != 307 or request.hops == HOPS_MAX:
            return False
        request.hops += 1
        named = document(response.content).get("leader") or {}
        hint = LeaderHint(str(named.get("id", "")), str(named.get("rest", "")))
        redirects = self._cluster.redirects
        if redirects and hint.rest:
            redirects.note_redirect(request.node, hint)
            address = redirects.address_of(hint)
            if address is None and not request.is_forwarded:  # If a proxy drops that parameter, the redirect counts.
                request.is_forwarded = True
                redirects.begin_forwarding(request.slot)
                return True
            hint = LeaderHint(hint.id, address or hint.rest)
        leader = self._learn_leader(request, hint)
        if leader is None:
            return False
        request.node = leader
        request.is_forwarded = False
        return True

    def end(self, request: RoutedRequest, response: Response, code: str | None) -> None:
        """Learn from the last reply to a request. ``code`` is its failure code, or None."""
        nodes = self._cluster.nodes
        # An invitation holds for its whole time. If one reply without it ended it, each burst after a pause would go
        # to the followers, where it costs more, and so prolong itself.
        if request.may_be_invited and response.invites:
            nodes.hear_invitation(request.node, _INVITED, monotonic())
        if code is None:
            nodes.answered(request.node, at_leader=request.at_leader, slot=request.slot)
        elif code != NO_FILES:
            nodes.forget_leader(request.node, request.slot)
            self._cluster.health.failed(request.node, response.status_code, code)

    def _learn_leader(self, request: RoutedRequest, hint: LeaderHint) -> str | None:
        """Return the address of the leader to which a request was redirected.

        Later requests go straight to that leader, unless the test spreads its requests over all nodes.
        """
        if self._is_balanced:
            with suppress(ValueError):
                return parse_address(hint.rest)
            return None
        nodes = self._cluster.nodes
        nodes.forget_leader(request.node, request.slot)
        return nodes.learn(hint, request.slot)
