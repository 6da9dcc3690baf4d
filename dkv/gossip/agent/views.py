"""Read-only views of the gossip state for the rest of the node: the members' statuses, and gossip's metrics."""

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Final

import msgspec

from dkv.gossip.kernel import Kernel
from dkv.gossip.wire.internal_queries import Member, Status
from dkv.gossip.wire.particulars import Address


class MemberView(msgspec.Struct, frozen=True):
    """One member. ``since`` is the time, by the node's clock, at which its current ``status`` was first seen."""

    name: str
    address: Address
    tags: Mapping[str, str]
    status: Status
    since: float


class Views:
    """The list of gossip members, with the time at which each member entered its current status."""

    def __init__(self) -> None:
        self._views: dict[str, MemberView] = {}

    def update(self, members: Iterable[Member], now: float) -> None:
        """Replace the list by ``members``."""
        before = self._views
        self._views = {
            each.node: MemberView(
                each.node, each.address, each.tags, each.status, _since(before.get(each.node), each, now)
            )
            for each in sorted(members, key=lambda member: member.node)
        }

    def all(self) -> list[MemberView]:
        """Return the members, sorted by name."""
        return list(self._views.values())


def _since(before: MemberView | None, member: Member, now: float) -> float:
    return before.since if before is not None and before.status is member.status else now


class GossipFigures(msgspec.Struct, frozen=True, kw_only=True):
    """Gossip's metrics, for ``/metrics`` and ``/status``. The first five are gauges; the others count from the start.

    - ``members``: the number of members that are ``alive``, ``leaving``, ``left`` and ``failed``. All four keys exist.
    - ``health_score``: this member's estimate of its own slowness (Lifeguard's local health); 0 is healthy.
    - ``suspected``: members under suspicion. ``broadcasts_queued``: broadcasts that are still to be sent.
    - ``refused``: rejected packets, parts of packets, streams and RPC connections, by one of a few fixed reasons.
    - ``packets_*`` and ``bytes_*`` count datagrams and their payloads. ``stream*`` counts TCP traffic, without RPC.
    """

    members: Mapping[str, int] = msgspec.field(default_factory=dict)
    health_score: int = 0
    suspected: int = 0
    broadcasts_queued: int = 0
    rpc_sessions: int = 0

    packets_sent: int = 0
    packets_received: int = 0
    bytes_sent: int = 0
    bytes_received: int = 0
    streams_opened: int = 0
    streams_accepted: int = 0
    stream_bytes_sent: int = 0
    stream_bytes_received: int = 0
    send_failures: int = 0
    refused: Mapping[str, int] = msgspec.field(default_factory=dict)
    suspicions: int = 0
    refutations: int = 0
    probe_failures: int = 0


_STATUSES: Final = (Status.ALIVE, Status.LEAVING, Status.LEFT, Status.FAILED)
_QUEUES: Final = ("intent_queue", "event_queue", "query_queue")


class Tally(msgspec.Struct):
    """Counters of the gossip sockets' traffic since the start.

    ``refused`` counts rejected input by reason. The reasons are a small fixed set.
    """

    packets_sent: int = 0
    packets_received: int = 0
    bytes_sent: int = 0
    bytes_received: int = 0
    streams_opened: int = 0
    streams_accepted: int = 0
    stream_bytes_sent: int = 0
    stream_bytes_received: int = 0
    send_failures: int = 0
    refused: Counter[str] = msgspec.field(default_factory=Counter)


def figures_of(kernel: Kernel, tally: Tally, rpc_sessions: int) -> GossipFigures:
    """Combine the counters of the gossip state machine (``kernel``) with those of the sockets (``tally``)."""
    swim = kernel.swim
    stats = kernel.serf.stats()
    statuses = [member.status for member in kernel.serf.members()]
    return GossipFigures(
        members={status.name.lower(): statuses.count(status) for status in _STATUSES},
        health_score=swim.awareness.score,
        suspected=swim.suspected,
        broadcasts_queued=swim.broadcasts_queued + sum(stats[queue] for queue in _QUEUES),
        rpc_sessions=rpc_sessions,
        packets_sent=tally.packets_sent,
        packets_received=tally.packets_received,
        bytes_sent=tally.bytes_sent,
        bytes_received=tally.bytes_received,
        streams_opened=tally.streams_opened,
        streams_accepted=tally.streams_accepted,
        stream_bytes_sent=tally.stream_bytes_sent,
        stream_bytes_received=tally.stream_bytes_received,
        send_failures=tally.send_failures,
        refused=dict(swim.counters.refused + tally.refused),
        suspicions=swim.suspicions,
        refutations=swim.refutations,
        probe_failures=swim.probe_failures,
    )
