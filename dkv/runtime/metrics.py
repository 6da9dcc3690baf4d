"""Defines every metric of a node, with its name, help and labels.

Events are counted in plain Python numbers, at 0.5 µs per observation. The counters of prometheus_client are not used,
because they take locks and cost 3 µs per request.
Current values, such as the Raft term, are fetched together as one ``Figures`` object. Counts and current values are
converted to metric families only during a scrape, and the module ``exposition`` formats them.

Invariant: each ``Distribution`` (histogram) is updated by only one thread. The number of histograms is kept to a few
dozen, since each adds 17 lines to a scrape. A route or a command has none until it is used.
"""

import platform
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final, Protocol

import msgspec

from dkv.runtime import exposition
from dkv.runtime.connection_errors import ConnectionErrors
from dkv.runtime.counters import CommandMeter, Distribution, QueueMeter, RouteMeter
from dkv.runtime.exposition import Family, Kind


class GossipFigures(Protocol):
    """The gossip agent's metric values, with the fields that ``_GOSSIP_GAUGES`` and ``_GOSSIP_COUNTERS`` name."""

    @property
    def members(self) -> Mapping[Any, int]: ...

    @property
    def refused(self) -> Mapping[str, int]: ...


class GroupFigures(msgspec.Struct, frozen=True):
    """One Raft group's metrics.

    ``has_leader`` and the fields after it are None unless this node has a replica of the group that is serving.
    """

    id: int
    slots: int
    voters: int
    voters_reachable: int
    has_leader: bool | None = None
    is_leader: bool | None = None
    term: int | None = None
    commit_index: int | None = None
    applied_index: int | None = None
    log_bytes: int | None = None
    keys: int | None = None
    state_bytes: int | None = None
    prepared: int | None = None
    proposals_pending: int | None = None
    proposals_committed: int | None = None
    proposals_failed: int | None = None
    proposals_applied: int | None = None


class Figures(msgspec.Struct, frozen=True):
    """A node's metric values at the moment of a scrape.

    The fields that are listed in ``_COUNTERS`` are totals since the process started.
    """

    has_leader: bool = False
    is_leader: bool = False
    leader_changes_seen: int = 0
    proposals_committed: int = 0
    proposals_applied: int = 0
    proposals_failed: int = 0
    proposals_pending: int = 0
    term: int = 0
    commit_index: int = 0
    applied_index: int = 0
    log_entries: int = 0
    keys: int = 0
    peer_match_index: Mapping[str, int] = msgspec.field(default_factory=dict)
    """The match index of each peer, by the peer's name. Empty unless this node is the leader."""
    peer_link_down: Mapping[str, bool] = msgspec.field(default_factory=dict)
    gossip: GossipFigures | None = None
    """None until the node's gossip agent runs."""
    voters: int | None = None
    """The number of voters, or None while the node does not know it.

    The other optional fields are also None while they are unknown, because a 0 would trigger alerts.
    """
    voters_reachable: int | None = None
    disk_free_bytes: int | None = None
    disk_reserve_bytes: int | None = None
    log_bytes: int | None = None
    memory_bytes: int | None = None
    memory_limit_bytes: int | None = None
    versions_bytes: int | None = None
    versions_limit_bytes: int | None = None
    memory_parts_bytes: Mapping[str, int] = msgspec.field(default_factory=dict)
    certificate_expires_at_s: float | None = None
    failed_handshakes: int | None = None
    troubles: Mapping[str, bool] = msgspec.field(default_factory=dict)
    """Whether each trouble (health problem, see ``dkv.node.health``) is present, by its code."""
    slow: Mapping[str, bool] = msgspec.field(default_factory=dict)
    """For each possible cause of slowness, whether it makes this node much slower than its peers."""
    slow_leader_transfers: int | None = None
    groups: Sequence[GroupFigures] = ()
    is_settled: bool | None = None
    moving_slots: int | None = None
    slot_moves: int | None = None
    mended_at_s: float | None = None
    scrubs: int | None = None
    repairs: int | None = None
    digests_compared: int | None = None


_Row = tuple[str, str, str]
"""A metric's name, its help, and the attribute that has its value."""

