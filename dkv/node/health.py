"""Pure functions that derive a node's health problems (*troubles*) from the facts about its current state.

``/status``, ``/readyz`` and the metrics show the troubles. If a trouble keeps the node from serving, it makes one of
the checks of ``/readyz`` fail. With any other trouble the node still serves, but needs an operator's attention.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

import msgspec

from dkv.directory import name_in
from dkv.leadership.slowness import Slowness
from dkv.node.root_tokens import why_not_root
from dkv.raft.status import Role
from dkv.raft.storage.space import REFUSALS, Room
from dkv.runtime.memory import format_size
from dkv.runtime.metrics import GroupFigures
from dkv.slots import HOME, SLOTS
from dkv.store.versions_quota import VersionsQuota

SLOW_COMMIT_S: Final = 1.0
"""The duration of a disk commit from which the health problem ``disk_slow`` is reported.

Followers consider a leader dead if it is blocked for that long.
"""

FILES_SHARE: Final = 0.95
"""The health problem ``few_files`` is reported when the process uses this fraction of its file descriptor limit."""

MEMORY_SHARE: Final = 0.8
"""The health problem ``memory_nearly_full`` is reported when the store uses this fraction of its memory limit.

The remaining memory gives the operator time to delete keys or to add memory.
"""

RENEWAL_S: Final = 14 * 86_400
RENEWAL_SHARE: Final = 0.2
"""The threshold for the health problem ``certificate_expiring``, as a fraction of the certificate's lifetime.

The problem is reported when the remaining validity is below both this fraction and ``RENEWAL_S``. Tools that renew
certificates automatically act earlier than that, even for certificates that last only a day.
"""

CODES: Final = (
    "damaged",
    "yielded",
    "duplicate",
    "digests_differ",
    "disk_full",
    "disk_nearly_full",
    "no_leader",
    "group_no_leader",
    "no_vote",
    "link_down",
    "memory_full",
    "memory_nearly_full",
    "history_full",
    "history_nearly_full",
    "certificate_expired",
    "certificate_expiring",
    "certificate_unusable",
    "certificate_lost_host",
    "token_not_root",
    "falling_behind",
    "snapshot",
    "disk_slow",
    "slow",
    "overloaded",
    "connections_full",
    "few_files",
    "log_blocked",
)
"""The codes of all health problems.

Each code always has a metrics series, so that a query can distinguish "no problem" from "no data".
"""

NO_VOTE: Final = {Role.LEARNER: "has no vote yet", Role.REMOVED: "was removed from the cluster"}


class Trouble(NamedTuple):
    """One thing that is wrong with a node.

    ``code`` is a stable identifier for programs. ``message`` is a clause for people, and names the node. ``check`` is
    the check of ``/readyz`` that fails, or None if the node still serves.
    """

    code: str
    message: str
    check: str | None = None


class Memory(NamedTuple):
    """The store's estimated memory use, and its memory limit.

    The limit is the smallest one that any member of the cluster has. ``limited_by`` is the name of that member.
    """

    used_bytes: int
    limit_bytes: int
    limited_by: str
    full: bool


class Certificate(NamedTuple):
    """The validity period of the TLS certificate in use.

    If newer certificate files exist but could not be loaded, ``problem`` gives the reason.
    """

    left_s: float
    lifetime_s: float
    problem: str = ""
    lost_host: str = ""


class Condition(msgspec.Struct, frozen=True, kw_only=True):
    """The facts about a node at one moment, from which ``troubles`` derives its health problems.

    ``room`` says which kinds of write the disk still has space for. ``snapshots`` holds, for each snapshot that the
    node is receiving, the bytes received and the total size, or zeros. ``slow_commit_s`` is the duration of a recent
    disk commit, if it was slow. ``files`` is the number of open file descriptors, and ``files_max`` is their limit, or
    0 if there is no limit.
    """

    name: str
    yields_because: str = ""
    """Why this node refuses requests after it was restored from a backup, or "" if it does not refuse them.

    A restored node refuses requests while another cluster serves the same data.
    """
    duplicates: Sequence[tuple[str, str]] = ()
    """The identity and address of each process that runs on a copy of a running member's directory."""
    room: Room = Room.ALL
    room_advice: str = ""
    """Advice for the operator that names files which may be deleted to free disk space. Empty if there are none."""
    role: Role = Role.FOLLOWER
    has_leader: bool = True
    snapshots: Sequence[tuple[int, int]] = ()
    stragglers: Collection[str] = ()
    """The identities of the followers that stay behind, in any group that this node leads."""
    links_down: Collection[str] = ()
    """The identities of the running voters to which this node's link is down in either direction."""
    slow_commit_s: float = 0.0
    slowness: Slowness | None = None
    overloaded_by: str | None = None
    refuses_connections: bool = False
    files: int = 0
    files_max: int = 0
    loses_log_lines: bool = False
    memory: Memory | None = None
    versions: VersionsQuota | None = None
    certificate: Certificate | None = None
    limited_tokens: Sequence[str] = ()
    """The names of the access tokens without admin rights that are in the node's token file."""
    groups: Sequence[GroupFigures] = ()
    dissenters: Mapping[int, Collection[str]] = msgspec.field(default_factory=dict)
    """For each group, the members whose digest (state hash) differs from this node's at the same log index."""


