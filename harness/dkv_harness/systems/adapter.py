"""The one description of a foreign store that chaos, bench, Locust and the pytest fixture all use.

An adapter says what starts a node and how to talk to one. Ports, processes, faults, timeouts, retries and verdicts are
the testbed's. Adapters keep no state about a cluster, because load generators make their own in other processes.
"""

from __future__ import annotations

import os
import shutil
import subprocess
from abc import ABC, abstractmethod
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from typing import Any, ClassVar, Protocol, TypeVar, runtime_checkable

from dkv_harness.errors import AdapterCode, Refused
from dkv_harness.system import Ability, Change, NotApplied, Version

T = TypeVar("T")

VERSION_S = 30.0
"""How long a program may take to print its version on a busy machine."""


@dataclass(frozen=True, slots=True)
class Node:
    """A node must listen on ``host``. Its three ports and its directory stay the same across restarts."""

    number: int
    host: str
    port: int
    peer_port: int = 0
    spare_port: int = 0
    data_dir: str = ""

    @property
    def name(self) -> str:
        """n1, n2, …, as faults and verdicts call it."""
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
        """A path in the node's data directory."""
        return Path(self.data_dir, name)


class Role(StrEnum):
    """A candidate runs but follows nobody. A member belongs to a system that has no leader, or does not tell."""

    LEADER = "leader"
    FOLLOWER = "follower"
    CANDIDATE = "candidate"
    MEMBER = "member"


@dataclass(frozen=True, slots=True)
class Status:
    """What a node says of itself. ``term`` counts elections. ``commit`` and ``applied`` are indexes of a log."""

    role: Role
    term: int = 0
    commit: int = 0
    applied: int = 0


class Conflict(NotApplied):
    """The system has rolled a transaction back because of another one. The connection stays in use."""

    def __init__(self, code: str = "CONFLICT", node: str | None = None) -> None:
        super().__init__(code, node)


class Unsupported(NotApplied):
    """The system lacks this operation, and waiting cannot change that. A start ends when every node says so."""


class Transaction(ABC, AdapterCode):
    """Comes from ``Connection.begin``. Its methods raise what a connection's do, or Conflict.

    Nothing of it may take effect unless ``commit`` is called. To give one up, the testbed closes its connection.
    """

    @abstractmethod
    async def read(self, key: str) -> str | None:
        """Sees the transaction's own writes. An absent key is None."""

    @abstractmethod
    async def write(self, key: str, value: str) -> None:
        """Set a key, whether or not it is there."""

    async def append(self, key: str, text: str) -> None:
        """Add to the end of a key's value. Under read committed this must be one atomic step, so override it there."""
        await self.write(key, (await self.read(key) or "") + text)

    @abstractmethod
    async def commit(self) -> None:
        """Returns when the system has acknowledged it. It is also called if nothing was written."""


@runtime_checkable
class Transactor(Protocol):
    """A client of the testbed's that has transactions: dkv's, or that of any adapter."""

    async def in_transaction(self, body: Callable[[Transaction], Awaitable[T]], *, mutates: bool = True) -> T:
        """Run ``body`` and commit. It may be run again after an attempt that certainly had no effect."""
        ...


class Connection(ABC, AdapterCode):
    """Talks to one node, one operation at a time, without timeouts and without sending a write twice.

    Raise NotApplied only if the operation certainly had no effect: it is then sent again. Unknown, OSError and EOFError
    leave the outcome open. After any of these the connection is closed. Any other exception is a bug, and ends the run.
    """

    answering: Node | None = None
    """Set this if the connection was redirected, so that the history names the node that really answers."""

    @property
    def is_open(self) -> bool:
        """False once the other side is known to have hung up, which spares the next write an unknown outcome."""
        return True

    @abstractmethod
    async def read(self, key: str) -> Version:
        """The strongest read that the system has. An absent key is ``Version(None)``."""

    @abstractmethod
    async def write(self, key: str, value: str) -> Version:
        """Returns the new version when the system has acknowledged it."""

    async def cas(self, key: str, expected: Version, value: str) -> Version:
        """Write if the key is as ``expected``, by value or by token. Raises Mismatch otherwise."""
        raise NotImplementedError(f"{type(self).__name__} has no cas: take it out of the adapter's `operations`")

    async def delete(self, key: str) -> bool | None:
        """Returns whether the key was there, or None if the system does not tell."""
        raise NotImplementedError(f"{type(self).__name__} has no delete: take it out of the adapter's `operations`")

    async def begin(self) -> Transaction:
        """Start a transaction. The connection does nothing else until that has ended."""
        raise NotImplementedError(f"{type(self).__name__} has no begin: take transaction out of `operations`")

    def watch(self, prefix: str, after: int) -> AsyncGenerator[Change, None]:
        """Yield in order every change under ``prefix`` whose revision is above ``after``; with 0, all there ever were.

        Write it as ``async def`` with ``yield``. It has the connection to itself, and may end or raise at any time.
        """
        raise NotImplementedError(f"{type(self).__name__} has no watch: take it out of the adapter's `operations`")

    async def lock(self, name: str, ttl_s: int) -> Any:
        """Wait for the lock, and return what ``unlock`` needs. Its lease must last ``ttl_s`` from now, then end."""
        raise NotImplementedError(f"{type(self).__name__} has no lock: take it out of the adapter's `operations`")

    async def unlock(self, held: Any) -> None:
        """Release that grant and no later one. It may be called again, and on a connection to another node."""
        raise NotImplementedError(f"{type(self).__name__} has no unlock: take lock out of the adapter's `operations`")

    @abstractmethod
    def close(self) -> None:
        """Hang up at once, also in the middle of an operation."""


