"""The adapter interface: one description of a third-party store, for chaos, bench, Locust and the pytest fixture.

An adapter says how to start a node and how to talk to one. The testbed handles ports, processes, faults, timeouts,
retries and verdicts. Adapters keep no state about a cluster, because load generators create their own instances in
other processes.
"""

import os
import shutil
import subprocess
from abc import ABC, abstractmethod
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from typing import Any, ClassVar, Protocol, runtime_checkable

from dkv_harness.errors import AdapterCode, Refused
from dkv_harness.interfaces import Ability, Change, NotApplied, Unknown, Version

VERSION_S = 30.0
"""How long a program may take to print its version on a busy machine."""


@dataclass(frozen=True, slots=True)
class Node:
    """A node's addresses and data directory, which stay the same across restarts. The node must listen on ``host``."""

    number: int
    host: str
    port: int
    peer_port: int = 0
    spare_port: int = 0
    data_dir: str = ""

    @property
    def name(self) -> str:
        """The name used in faults and verdicts: n1, n2, …"""
        return f"n{self.number}"

    @property
    def address(self) -> str:
        """``host:port`` for clients."""
        return f"{self.host}:{self.port}"

    @property
    def peer_address(self) -> str:
        """``host:port`` for the other nodes."""
        return f"{self.host}:{self.peer_port}"

    def file(self, name: str) -> Path:
        """Return the path of the file ``name`` in the node's data directory."""
        return Path(self.data_dir, name)


class Role(StrEnum):
    """A node's role in its cluster.

    A CANDIDATE runs but has no leader. MEMBER is for systems that have no leader, or do not report roles.
    """

    LEADER = "leader"
    FOLLOWER = "follower"
    CANDIDATE = "candidate"
    MEMBER = "member"


@dataclass(frozen=True, slots=True)
class Status:
    """A node's own report of its state. ``term`` counts elections; ``commit`` and ``applied`` are log indexes."""

    role: Role
    term: int = 0
    commit: int = 0
    applied: int = 0


class Conflict(NotApplied):
    """The system has rolled a transaction back because it conflicted with another. The connection is kept open."""

    def __init__(self, code: str = "CONFLICT", node: str | None = None) -> None:
        super().__init__(code, node)


class Unsupported(NotApplied):
    """The system lacks this operation, so retrying cannot help.

    The start of a cluster fails at once if every node raises this for the first write.
    """


class Compacted(Unknown):
    """Raised when a watch cannot resume, because the system has discarded the changes after the watch's revision."""


class Transaction(ABC, AdapterCode):
    """A transaction, as returned by ``Connection.begin``.

    Its methods may raise Conflict, and the same exceptions as the methods of ``Connection``. It must have no effect
    unless ``commit`` is called. To abort a transaction, the testbed closes its connection.
    """

    @abstractmethod
    async def read(self, key: str) -> str | None:
        """Return a key's value, or None if it is absent. The transaction's own writes are visible."""

    @abstractmethod
    async def write(self, key: str, value: str) -> None:
        """Set a key, whether or not it exists."""

    async def append(self, key: str, text: str) -> None:
        """Append ``text`` to a key's value.

        The default implementation reads and then writes. At the isolation level read committed, an append must be one
        atomic step, so override this method for that level.
        """
        await self.write(key, (await self.read(key) or "") + text)

    @abstractmethod
    async def commit(self) -> None:
        """Commit, and return when the system has acknowledged that. Also called if nothing was written."""


@runtime_checkable
class Transactor(Protocol):
    """A testbed client that supports transactions: dkv's, or that of any adapter."""

    async def in_transaction[T](self, body: Callable[[Transaction], Awaitable[T]], *, mutates: bool = True) -> T:
        """Run ``body`` and commit. It may be run again after an attempt that certainly had no effect."""
        ...