def damaged(name: str, what: str, waiting_for: str) -> Trouble:
    """Return the health problem for a node whose data is corrupt and that is waiting to rejoin the cluster.

    This is the only problem that such a node reports.
    """
    return Trouble("damaged", f"{name} is damaged ({what}), and waits to rejoin: {waiting_for}", "started")


def duplicate(name: str, original: str) -> Trouble:
    """Return the health problem of a process that runs on a copy of the data directory of the node at ``original``.

    Such a process reports no other problem.
    """
    text = (
        f"this process runs on a copy of the data directory of {name}, which answered at {original}, so it serves "
        "nothing. Stop it, and never start the copy again. To use its data, run: dkv restore COPY --data-dir NEW_DIR"
    )
    return Trouble("duplicate", text, "started")


def left_behind(name: str, moved_to: str) -> Trouble:
    """Return the health problem for a process that runs on an old copy of another node's data directory.

    The real node has moved to the address ``moved_to`` since the copy was made. This is the only problem that such a
    process reports. It cannot tell whether the cluster has a majority, so it never advises discarding the directory.
    """
    text = (
        f"this process runs on a copy of the data directory from before {name} moved to {moved_to}. It may lack "
        f"acknowledged writes, so it serves nothing. Stop it, keep this directory, and start {name} on the directory "
        f"that it used last. If that is lost, start all other members: if they have a majority without {name}, add a "
        "new node in its place, and otherwise use dkv recover"
    )
    return Trouble("duplicate", text, "started")


def troubles(node: Condition) -> list[Trouble]:
    """Return the node's health problems, the most severe first."""
    return list(_troubles(node))


def _troubles(node: Condition) -> Iterator[Trouble]:
    if node.yields_because:
        yield Trouble("yielded", node.yields_because, "cluster")
    for identity, address in node.duplicates:
        text = f"runs on a copy of {name_in(identity)}'s data directory, and is kept out of the cluster: stop it"
        yield Trouble("duplicate", f"a process at {address} {text}")
    if node.dissenters:
        whose = "; ".join(f"{', '.join(sorted(names))} in group {group}" for group, names in node.dissenters.items())
        yield Trouble("digests_differ", f"{node.name} has different data at the same log index than {whose}")
    if node.room is not Room.ALL:
        code = "disk_full" if node.room is Room.NONE else "disk_nearly_full"
        advice = node.room_advice and f". {node.room_advice}"
        yield Trouble(code, f"{node.name}'s {REFUSALS[node.room]}{advice}", "disk")
    if not node.has_leader:
        text = "has no leader: election in progress, or no quorum reachable"
        yield Trouble("no_leader", f"{node.name} {text}", "leader")
    else:
        yield from _group_troubles(node.name, node.groups)
    if node.role in NO_VOTE:
        yield Trouble("no_vote", f"{node.name} {NO_VOTE[node.role]}", "member")
    if node.links_down:
        names = ", ".join(sorted(map(name_in, node.links_down)))
        verb = "is" if len(node.links_down) == 1 else "are"
        text = f"has no working link with {names}, which {verb} running: check firewalls and routes in both directions"
        yield Trouble("link_down", f"{node.name} {text}")
    if node.memory is not None:
        yield from _memory_troubles(node.name, node.memory)
    if node.versions is not None:
        yield from _history_troubles(node.name, node.versions)
    if node.certificate is not None:
        yield from _certificate_troubles(node.name, node.certificate)
    if node.limited_tokens:
        yield Trouble("token_not_root", why_not_root(node.name, " and ".join(node.limited_tokens)))
    if node.stragglers:
        names = ", ".join(sorted(map(name_in, node.stragglers)))
        cause = "the link or the follower is too slow for the write throughput"
        yield Trouble("falling_behind", f"{node.name} has waited over a minute for {names} to catch up: {cause}")
    if node.snapshots:
        arrived_bytes, size_bytes = map(sum, zip(*node.snapshots, strict=True))
        progress = f": {format_size(arrived_bytes)} of {format_size(size_bytes)}" if size_bytes else ""
        yield Trouble("snapshot", f"{node.name} is far behind and is receiving a snapshot{progress}")
    if node.slow_commit_s >= SLOW_COMMIT_S:
        yield Trouble("disk_slow", f"{node.name}'s disk is slow: a commit took {node.slow_commit_s:.1f} s")
    if node.slowness is not None:
        yield Trouble("slow", f"{node.name} is slow: {node.slowness.describe(name_in(node.slowness.peer))}")
    if node.overloaded_by is not None:
        text = f"gets large requests faster than it can serve them, mostly from {node.overloaded_by}"
        yield Trouble("overloaded", f"{node.name} {text}")
    if node.refuses_connections:
        yield Trouble("connections_full", f"{node.name} has reached its connection limit, and rejects new clients")
    if node.files_max and node.files >= node.files_max * FILES_SHARE:
        text = f"has {node.files} of {node.files_max} file descriptors open: clients may be turned away"
        yield Trouble("few_files", f"{node.name} {text}")
    if node.loses_log_lines:
        yield Trouble(
            "log_blocked", f"{node.name} is dropping log messages: nothing reads its log output, or its disk is full"
        )


