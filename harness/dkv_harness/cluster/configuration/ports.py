"""Chooses the ports of a local cluster's nodes, and keeps other clusters and connections from taking them.

A node's port is a base for its purpose, plus the cluster's offset, plus the node's number. The ports of one offset are
a *block*. All bases in ``LOW`` lie below the range from which the kernel takes the source ports of outgoing connections
(32768-60999 on Linux). Otherwise any connection could get the port of a node that is down at the moment. From offset
2,700 on, the REST port lies in that range anyway, and these blocks use the bases in ``HIGH``.

The process that chooses a block holds it from then on, and hands the holding sockets over to the supervisor:

- Each port is held by a bound socket that never listens, so that no connection gets it. On Linux the node can still
  listen there, because both sockets set SO_REUSEADDR and only one of them listens.
- Such a port looks free to another cluster. So each node is also *claimed* by an abstract unix socket (unix(7)), which
  disappears with the last process that has it.

On other systems no TCP port is held, and the claim is a locked file.
"""

import errno
import fcntl
import os
import socket
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import ExitStack, closing
from io import FileIO
from pathlib import Path
from typing import NamedTuple
lazy import tempfile

from dkv_harness.errors import Refused, UsageError
from dkv_harness.runtime import linux

HOST = "127.0.0.1"
OFFSET_STEP = 100
"""The distance between the port ranges (blocks) of two clusters. It leaves room for the nodes n1 to n99."""
OFFSET_MAX = 4_800
"""The largest port offset of a cluster. A node's port is a base, plus this offset, plus the node's number.

With this limit, the ports above the bases 20,000, 30,000, 40,000 and 45,000 end at 24,899, 34,899, 44,899 and 49,899.
None of them therefore reaches the next base.
"""
LOW_OFFSET_MAX = 2_600
"""The largest port offset at which a cluster's REST ports stay below 32768.

From 32768 on, Linux uses ports as the source ports of outgoing connections.
"""


class Ports(NamedTuple):
    """The ports of one node, or the base numbers to which a cluster's offset and a node's number are added."""

    rest: int
    raft: int
    gossip: int
    """The gossip port, for both UDP and TCP."""
    gossip_rpc: int
    """The port of Serf's RPC, as in ``serf members -rpc-addr=…``."""
    fault: int


LOW = Ports(rest=30_000, raft=17_000, gossip=11_000, gossip_rpc=14_000, fault=20_000)
HIGH = Ports(rest=30_000, raft=50_000, gossip=40_000, gossip_rpc=45_000, fault=20_000)
DEFAULT_ADDRESS = f"{HOST}:{LOW.rest + 1}"
"""The address that the ``dkv`` command uses by default. It is the REST address of n1 at port offset 0."""
USUAL_EPHEMERAL = range(32_768, 65_536)
"""The range of source ports if the kernel does not report its own. It covers the defaults of Linux and of macOS."""

Holder = socket.socket | FileIO


class Taken(Exception):
    """Raised if another process has the port."""

    def __init__(self, port: int) -> None:
        super().__init__(port)
        self.port = port


class Held:
    """A reservation of ports, which keeps other clusters and outgoing connections from taking them.

    ``offset`` is the cluster's port offset. The reservation lasts until ``close`` is called and every process that
    inherited ``descriptors`` has closed them too.
    """

    def __init__(self, offset: int, holders: Collection[Holder]) -> None:
        self.offset = offset
        self._holders = tuple(holders)

    @property
    def descriptors(self) -> tuple[int, ...]:
        """The file descriptors that a child has to inherit to hold the ports too."""
        return tuple(held.fileno() for held in self._holders)

    def close(self) -> None:
        """Release the ports in this process."""
        for held in self._holders:
            held.close()


def ports_of(number: int, offset: int) -> Ports:
    """Return the ports of node ``number`` (counted from 1) in the block at ``offset``."""
    bases = LOW if offset <= LOW_OFFSET_MAX else HIGH
    return Ports(*(base + offset + number for base in bases))


def offsets(first: int, is_safe: Callable[[int], bool] = lambda _: True) -> list[int]:
    """Return all possible port offsets, in the order in which a new cluster tries them.

    If ``first`` is above 0, the order is ``first``, then the higher offsets, then the lower offsets. Among the higher
    offsets and among the lower ones, those for which ``is_safe`` returns True come first. Raises UsageError if
    ``first`` is out of range.
    """
    if not 0 <= first <= OFFSET_MAX:
        raise UsageError(f"a port offset is a number from 0 to {OFFSET_MAX}, not {first}")
    blocks = range(first % OFFSET_STEP, OFFSET_MAX + 1, OFFSET_STEP)
    return sorted(blocks, key=lambda block: (0 < first != block, block < first, not is_safe(block), block))