_GAUGES: Final = (
    ("dkv_server_has_leader", "1 if this node knows of a leader.", "has_leader"),
    ("dkv_server_is_leader", "1 if this node is the leader.", "is_leader"),
    ("dkv_server_proposals_pending", "Proposals that wait for their commit here.", "proposals_pending"),
    ("dkv_raft_term", "Current term.", "term"),
    ("dkv_raft_commit_index", "Highest log index known to be committed.", "commit_index"),
    ("dkv_raft_applied_index", "Highest log index applied to the state machine.", "applied_index"),
    ("dkv_raft_log_entries", "Entries in the log, from the first that is kept.", "log_entries"),
    ("dkv_kv_keys", "Keys in this node's replicas.", "keys"),
    ("dkv_kv_memory_bytes", "Estimated memory of keys, values and locks.", "memory_bytes"),
    ("dkv_kv_memory_limit_bytes", "The smallest --state-bytes-max of the members.", "memory_limit_bytes"),
    ("dkv_history_memory_bytes", "Estimated memory of the versions of kept keys.", "versions_bytes"),
    ("dkv_history_memory_limit_bytes", "The memory that the versions of kept keys may take.", "versions_limit_bytes"),
    ("dkv_raft_log_bytes", "Size of the entries in the log.", "log_bytes"),
    ("dkv_raft_voters", "Members that have a vote.", "voters"),
    ("dkv_raft_voters_reachable", "Voters to which this node has a link, itself included.", "voters_reachable"),
    ("dkv_shards_settled", "1 if no slot, replica or leadership has to move.", "is_settled"),
    ("dkv_shards_moving_slots", "Slots that are on their way to another group.", "moving_slots"),
    ("dkv_shards_epoch", "It grows by one with each move of slots.", "slot_moves"),
    ("dkv_disk_free_bytes", "Free room on the disk of the data directory.", "disk_free_bytes"),
    ("dkv_disk_reserve_bytes", "The free room below which sets are refused.", "disk_reserve_bytes"),
    (
        "dkv_tls_certificate_expiry_timestamp_seconds",
        "When the certificate in use or its CA certificate expires, in Unix time.",
        "certificate_expires_at_s",
    ),
    (
        "dkv_disk_mended_timestamp_seconds",
        "When this node last set damaged data aside, in Unix time; 0 if it keeps none.",
        "mended_at_s",
    ),
)

_COUNTERS: Final = (
    ("dkv_server_leader_changes_seen", "Changes of leader that this node has seen.", "leader_changes_seen"),
    ("dkv_server_proposals_committed", "Writes proposed at this node that were committed.", "proposals_committed"),
    ("dkv_server_proposals_applied", "Commands applied at this node, whoever proposed them.", "proposals_applied"),
    ("dkv_server_proposals_failed", "Writes proposed at this node that failed.", "proposals_failed"),
    ("dkv_server_slow_leader_transfers", "Leaderships that this node gave up as it was slow.", "slow_leader_transfers"),
    ("dkv_tls_handshakes_failed", "TLS handshakes that failed, with clients and nodes.", "failed_handshakes"),
    ("dkv_disk_scrubs", "Times that this node has read all its files again.", "scrubs"),
    ("dkv_disk_repairs", "Damaged files that were rewritten, with nothing lost.", "repairs"),
    (
        "dkv_server_digests_compared",
        "Digests of other replicas that were held against this node's.",
        "digests_compared",
    ),
)

_LABELLED_GAUGES: Final = (
    (
        "dkv_raft_peer_match_index",
        "Highest log index known to be on a peer (leader only).",
        "peer",
        "peer_match_index",
    ),
    (
        "dkv_network_peer_link_down",
        "1 while a voter is running, and the link with it is down in either direction.",
        "peer",
        "peer_link_down",
    ),
    ("dkv_server_trouble", "1 while /status reports this problem.", "code", "troubles"),
    ("dkv_server_slow", "1 while this node is much slower than a peer.", "cause", "slow"),
    ("dkv_server_memory_bytes", "Estimated memory of all groups.", "part", "memory_parts_bytes"),
)
"""The gauges that have a label. Each row is the metric's name, its help, the label's name and an attribute.

The attribute holds a mapping from the label's values to numbers.
"""