class Connection(ABC, AdapterCode):
    """A connection to one node. It runs one operation at a time, has no timeouts, and never sends a write twice.

    Raise NotApplied only if the operation certainly had no effect, because the testbed then sends it again. Raise
    Unknown, OSError or EOFError if the outcome is unknown. The testbed closes the connection after any of these four
    exceptions. Any other exception counts as a bug in the adapter, and ends the run.
    """

    answering: Node | None = None
    """Set this if the connection was redirected, so that the history names the node that really answers."""

    @property
    def is_open(self) -> bool:
        """Whether the connection is still open. Return False once the node is known to have closed it.

        The testbed then reconnects before the next write. A write on a closed connection would have an unknown outcome.
        """
        return True

    @abstractmethod
    async def read(self, key: str) -> Version:
        """Read a key with the strongest consistency that the system has. An absent key is ``Version(None)``."""

    @abstractmethod
    async def write(self, key: str, value: str) -> Version:
        """Set a key, and return the new version when the system has acknowledged it."""

    async def cas(self, key: str, expected: Version, value: str) -> Version:
        """Write if the key still matches ``expected``, by its value or by its token. Raises Mismatch otherwise."""
        raise NotImplementedError(f"{type(self).__name__} has no cas: take it out of the adapter's `operations`")

    async def delete(self, key: str) -> bool | None:
        """Delete a key. Returns whether it existed, or None if the system does not report that."""
        raise NotImplementedError(f"{type(self).__name__} has no delete: take it out of the adapter's `operations`")

    async def begin(self) -> Transaction:
        """Start a transaction. The connection does nothing else until that has ended."""
        raise NotImplementedError(f"{type(self).__name__} has no begin: take transaction out of `operations`")

    def watch(self, prefix: str, after: int) -> AsyncGenerator[Change]:
        """Yield, in order, every change under ``prefix`` whose revision is greater than ``after``.

        If ``after`` is 0, start with the first change. Implement this method as an async generator. No other operation
        uses the connection meanwhile. The generator may end or raise at any time.
        """
        raise NotImplementedError(f"{type(self).__name__} has no watch: take it out of the adapter's `operations`")

    async def lock(self, name: str, ttl_s: int) -> Any:
        """Acquire the lock ``name``, waiting if necessary, and return a handle that ``unlock`` accepts.

        The lock's lease must last for ``ttl_s`` seconds from now, and then expire.
        """
        raise NotImplementedError(f"{type(self).__name__} has no lock: take it out of the adapter's `operations`")

    async def unlock(self, held: Any) -> None:
        """Release a lock. ``held`` is the handle that ``lock`` returned.

        If another client has acquired the lock since, that client must keep it. The method may be called several times
        with the same handle, even on a connection to another node.
        """
        raise NotImplementedError(f"{type(self).__name__} has no unlock: take lock out of the adapter's `operations`")

    async def grant_lease(self, ttl_s: int) -> Any:
        """Create a lease that lasts for at least ``ttl_s``, and return a handle that works at any node."""
        raise self._lacks("grant_lease")

    def granted_ttl_s(self, lease: Any, asked_s: int) -> float:
        """Return the TTL of a lease from ``grant_lease``. Override it if the system may grant more than was asked."""
        return asked_s

    async def renew_lease(self, lease: Any) -> bool:
        """Restart a lease's TTL. Returns False if it has expired."""
        raise self._lacks("renew_lease")

    async def revoke_lease(self, lease: Any) -> None:
        """End a lease, with its keys and locks. It may have ended already."""
        raise self._lacks("revoke_lease")

    async def write_all(self, values: Mapping[str, str], lease: Any = None) -> int:
        """Set these keys atomically, and return the revision. With a ``lease``, the keys are removed when the lease
        ends.
        """
        raise self._lacks("write_all")

    async def lock_with_lease(self, name: str, lease: Any) -> None:
        """Acquire the lock ``name``, waiting if necessary. It is held until the lease ends."""
        raise self._lacks("lock_with_lease")

    async def revision(self) -> int:
        """Return the store's current revision. A watch that starts after this revision sees all changes from now on."""
        raise self._lacks("revision")

    def _lacks(self, method: str) -> NotImplementedError:
        return NotImplementedError(f"{type(self).__name__} has no {method}: take lease out of `operations`")

    @abstractmethod
    def close(self) -> None:
        """Close the connection at once, even in the middle of an operation."""