def _group_troubles(name: str, groups: Sequence[GroupFigures]) -> Iterator[Trouble]:
    """Yield a health problem if any Raft group has no leader.

    This problem does not make ``/readyz`` fail. All nodes report it at the same time, so a load balancer would drop
    them all, although they can still serve the keys of the other groups.
    """
    if lost := [group for group in groups if group.id != HOME and group.slots and not _may_be_led(group)]:
        which = f"group{'s' * (len(lost) > 1)} {', '.join(str(group.id) for group in lost)}"
        share = f"{sum(group.slots for group in lost)} of {SLOTS} slots"
        yield Trouble("group_no_leader", f"{name} knows no leader of {which}: the keys of {share} cannot be written")


def _may_be_led(group: GroupFigures) -> bool:
    """Return whether the group may have a leader.

    A node without a replica of the group gets no heartbeats, so it assumes a leader if it can reach a majority of the
    group's voters.
    """
    return 2 * group.voters_reachable > group.voters if group.has_leader is None else group.has_leader


def _memory_troubles(name: str, memory: Memory) -> Iterator[Trouble]:
    """Yield a health problem if the store's memory is full or nearly full.

    This problem does not make ``/readyz`` fail. All nodes are full at the same time, so a load balancer would drop them
    all, and clients could not delete keys to free memory.
    """
    if not memory.full and memory.used_bytes < memory.limit_bytes * MEMORY_SHARE:
        return
    use = f"{format_size(memory.used_bytes)} of the {format_size(memory.limit_bytes)} that {memory.limited_by} allows"
    if memory.full:
        yield Trouble("memory_full", f"{name}'s store is full, with {use}: sets are refused, deletes still work")
    else:
        yield Trouble("memory_nearly_full", f"{name}'s store is nearly full, with {use}")


def _history_troubles(name: str, versions: VersionsQuota) -> Iterator[Trouble]:
    if versions.is_full:
        text = f"is full, so sets of kept keys are refused: {versions.describe()}"
        yield Trouble("history_full", f"{name}'s history {text}")
    elif versions.is_nearly_full:
        yield Trouble("history_nearly_full", f"{name}'s history is nearly full: {versions.describe()}")


def _certificate_troubles(name: str, certificate: Certificate) -> Iterator[Trouble]:
    left_s = certificate.left_s
    whose = f"{name}'s certificate, or its CA's,"
    if left_s <= 0:
        yield Trouble("certificate_expired", f"{whose} expired {_span(-left_s)} ago: new connections fail")
    elif left_s < min(RENEWAL_S, certificate.lifetime_s * RENEWAL_SHARE):
        yield Trouble("certificate_expiring", f"{whose} expires in {_span(left_s)}")
    if host := certificate.lost_host:
        advice = f"issue it again with all its hosts, as in dkv certs DIR {name}={host}"
        text = f"is not valid for its advertised host {host}, so clients cannot connect there: {advice}"
        yield Trouble("certificate_lost_host", f"{name}'s new certificate {text}")
    if certificate.problem:
        text = f"keeps its old certificate, because the new files are unusable: {certificate.problem.rstrip('.')}"
        yield Trouble("certificate_unusable", f"{name} {text}")


def _span(duration_s: float) -> str:
    for unit, unit_s in (("days", 86_400), ("hours", 3600), ("minutes", 60)):
        if duration_s >= 2 * unit_s:
            return f"{duration_s // unit_s:.0f} {unit}"
    return f"{duration_s:.0f} s"