class Adapter(ABC, AdapterCode):
    """Subclass this, with ``command`` and ``connect`` at least."""

    program: Sequence[str] = ()
    """What starts a node, before its flags. The user's node command replaces it."""
    install_hint: ClassVar[str] = "install it"
    """Shown if the program is missing."""
    operations: ClassVar[Sequence[str]] = ("read", "write")
    """Add "cas", "delete", "transaction", "watch" and "lock" if the connections have them."""
    nodes_max: ClassVar[int | None] = None
    """The most nodes that it can have, if there is a limit."""
    abilities: ClassVar[frozenset[Ability]] = frozenset({Ability.PROCESS, Ability.CUT})
    """What may be done to it. These two need no help from the system."""
    clocks: ClassVar[Sequence[str] | None] = None
    """Which of "wall" and "monotonic" libfaketime can set without hanging the program. None if nobody has tried: faults
    of clocks then come only if they are named."""
    cas_creates: ClassVar[bool] = True
    """False if a cas cannot expect an absent key. The workloads then write such a key."""
    survives_restarts: ClassVar[bool] = True
    """False if nodes keep nothing on disk. They are then killed or stopped only by faults that the user names."""
    reads_at_followers: ClassVar[bool] = True
    """False if only the primary serves reads. Then no node is blamed for refusing one."""
    ordered_tokens: ClassVar[bool] = False
    """Whether a later write of any key always gets a higher token. That is then checked."""
    log_indexes: ClassVar[bool] = False
    """Whether ``status`` tells commit indexes that must never fall or be lost. That is then checked."""
    fault_settings: ClassVar[Mapping[str, int | str]] = {}
    """Default settings under faults, such as timeouts short enough for a failover within a fault of two seconds."""
    recovery_s: ClassVar[float] = 20.0
    """How long it may take, after the last fault, until all nodes serve."""
    stop_exit_codes: ClassVar[Sequence[int]] = ()
    """Further exit codes that are no crash after SIGTERM."""
    usual_exit_codes: ClassVar[Sequence[int]] = ()
    """Exit codes with which a node may end by itself. Any other one is a crash, 0 too."""
    writeback_s: ClassVar[float | None] = None
    """Set this if the system leaves a file to the kernel's writeback. Unflushed changes of this age, and those from
    before the load, then survive a power loss."""
    durability: ClassVar[str] = "not stated"
    """What an acknowledged write survives. Benchmarks keep it beside their figures."""
    linearizable_reads: ClassVar[bool] = True
    """Whether the system claims them. Benchmarks compare its reads only with those of the same level."""

    def __init__(self, program: Sequence[str] = (), settings: Mapping[str, int | str] | None = None) -> None:
        self.program = tuple(program or self.program)
        self.settings: dict[str, Any] = dict(settings or {})
        """A value that was typed as a whole number is an int, and any other one a str."""

    @abstractmethod
    def command(self, node: Node, nodes: Sequence[Node]) -> Sequence[str]:
        """The command line of a node, which must stay in the foreground. Every restart uses the same one."""

    @abstractmethod
    async def connect(self, node: Node, nodes: Sequence[Node]) -> Connection:
        """Raises OSError or NotApplied if the node does not serve."""

    def files(self, node: Node, nodes: Sequence[Node]) -> Mapping[str, str]:
        """Names and texts of files to write into the data directory before the node's first start."""
        return {}

    def sidecars(self, node: Node, nodes: Sequence[Node]) -> Sequence[Sequence[str]]:
        """Further command lines of a node. Its processes are started, paused, cut off and killed together."""
        return ()

    async def setup(self, nodes: Sequence[Node]) -> None:
        """Make what a new cluster needs before its first write, such as a table or a stream.

        It is called when the nodes were launched, and again for as long as it raises what a connection may raise or
        takes more than a second. So it must be safe to repeat. Restarts do not call it.
        """
        return

    async def status(self, node: Node, nodes: Sequence[Node]) -> Status:
        """Asked four times a second. Tell roles here, and faults can aim at the leader."""
        with closing(await self.connect(node, nodes)):
            return Status(Role.MEMBER)

    async def digest(self, node: Node) -> str | None:
        """A short text about the node's own copy of the data, which must become equal on all nodes at rest."""
        return None

    def crash(self, line: str) -> str | None:
        """What to report if this line of a node's output shows a crash. A node that exits is reported anyway."""
        return None

    def isolation(self) -> str:
        """What its transactions promise: linearizable, serializable, snapshot-isolation or read-committed."""
        return "linearizable"

    def setting_names(self) -> Collection[str] | None:
        """The names that ``--setting`` may have. None leaves it to the nodes to refuse a wrong one."""
        return None

    def version(self) -> str:
        """The system's name and version, for reports."""
        return type(self).__name__

    def require(self) -> None:
        """Raises Refused if this machine cannot run the system."""
        if self.program:
            path = shutil.which(self.program[0])
            if path is None:
                raise Refused(f"no program {self.program[0]}: {self.install_hint}")
            self.program = (os.path.abspath(path), *self.program[1:])

    def output_of(self, *flags: str) -> str:
        """What the program prints with these flags."""
        command = [*self.program, *flags]
        return subprocess.run(command, capture_output=True, text=True, timeout=VERSION_S, check=False).stdout