_GROUP_GAUGES: Final = (
    ("dkv_group_slots", "Slots that the table gives the group, of 256.", "slots"),
    ("dkv_group_voters", "Nodes that vote in the group.", "voters"),
    ("dkv_group_voters_reachable", "Its voters to which this node has a link, itself included.", "voters_reachable"),
    ("dkv_group_has_leader", "1 if this replica hears of a leader.", "has_leader"),
    ("dkv_group_is_leader", "1 if this node leads the group.", "is_leader"),
    ("dkv_group_term", "Current term.", "term"),
    ("dkv_group_commit_index", "Highest log index known to be committed.", "commit_index"),
    ("dkv_group_applied_index", "Highest log index applied to this replica.", "applied_index"),
    ("dkv_group_log_bytes", "Size of the entries in this replica's log.", "log_bytes"),
    ("dkv_group_keys", "Keys in this replica.", "keys"),
    ("dkv_group_state_bytes", "Size of this replica's state.", "state_bytes"),
    ("dkv_group_prepared", "Transactions over several groups that hold keys here.", "prepared"),
    ("dkv_group_proposals_pending", "Proposals that wait for their commit here.", "proposals_pending"),
)

_GROUP_COUNTERS: Final = (
    ("dkv_group_proposals_committed", "Writes proposed at this replica that were committed.", "proposals_committed"),
    ("dkv_group_proposals_failed", "Writes proposed at this replica that failed.", "proposals_failed"),
    ("dkv_group_proposals_applied", "Commands applied at this replica.", "proposals_applied"),
)

_REQUEST_COUNTERS: Final = (
    ("dkv_http_anonymous_requests", "Requests without a token that --anonymous allow let in.", "anonymous_requests"),
    ("dkv_http_plain_requests", "Requests without TLS that --plain-http allow let in, but probes.", "plain_requests"),
    ("dkv_http_bundled_writes", "Forwarded writes that this node has answered on a peer link.", "bundled_writes"),
)

_GOSSIP_GAUGES: Final = (
    (
        "dkv_gossip_health_score",
        "Lifeguard's awareness: 0 is healthy, more is slower to suspect others.",
        "health_score",
    ),
    ("dkv_gossip_suspected", "Members under suspicion.", "suspected"),
    ("dkv_gossip_broadcasts_queued", "Broadcasts that are still to be sent.", "broadcasts_queued"),
)

_GOSSIP_COUNTERS: Final = (
    ("dkv_gossip_packets_sent", "Datagrams sent.", "packets_sent"),
    ("dkv_gossip_packets_received", "Datagrams received.", "packets_received"),
    ("dkv_gossip_bytes_sent", "Bytes in datagrams sent.", "bytes_sent"),
    ("dkv_gossip_bytes_received", "Bytes in datagrams received.", "bytes_received"),
    ("dkv_gossip_streams_opened", "Exchanges over TCP begun here.", "streams_opened"),
    ("dkv_gossip_streams_accepted", "Exchanges over TCP begun by others.", "streams_accepted"),
    ("dkv_gossip_stream_bytes_sent", "Bytes sent over TCP.", "stream_bytes_sent"),
    ("dkv_gossip_stream_bytes_received", "Bytes received over TCP.", "stream_bytes_received"),
    ("dkv_gossip_send_failures", "Datagrams that the system would not send.", "send_failures"),
    ("dkv_gossip_suspicions", "Members that this one began to suspect.", "suspicions"),
    ("dkv_gossip_refutations", "Claims about this member that it had to refute.", "refutations"),
    ("dkv_gossip_probe_failures", "Probes that got no answer, by any way.", "probe_failures"),
)