class Adapter(ABC, AdapterCode):
    """Describes how to start a system's nodes and how to connect to them.

    Subclasses define at least ``command`` and ``connect``.
    """

    program: Sequence[str] = ()
    """The command that starts a node, without its flags. The user's ``--node-command`` replaces it."""
    install_hint: ClassVar[str] = "install it"
    """The installation advice that is shown if the system's program is not found."""
    operations: ClassVar[Sequence[str]] = ("read", "write")
    """The operations that the adapter supports. Add each of "cas", "delete", "transaction", "watch", "lock" and "lease"
    that it implements.
    """
    nodes_max: ClassVar[int | None] = None
    """The most nodes that a cluster can have, if there is a limit."""
    abilities: ClassVar[frozenset[Ability]] = frozenset({Ability.PROCESS, Ability.CUT})
    """The classes of faults that may be injected. The two defaults need no support from the system."""
    clocks: ClassVar[Sequence[str] | None] = None
    """The clocks ("wall", "monotonic") that libfaketime can change without making the program hang.

    None means untested. Clock faults are then injected only if the user requests them by name.
    """
    cas_creates: ClassVar[bool] = True
    """Whether a cas can create a key, by expecting it to be absent. If not, the workloads create keys with a plain
    write.
    """
    survives_restarts: ClassVar[bool] = True
    """Whether nodes keep their data on disk across a restart.

    If not, the testbed kills or stops nodes only if the user requests those faults by name.
    """
    reads_at_followers: ClassVar[bool] = True
    """False if only the primary serves reads. It is then no violation if another node refuses a read."""
    elects_by_majority: ClassVar[bool | None] = None
    """Whether a leader needs a majority of all nodes.

    If True, the testbed does not wait for a leader while less than a majority is running. If None, the testbed guesses.
    It then assumes that a majority is needed only while the nodes look like a Raft cluster in an election.
    """
    ordered_tokens: ClassVar[bool] = False
    """Whether version tokens increase with every write, across all keys. If True, the testbed checks that they do."""
    log_indexes: ClassVar[bool] = False
    """Whether ``status`` reports commit indexes that must never decrease or be lost. If True, the testbed checks those
    indexes.
    """
    fault_settings: ClassVar[Mapping[str, int | str]] = {}
    """The default settings for runs that inject faults.

    Use them, for example, to shorten the system's timeouts so that a failover completes within a fault of two seconds.
    """
    recovery_s: ClassVar[float] = 20.0
    """How long the system may take, after the last fault, until all nodes serve."""
    stop_exit_codes: ClassVar[Sequence[int]] = ()
    """Further exit codes that do not count as a crash after SIGTERM."""
    usual_exit_codes: ClassVar[Sequence[int]] = ()
    """Exit codes with which a node may end by itself. Any other, including 0, counts as a crash."""
    writeback_s: ClassVar[float | None] = None
    """Set this if the system writes some file without fsync, and relies on the kernel to flush it.

    The value is an age in seconds. Unflushed changes of at least that age then survive a simulated power loss. So do
    changes that were made before the load began.
    """
    durability: ClassVar[str] = "not stated"
    """A description of the failures that an acknowledged write survives. Benchmarks record it with their results."""
    linearizable_reads: ClassVar[bool] = True
    """Whether the system claims linearizable reads. Benchmarks compare only reads of the same consistency level."""
    fleet_warning: ClassVar[str] = ""
    """A warning that is shown in ``FleetUser`` tests, or "".

    It describes how this adapter puts the system at a disadvantage, compared with the system's own client.
    """

    def __init__(self, program: Sequence[str] = (), settings: Mapping[str, int | str] | None = None) -> None:
        self.program = tuple(program or self.program)
        self.settings: dict[str, Any] = dict(settings or {})
        """The settings by name. A value that was typed as a whole number is an int, and any other is a str."""

    @abstractmethod
    def command(self, node: Node, nodes: Sequence[Node]) -> Sequence[str]:
        """Return a node's command line. The process must stay in the foreground. Restarts use the same command."""

    @abstractmethod
    async def connect(self, node: Node, nodes: Sequence[Node]) -> Connection:
        """Open a connection to ``node``. Raises OSError or NotApplied if the node does not serve."""

    def files(self, node: Node, nodes: Sequence[Node]) -> Mapping[str, str]:
        """Return the files, by name and text, to write into the data directory before the node's first start."""
        return {}

    def sidecars(self, node: Node, nodes: Sequence[Node]) -> Sequence[Sequence[str]]:
        """Return the command lines of a node's further processes.

        All processes of a node are started, paused, cut off and killed together.
        """
        return ()

    async def setup(self, nodes: Sequence[Node]) -> None:
        """Create what a new cluster needs before its first write, such as a table or a stream.

        The testbed calls it after starting the nodes for the first time, but not after restarts. The call is retried if
        it takes more than a second, or if it raises NotApplied, Unknown, OSError or EOFError. So it must be safe to
        repeat.
        """
        return

    async def status(self, node: Node, nodes: Sequence[Node]) -> Status:
        """Return a node's status. It is called four times per second.

        Report roles here, so that faults can target the leader.
        """
        with closing(await self.connect(node, nodes)):
            return Status(Role.MEMBER)

    async def digest(self, node: Node) -> str | None:
        """Return a short digest of the node's own copy of the data. Once writes stop, all nodes' digests must agree."""
        return None

    async def watchers(self, node: Node) -> int | None:
        """Return how many watches are open at a node, or None if the node does not report that."""
        return None

    def crash(self, line: str) -> str | None:
        """Return the text to report if ``line`` of a node's output shows a crash, or else None.

        This is needed only for crashes that leave the process running. The testbed detects a process that exits by
        itself.
        """
        return None

    def isolation(self) -> str:
        """Return the isolation level: linearizable, serializable, snapshot-isolation or read-committed."""
        return "linearizable"

    def setting_names(self) -> Collection[str] | None:
        """Return the names that ``--setting`` accepts, or None to let the nodes reject a wrong one."""
        return None

    def version(self) -> str:
        """The system's name and version, for reports."""
        return type(self).__name__

    def require(self) -> None:
        """Check that this machine can run the system. Raises Refused otherwise."""
        if self.program:
            path = shutil.which(self.program[0])
            if path is None:
                raise Refused(f"program {self.program[0]} not found: {self.install_hint}")
            self.program = (os.path.abspath(path), *self.program[1:])

    def output_of(self, *flags: str) -> str:
        """Run the program with these flags and return its standard output."""
        command = [*self.program, *flags]
        return subprocess.run(command, capture_output=True, text=True, timeout=VERSION_S, check=False).stdout
