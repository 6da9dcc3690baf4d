"""The interfaces between the testbed and a system under test.

``systems.supervised.dkv`` implements them for dkv; other systems are connected through ``systems.adapter``. A system
starts and stops its processes, reports the state of its nodes, and creates clients. Its ``abilities`` say which faults
it supports; a fault that needs any other ability is never planned for it.
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextvars import ContextVar
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path
from typing import Any, Protocol

from dkv_harness.history.events import Event
from dkv_harness.survey.survey import Survey

Link = tuple[str, str]
"""A directed pair of nodes: from the sender to the receiver."""

CLIENTS = "clients"
"""The name that stands for all clients, and the testbed itself, as one end of a link."""

acting_process: ContextVar[int | None] = ContextVar("acting_process", default=None)
"""The number of the logical client (the history's ``process``) on whose behalf the current task sends an operation.

Adapters need it for protocols in which each request carries the name of its client.
"""

Token = Any
"""The version of a key, as it is passed to a compare-and-set. It is an int or a float, depending on the system.

The type is ``Any`` because of mypyc. Compiled code would reject a float if the type were ``int``, and would round a
large int if it were ``float``.
"""


class Ability(StrEnum):
    """A class of faults that can be injected into a system on this machine."""

    PROCESS = "process"
    """Kill, stop, start, pause, resume and throttle processes."""
    CUT = "cut"
    """Drop all traffic on directed links between nodes, in the kernel or through the nodes' fault-injection ports."""
    SHAPE = "shape"
    """Add delay, jitter, loss, duplication, reordering or a bandwidth limit to directed links (see ``Shape``)."""
    SORT = "sort"
    """Delay, drop or duplicate only certain types of Raft messages (``Shape.messages``)."""
    CLIENTS = "clients"
    """Add delay, loss or other degradations to the links between clients and nodes."""
    RESET = "reset"
    """Reset a node's TCP connections."""
    CLOCK = "clock"
    """Make the monotonic clock jump or change its rate."""
    WALL_CLOCK = "wall-clock"
    DISK = "disk"
    """Make a disk full, failing or slow; lose unflushed writes; tear the last write."""
    POINTS = "points"
    """Kill a node at its k-th fsync or at a named crash point."""
    MEMBERS = "members"
    """Add and remove members, make them leave, and transfer leadership."""
    DAMAGE = "damage"
    """The system is meant to survive damaged files, so ``--faults all`` includes the fault family ``corruption``.

    For a system without this ability, that family can still be requested by name.
    """


class MessageKind(StrEnum):
    """The kinds of Raft messages, by dkv's names: those of the Raft paper, and dkv's additions."""

    APPEND_ENTRIES = "AppendEntries"
    APPEND_REPLY = "AppendReply"
    REQUEST_VOTE = "RequestVote"
    VOTE = "Vote"
    PRE_VOTE = "PreVote"
    PRE_VOTE_REPLY = "PreVoteReply"
    HIGHER_TERM = "HigherTerm"
    TIMEOUT_NOW = "TimeoutNow"
    READ_PROBE = "ReadProbe"
    READ_PROBE_REPLY = "ReadProbeReply"
    READ_INDEX_REQUEST = "ReadIndexRequest"
    READ_INDEX_REPLY = "ReadIndexReply"
    SNAPSHOT_NOTICE = "SnapshotNotice"
    SNAPSHOT_PULL = "SnapshotPull"
    SNAPSHOT_CHUNK = "SnapshotChunk"


@dataclass(frozen=True, slots=True)
class Shape:
    """The degradation of a directed link, such as a delay or a loss rate. Applying one is called *shaping* the link.

    ``loss``, ``duplicate`` and ``reorder`` are probabilities. ``messages`` holds additional degradations for particular
    types of Raft messages. These are applied before the link's general ones.
    """

    delay_s: float = 0.0
    jitter_s: float = 0.0
    loss: float = 0.0
    duplicate: float = 0.0
    reorder: float = 0.0
    rate_bytes_s: float | None = None
    messages: Mapping[MessageKind, Shape] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Version:
    """A key's value (None if the key is absent), and its version ``token``, which a compare-and-set passes as
    expected.
    """

    value: str | None
    token: Token = 0


@dataclass(frozen=True, slots=True)
class Change:
    """A change that a watcher receives. ``value`` is the key's new value, or None if the key was removed."""

    key: str
    value: str | None
    revision: int


class NotApplied(Exception):
    """The operation certainly did not take effect. ``code`` is the system's own error code."""

    def __init__(self, code: str, node: str | None = None) -> None:
        super().__init__(code)
        self.code = code
        self.node = node


class Mismatch(NotApplied):
    """Raised if a compare-and-set did not find the expected version.

    Unlike other failures, this gives the checker information about the key's state.
    """

    def __init__(self, code: str = "CAS_MISMATCH", node: str | None = None) -> None:
        super().__init__(code, node)


class Unknown(Exception):
    """The operation's outcome is unknown: it may have taken effect, may do so later, or never will."""

    def __init__(self, code: str, node: str | None = None) -> None:
        super().__init__(code)
        self.code = code
        self.node = node


class Client(Protocol):
    """A client of the system, which performs one operation at a time.

    Every method may raise NotApplied or Unknown. Reads are linearizable. A client gives up after its own timeout,
    whatever the system does. ``node`` is the node that answered last.
    """

    node: str | None

    async def read(self, key: str) -> Version: ...

    async def write(self, key: str, value: str) -> Version: ...

    async def cas(self, key: str, expected: Version, value: str) -> Version:
        """Write if the key is at version ``expected`` (token 0 means absent). Otherwise raise Mismatch."""
        ...

    async def delete(self, key: str) -> bool | None:
        """Delete the key and return whether it existed, or None if the system does not report that."""
        ...

    async def close(self) -> None: ...


class System(Protocol):
    """A cluster of real processes under one run directory. Its nodes are named n1, n2, …"""

    name: str
    abilities: frozenset[Ability]

    async def start(self) -> None:
        """Start a new cluster, and wait until a write is acknowledged and every node votes. Raises HarnessError."""
        ...

    async def stop(self) -> None:
        """End every process that was started. It is not an error if a process is already gone."""
        ...

    @property
    def nodes(self) -> tuple[str, ...]:
        """The current members, whether running or not."""
        ...

    def client(self, timeout_s: float) -> Client:
        """Create a client that uses all nodes. Each client tries the nodes in its own order."""
        ...

    async def survey(self, *, digests: bool = False) -> Survey:
        """Return the present state of every node, which takes at most about a second.

        With ``digests``, the nodes also hash their applied state, which is extra work for them.
        """
        ...

    # The methods from ``kill`` to ``throttle`` belong to Ability.PROCESS.

    async def kill(self, names: Sequence[str]) -> None:
        """Send SIGKILL to all these nodes at once, and wait until they are gone."""
        ...

    async def terminate(self, names: Sequence[str]) -> None:
        """Send SIGTERM, as an operator would, and SIGKILL after a grace period."""
        ...

    async def launch(self, names: Sequence[str]) -> None:
        """Start those of the nodes that are not running, with their existing data.

        It waits for an old process that is still exiting, but not for the new one to be ready.
        """
        ...

    async def pause(self, names: Sequence[str]) -> None: ...

    async def resume(self, names: Sequence[str]) -> None: ...

    async def throttle(self, names: Sequence[str], share: float) -> None:
        """Let these nodes run for only the fraction ``share`` of the time.

        A share of 1 ends the throttling, and so does any signal that is sent to the node.
        """
        ...

    async def throttled_s(self) -> Mapping[str, float]:
        """Return, for each node that is currently CPU-throttled, the total seconds for which throttling has suspended
        it.
        """
        ...

    async def set_disk(self, name: str, faults: Mapping[str, Any], *, by_hook: bool = False) -> None:
        """Replace the faults of a node's disk with ``faults``, as ``Operator.set_disks`` does. It needs
        ``Ability.DISK``.
        """
        ...

    def crashes(self) -> Sequence[str]:
        """Return a sentence for every node that exited by itself or logged an assertion, panic or traceback."""
        ...


class Network(Protocol):
    """Injects faults into the links between nodes: cuts, and degradations such as delay or loss (``Shape``).

    It provides Ability.CUT and Ability.SHAPE. ``name`` is "kernel" if the kernel's network does the work, or "hook" if
    the nodes' own transport does.
    """

    @property
    def name(self) -> str: ...

    async def set_links(
        self, verb: str, names: Sequence[str], cuts: frozenset[Link], shapes: Mapping[Link, Shape]
    ) -> None:
        """Replace all link faults with these ``cuts`` and degradations (``shapes``).

        A cut drops all traffic, also on open connections, and neither end is notified. The call is logged as the action
        ``verb`` on the nodes ``names``. If ``verb`` is "", the same state is only sent again, and nothing is logged.
        Changes take effect in the order of the calls.
        """
        ...

    async def passes(self, links: Sequence[Link]) -> Mapping[Link, bool | None]:
        """Return whether each link currently passes traffic, or None for a link whose state is unknown.

        If the kernel injects the link faults, a test packet is sent over the link. If the nodes inject them, the nodes
        at the link's two ends are asked.
        """
        ...


class Members(Protocol):
    """The interface for changing the cluster's membership. It provides ``Ability.MEMBERS``.

    All methods except ``ask_removal`` wait until the change is visible. They raise Refused if the change did not
    happen, and Undecided if the outcome is unknown.
    """

    async def add(self) -> str:
        """Add a new node, wait until it votes, and return its name."""
        ...

    async def leave(self, name: str) -> None:
        """Make the node leave by itself; its process then exits."""
        ...

    async def remove(self, name: str) -> None:
        """Remove the node, whether running or not, and stop its process."""
        ...

    async def ask_removal(self, at: str, name: str, within_s: float | None = None) -> bool | None:
        """Ask the node ``at`` to remove the node ``name``, even if ``at`` is not the leader or has no majority.

        Returns when the node has answered or the request has timed out. It never raises. True means that the node was
        removed, and any other result means that the outcome is unknown. ``within_s`` is a timeout that the node ``at``
        uses instead of its default.
        """
        ...

    async def transfer(self, name: str | None) -> None:
        """Transfer leadership to this node, or with None to the follower that has applied the most."""
        ...


class Gossip(Protocol):
    """The membership views of a system whose nodes find one another by gossip."""

    async def views(self) -> Mapping[str, Mapping[str, str]]:
        """Return the view of each node that answers, as observer → member → status (alive, leaving, left or failed).

        Takes about a second.
        """
        ...


class Backups(Protocol):
    """Takes and restores backups of a system whose state can be saved while it runs."""

    async def take(self, node: str, file: Path) -> None:
        """Return each node's view of the gossip membership, as ``{observing node: {member: status}}``.

        A status is alive, leaving, left or failed. Nodes that do not answer are left out. The call takes about a
        second.
        """
        ...

    async def restored(self, file: Path, examine: Callable[[Any], Awaitable[None]] | None = None) -> Mapping[str, str]:
        """Restore the backup ``file`` into a new cluster, and return all keys and values of that cluster.

        If ``examine`` is given, it is then called with the new cluster's ``System``. Raises Unrestorable if the system
        rejects the file, and HarnessError if the testbed itself fails.
        """
        ...

    def client(self, timeout_s: float) -> Client:
        """Create a client that stores keys and values exactly as given, without any encoding that the workload would
        add.
        """
        ...


class Unrestorable(Exception):
    """The system cannot restore a cluster from a backup that it produced."""


class Certificates(Protocol):
    """Renews the certificates of a system that runs with TLS."""

    async def renew_certificates(self) -> None:
        """Replace every node's certificate files, without notifying the nodes."""
        ...

    async def with_old_certificates(self) -> Sequence[str]:
        """Return the nodes that still use an old TLS certificate, although their certificate file was renewed."""
        ...


Record = Callable[[Event], None]
"""A function that receives the history's events. Each process's events arrive in order."""
