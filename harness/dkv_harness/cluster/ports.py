"""Ports for the nodes of local clusters: which ones, and that they stay one cluster's.

A node's ports are a base for each purpose, plus the cluster's offset, plus the node's number. All bases lie below the
range from which the kernel takes the source ports of outgoing connections (32768-60999 on Linux): any connection of the
machine could otherwise get the port of a node that does not run just now. From offset 2,700 on the REST port lies in
that range whatever the others do; these blocks keep the bases that they always had.

Whoever chooses a block holds it from that moment on, and hands what holds it over to the supervisor. Each port is kept
by a bound socket that never listens, so that no connection gets it; the node itself can still listen there, because
both sockets set SO_REUSEADDR and only one of them listens (Linux). Such a port looks free to another cluster, so each
node is claimed by an abstract unix socket as well (unix(7)), which is gone when the last process that has it ends.
Other systems keep no TCP port for a node, and a locked file is the claim.
"""

from __future__ import annotations

import errno
import fcntl
import os
import socket
import tempfile
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import ExitStack, closing
from io import FileIO
from pathlib import Path
from typing import NamedTuple

from dkv.runtime import linux
from dkv_harness.errors import Refused, UsageError

HOST = "127.0.0.1"
OFFSET_STEP = 100
"""Room for nodes n1..n99 in a block."""
OFFSET_MAX = 4_800
"""The last block: its ports end at 24,899, 34,899, 44,899 and 49,899, short of the next base."""
LOW_OFFSET_MAX = 2_600
"""The last block whose REST ports lie below 32768."""


class Ports(NamedTuple):
    """A node's ports, or the bases that they are counted from."""

    rest: int
    raft: int
    gossip: int
    """UDP and TCP."""
    gossip_rpc: int
    """For ``serf members -rpc-addr=…``."""
    fault: int


LOW = Ports(rest=30_000, raft=17_000, gossip=11_000, gossip_rpc=14_000, fault=20_000)
HIGH = Ports(rest=30_000, raft=50_000, gossip=40_000, gossip_rpc=45_000, fault=20_000)
USUAL_EPHEMERAL = range(32_768, 65_536)
"""Where the kernel does not tell its range. It covers the defaults of Linux and of macOS."""

Holder = socket.socket | FileIO


class Taken(Exception):
    """Somebody else has this port."""

    def __init__(self, port: int) -> None:
        super().__init__(port)
        self.port = port


class Held:
    """Ports that nobody else gets while this is open, here or in a process that inherited ``descriptors``.

    ``offset``: of their block.
    """

    def __init__(self, offset: int, holders: Collection[Holder]) -> None:
        self.offset = offset
        self._holders = tuple(holders)

    @property
    def descriptors(self) -> tuple[int, ...]:
        """What a child has to inherit to hold them too."""
        return tuple(held.fileno() for held in self._holders)

    def close(self) -> None:
        """Let them go."""
        for held in self._holders:
            held.close()


def ports_of(number: int, offset: int) -> Ports:
    """The ports of node ``number`` (from 1) in the block that begins at ``offset``."""
    bases = LOW if offset <= LOW_OFFSET_MAX else HIGH
    return Ports(*(base + offset + number for base in bases))


def offsets(first: int, is_safe: Callable[[int], bool] = lambda _: True) -> list[int]:
    """Blocks in the order in which they are tried. One that was asked for (``first`` above 0) comes first, then those
    after it, then those before it; each time the safe ones before the others. Raises UsageError."""
    if not 0 <= first <= OFFSET_MAX:
        raise UsageError(f"a port offset is a number from 0 to {OFFSET_MAX}, not {first}")
    blocks = range(first % OFFSET_STEP, OFFSET_MAX + 1, OFFSET_STEP)
    return sorted(blocks, key=lambda block: (0 < first != block, block < first, not is_safe(block), block))


def ephemeral(port_range: str, reserved: str) -> frozenset[int]:
    """The ports that the kernel gives to connections, by its own two settings: "32768 60999" and "8080,9000-9100"."""
    first, last = map(int, port_range.split())
    kept: set[int] = set()
    for part in filter(None, reserved.strip().split(",")):
        begin, _, end = part.partition("-")
        kept.update(range(int(begin), int(end or begin) + 1))
    return frozenset(range(first, last + 1)) - kept


def ephemeral_here() -> frozenset[int]:
    """The same of this machine."""
    try:
        return ephemeral(*linux.source_port_settings())
    except ValueError:  # not Linux, or a sandbox that does not show it
        return frozenset(USUAL_EPHEMERAL)


def take(numbers: Iterable[int], first_offset: int = 0, *, ours: bool = False) -> Held:
    """Hold the ports of these nodes in the first block that is nobody's. Raises Refused, or UsageError for an offset
    that no block has. ``ours``: for a cluster that has its block already."""
    wanted, given_away = tuple(numbers), ephemeral_here()

    def is_safe(offset: int) -> bool:
        return all(given_away.isdisjoint(ports_of(number, offset)) for number in wanted)

    for offset in offsets(first_offset, is_safe):
        block = None if ours else claim(offset)
        if block is None and not ours:
            continue
        with ExitStack() as stack:
            held = [] if block is None else [stack.enter_context(closing(block))]
            try:
                held += [kept for number in wanted for kept in _kept(stack, ports_of(number, offset))]
            except Taken:
                continue
            stack.pop_all()
            return Held(offset, held)
    raise Refused(
        f"no block of free ports is left: {OFFSET_MAX // OFFSET_STEP + 1} of them, from {', '.join(map(str, LOW))} on, "
        "were tried"
    )


def keep(nodes: Iterable[Sequence[int]], offset: int) -> Held:
    """Hold exactly these ports, node by node; the first one of each, REST, stands for the node. Raises Taken."""
    with ExitStack() as stack:
        held = [kept for ports in nodes for kept in _kept(stack, ports)]
        if (block := claim(offset)) is not None:  # else it went on in a block that is another's by now
            held.append(block)
        stack.pop_all()
        return Held(offset, held)


def _kept(stack: ExitStack, ports: Sequence[int]) -> list[Holder]:
    """``stack`` closes them. Raises Taken."""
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
    """Whether one could listen on this port of the loopback address now, by TCP and by UDP (gossip needs both)."""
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
    """Keep a block (its offset) or a node for one cluster while the holder is open; None if another has it."""
    try:
        return linux.bind_abstract(f"dkv-harness/ports/{name}")
    except OSError as error:
        return None if error.errno == errno.EADDRINUSE else _lock(str(name).replace("/", "-"))


def _lock(name: str) -> FileIO | None:
    """The same by a file, among the clusters of this user. The file stays, or two could lock one each."""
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
    """Keep a port from becoming a source port while the socket lives; None if it is in use."""
    holder = socket.socket()
    holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    try:
        holder.bind((HOST, port))
    except OSError:
        holder.close()
        return None
    return holder