def ephemeral(port_range: str, reserved: str) -> frozenset[int]:
    """Return the ports that the kernel uses as source ports.

    The arguments are Linux's ``ip_local_port_range`` and ``ip_local_reserved_ports``, such as "32768 60999" and
    "8080,9000-9100".
    """
    first, last = map(int, port_range.split())
    kept: set[int] = set()
    for part in filter(None, reserved.strip().split(",")):
        begin, _, end = part.partition("-")
        kept.update(range(int(begin), int(end or begin) + 1))
    return frozenset(range(first, last + 1)) - kept


def ephemeral_here() -> frozenset[int]:
    """Return the ports that this machine's kernel uses as source ports of outgoing connections."""
    try:
        return ephemeral(*linux.source_port_settings())
    except ValueError:  # Not Linux, or a sandbox that hides these settings.
        return frozenset(USUAL_EPHEMERAL)


def take(numbers: Iterable[int], first_offset: int = 0, *, ours: bool = False) -> Held:
    """Reserve the ports of the nodes with these numbers, in the first port range (block) in which they are free.

    ``ours`` means that the cluster has already claimed its block, so only the individual nodes are claimed. Raises
    Refused if no block is free, and UsageError for an invalid offset.
    """
    wanted = tuple(numbers)
    given_away = ephemeral_here()

    def is_safe(offset: int) -> bool:
        return all(given_away.isdisjoint(ports_of(number, offset)) for number in wanted)

    for offset in offsets(first_offset, is_safe):
        block = None if ours else claim(offset)
        if block is None and not ours:
            continue
        with ExitStack() as stack:
            held = [] if block is None else [stack.enter_context(closing(block))]
            try:
                held += [kept for number in wanted for kept in _hold_node(stack, ports_of(number, offset))]
            except Taken:
                continue
            stack.pop_all()
            return Held(offset, held)
    raise Refused(
        f"no block of free ports is left: {OFFSET_MAX // OFFSET_STEP + 1} blocks were tried, starting at "
        f"{', '.join(map(str, LOW))}"
    )


def keep(nodes: Iterable[Sequence[int]], offset: int) -> Held:
    """Reserve exactly the given ports, or raise Taken if one of them is in use.

    ``nodes`` has one sequence of ports for each node, with the REST port first.
    """
    with ExitStack() as stack:
        held = [kept for ports in nodes for kept in _hold_node(stack, ports)]
        if (block := claim(offset)) is not None:  # Another cluster may have claimed the block meanwhile.
            held.append(block)
        stack.pop_all()
        return Held(offset, held)


def _hold_node(stack: ExitStack, ports: Sequence[int]) -> list[Holder]:
    """Reserve one node's ports, and take the lock that tells other clusters to avoid them. Raises Taken.

    Return the sockets and files that hold the reservation. They are also added to ``stack``.
    """
    if (node := claim(f"node/{ports[0]}")) is None:
        raise Taken(ports[0])
    stack.callback(node.close)
    kept = [node]
    for port in ports:
        if linux.shares_bound_ports():
            if (holder := reserve(port)) is None:
                raise Taken(port)
            kept.append(stack.enter_context(holder))
        if not is_free(port):
            raise Taken(port)
    return kept


def is_free(port: int) -> bool:
    """Whether both TCP and UDP (gossip needs both) can listen on this port of the loopback address now."""
    with socket.socket() as probe, socket.socket(type=socket.SOCK_DGRAM) as datagrams:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((HOST, port))
            probe.listen(1)
            datagrams.bind((HOST, port))
        except OSError:
            return False
    return True


def claim(name: int | str) -> Holder | None:
    """Take a lock that marks a port range or a node's ports as used, so that other clusters avoid them.

    ``name`` is the range's offset, or identifies the node. ``up`` claims its run directory in the same way. The lock
    lasts as long as the returned object is open. Return None if the lock is already taken.
    """
    try:
        return linux.bind_abstract(f"dkv-harness/ports/{name}")
    except OSError as error:
        return None if error.errno == errno.EADDRINUSE else _lock(str(name).replace("/", "-"))


def _lock(name: str) -> FileIO | None:
    """Take a file lock called ``name``, and return the open file. Return None if the lock is already taken.

    The lock excludes only other clusters of the same user. The file is never deleted, because two processes could then
    each lock a different file of that name.
    """
    directory = Path(tempfile.gettempdir(), f"dkv-harness-ports-{os.getuid()}")
    directory.mkdir(mode=0o700, exist_ok=True)
    holder = FileIO(os.open(directory / name, os.O_RDONLY | os.O_CREAT | os.O_NOFOLLOW, 0o600))
    try:
        fcntl.flock(holder, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        holder.close()
        return None
    return holder


def reserve(port: int) -> socket.socket | None:
    """Bind a socket to the port, so that the kernel cannot give it to an outgoing connection.

    Return the socket, or None if the port is in use.
    """
    holder = socket.socket()
    holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    try:
        holder.bind((HOST, port))
    except OSError:
        holder.close()
        return None
    return holder