class Metrics:
    """One node's metrics."""

    def __init__(self, version: str) -> None:
        self.commit_duration = Distribution()
        self.fsync_duration = Distribution()
        self.eventloop_lag = Distribution()
        self.refused_connections = 0
        """The number of refused client connections. The code that refuses one increments it."""
        self.refusing_until = float("-inf")
        """The time, on the node's clock, until which the node reports a health problem because it refused a
        connection.
        """
        self.connection_errors = ConnectionErrors()
        self.queue = QueueMeter()
        self.anonymous_requests = 0
        self.plain_requests = 0
        self.bundled_writes = 0
        self._build = (version, platform.python_version())
        self._round_trips: dict[str, Distribution] = {}
        self._routes: dict[str, RouteMeter] = {}
        self._commands: dict[tuple[str, ...], CommandMeter] = {}
        self._connections: Callable[[], int] = int
        self._in_flight: Callable[[], int] = int
        self._watchers: Callable[[], int] = int
        self._figures: Callable[[], Figures] = Figures
        self._process = exposition.ProcessMetrics()

    def peer_round_trip(self, peer: str) -> Distribution:
        """Return the histogram of round-trip times to a peer. The caller may store it and update it directly."""
        return self._round_trips.setdefault(peer, Distribution())

    def forget_peer(self, peer: str) -> None:
        """Drop the metrics of a peer that was removed from the cluster."""
        self._round_trips.pop(peer, None)

    def route(self, template: str) -> RouteMeter:
        """Return the request metrics of the HTTP route with this pattern. The caller may store and update them
        directly.
        """
        return self._routes.setdefault(template, RouteMeter(template))

    def command(self, name: str, kind: str) -> CommandMeter:
        """Return the metrics of a command that reads or writes (``kind``). The caller may store and update them."""
        return self._commands.setdefault((name, kind), CommandMeter())

    def watch_connections(self, source: Callable[[], int]) -> None:
        """Set the function that gives the number of open HTTP connections, at each scrape."""
        self._connections = source

    def watch_in_flight(self, source: Callable[[], int]) -> None:
        """Set the function that gives the number of HTTP requests in progress, at each scrape."""
        self._in_flight = source

    def watch_watchers(self, source: Callable[[], int]) -> None:
        """Set the function that gives the number of watching clients, at each scrape."""
        self._watchers = source

    def watch(self, source: Callable[[], Figures]) -> None:
        """Set the function that each scrape calls to get the node's current metric values."""
        self._figures = source

    def expose(self, accept: str, names: Collection[str] = ()) -> tuple[bytes, str]:
        """Return the body and content type of a scrape, in the format that the ``Accept`` header asks for.

        If ``names`` is given, a metric is included only if its name, or the name of one of its samples, is in
        ``names``.
        """
        return exposition.encode(_named(self._families(), names) if names else self._families(), accept)

    def _families(self) -> Iterator[Family]:
        """Yield all metric families, those that are cheapest to compute first.

        A scrape that asks only for certain names stops as soon as it has found them.
        """
        yield Family("info", "dkv_build", "What runs here.", {self._build: 1}, ("version", "python"))
        yield from self._delay_families()
        yield from self._http_families()
        yield from self._command_families()
        yield from self._process.families()
        yield from _figure_families(self._figures())

    def _delay_families(self) -> Iterator[Family]:
        for name, text, distribution in (
            (
                "dkv_raft_commit_duration_seconds",
                "From a proposal to its commit, at the leader.",
                self.commit_duration,
            ),
            ("dkv_disk_fsync_duration_seconds", "One durable commit of the log.", self.fsync_duration),
            ("dkv_eventloop_lag_seconds", "How late the event loop wakes a timer.", self.eventloop_lag),
            ("dkv_http_queue_wait_seconds", "A large request's wait for memory or for its turn.", self.queue.waits),
        ):
            yield _single("histogram", name, text, distribution)
        yield _labelled(
            "histogram",
            "dkv_network_peer_round_trip_time_seconds",
            "A message to a peer and its answer.",
            "peer",
            self._round_trips,
        )

    def _http_families(self) -> Iterator[Family]:
        used = [meter for meter in self._routes.values() if meter.counts]
        requests: dict[tuple[str, ...], float] = {}
        for meter in used:
            for (method, status), count in meter.counts.items():
                requests[meter.template, method, str(status)] = count
        yield Family("counter", "dkv_http_requests", "HTTP requests answered.", requests, ("route", "method", "code"))
        yield _single("gauge", "dkv_http_queue_waiting", "Large requests that wait.", self.queue.waiting)
        yield _single("counter", "dkv_http_queue_refused", "Large requests refused as BUSY.", self.queue.refused)
        yield _single(
            "counter",
            "dkv_http_connections_refused",
            "Clients turned away because the node had as many connections as it can hold.",
            self.refused_connections,
        )
        yield _single(
            "counter",
            "dkv_connection_errors",
            "Unexpected exceptions that ended a connection, on any port. Each is a bug.",
            self.connection_errors.count,
        )
        yield from _of(self, (), _REQUEST_COUNTERS)
        yield _single("gauge", "dkv_http_requests_in_flight", "HTTP requests that are being served.", self._in_flight())
        yield _single("gauge", "dkv_http_connections", "Open HTTP connections, without watches.", self._connections())
        yield _single("gauge", "dkv_http_watchers", "Clients that watch keys.", self._watchers())
        yield _labelled(
            "histogram",
            "dkv_http_request_duration_seconds",
            "HTTP requests, from their header to their reply.",
            "route",
            {meter.template: meter.durations for meter in used},
        )

    def _command_families(self) -> Iterator[Family]:
        meters = self._commands.items()
        counts = {(*labels, str(status)): count for labels, meter in meters for status, count in meter.counts.items()}
        text = "Commands answered, by any route. A forwarded one counts only at the node that its client reached."
        yield Family("counter", "dkv_commands", text, counts, ("command", "kind", "code"))
        durations = {labels: meter.durations for labels, meter in meters}
        text = "Commands, from their header to their reply, without waits for a key or a lock."
        yield Family("histogram", "dkv_command_duration_seconds", text, durations, ("command", "kind"))


def _named(families: Iterable[Family], names: Collection[str]) -> Iterator[Family]:
    missing = set(names)
    for family in families:
        if found := missing & family.names:
            yield family
            missing -= found
        if not missing:
            return


def _single(kind: Kind, name: str, text: str, value: float | Distribution) -> Family:
    return Family(kind, name, text, {(): value})


def _labelled(kind: Kind, name: str, text: str, label: str, values: Mapping[str, float | Distribution]) -> Family:
    return Family(kind, name, text, {(key,): value for key, value in values.items()}, (label,))


def _with_kinds(gauges: Iterable[_Row], counters: Iterable[_Row]) -> Iterator[tuple[Kind, _Row]]:
    yield from (("gauge", row) for row in gauges)
    yield from (("counter", row) for row in counters)


def _of(figures: object, gauges: Iterable[_Row], counters: Iterable[_Row]) -> Iterator[Family]:
    for kind, (name, text, attribute) in _with_kinds(gauges, counters):
        if (value := getattr(figures, attribute)) is not None:
            yield _single(kind, name, text, value)


def _figure_families(figures: Figures) -> Iterator[Family]:
    yield from _of(figures, _GAUGES, _COUNTERS)
    yield from _group_families(figures.groups)
    if figures.gossip is not None:
        yield from _gossip_families(figures.gossip)
    for name, text, label, attribute in _LABELLED_GAUGES:
        yield _labelled("gauge", name, text, label, getattr(figures, attribute))


def _group_families(groups: Sequence[GroupFigures]) -> Iterator[Family]:
    for kind, (name, text, attribute) in _with_kinds(_GROUP_GAUGES, _GROUP_COUNTERS):
        values = {str(group.id): getattr(group, attribute) for group in groups}
        if known := {group: value for group, value in values.items() if value is not None}:
            yield _labelled(kind, name, text, "group", known)


def _gossip_families(figures: GossipFigures) -> Iterator[Family]:
    yield from _of(figures, _GOSSIP_GAUGES, _GOSSIP_COUNTERS)
    yield _labelled("gauge", "dkv_gossip_members", "Members by status, this one included.", "status", figures.members)
    yield _labelled("counter", "dkv_gossip_refused", "Rejected traffic, by reason.", "reason", figures.refused)
