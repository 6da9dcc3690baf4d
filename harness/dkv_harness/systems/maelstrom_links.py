"""Link faults for a Maelstrom program: individual messages are delayed, dropped and reordered.

Packet-level faults would not work, because the messages travel over TCP, which repairs loss and reordering. Instead,
the ``Carrier`` in each sending node applies the link's *shape*: its delay, loss and reordering.

The testbed sets the shapes with ``CarriedLinks``, by writing files next to the node's data directory. Files work even
while the node is paused or dead, and survive its restarts.
"""

import asyncio
import heapq
import random
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

import msgspec

from dkv_harness.errors import in_words
from dkv_harness.faults.injectors.relay import Line
from dkv_harness.interfaces import Link, Shape
from dkv_harness.systems.adapter import Node

SHAPES = "links.json"
"""The file with the shapes of a node's outgoing links, by the receiver's address."""
EFFECTS = "effects-{}"
"""The name pattern of the files that count a node's delayed, lost and reordered messages, one file for each receiver.

Each such message appends one byte, so the file's size is the count.
"""
WAITING_BYTES_MAX = 64 << 20
"""The limit on the total size of delayed messages, which is four messages of the maximum size.

Further messages are dropped.
"""


class Carrier:
    """Delays, drops and reorders the messages that one node sends. As in Maelstrom, it never duplicates one.

    ``home`` is the folder of the SHAPES and EFFECTS files.
    """

    def __init__(self, home: Path, rng: random.Random) -> None:
        self._home = home
        self._rng = rng
        self._encoded = b""
        self._lines: dict[str, Line] = {}
        self._waiting: dict[str, list[tuple[float, int, bytes]]] = {}
        """For each address, a heap of its delayed messages as (arrival time, sequence number, message)."""
        self._waiting_bytes = self._sent = 0
        self._newest: dict[str, int] = {}
        """For each address, the highest sequence number of a message that was delivered."""

    def carry(self, address: str, message: bytes, deliver: Callable[[bytes], None]) -> str:
        """Call ``deliver`` with the message now, later or never.

        Return "lost" or a text such as "5 ms late" for the log, or "" if the message was delivered at once.
        """
        loop = asyncio.get_running_loop()
        line = self._line(address)
        self._sent += 1
        now_s = loop.time()
        arrivals = [now_s] if line is None else line.arrivals(now_s, len(message), self._rng)
        if not arrivals or self._waiting_bytes > WAITING_BYTES_MAX:
            self._count(address)
            return "lost"
        heapq.heappush(self._waiting.setdefault(address, []), (arrivals[0], self._sent, message))
        self._waiting_bytes += len(message)
        if arrivals[0] <= now_s:
            self._arrive(address, now_s, deliver)
            return ""
        # A delay for reordering is counted in _arrive, and only if the message was overtaken.
        if line is not None and not line.shape.reorder:
            self._count(address)
        loop.call_at(arrivals[0], self._arrive, address, arrivals[0], deliver)
        return f"{(arrivals[0] - now_s) * 1000:.0f} ms late"

    def _arrive(self, address: str, until_s: float, deliver: Callable[[bytes], None]) -> None:
        """Deliver the delayed messages that are due by ``until_s``.

        They are taken from a heap, which keeps messages with equal arrival times in order. A separate timer for each
        message would not keep that order.
        """
        waiting = self._waiting[address]
        while waiting and waiting[0][0] <= until_s:
            _, number, message = heapq.heappop(waiting)
            self._waiting_bytes -= len(message)
            if number < self._newest.get(address, 0):
                self._count(address)
            else:
                self._newest[address] = number
            deliver(message)

    def _line(self, address: str) -> Line | None:
        try:
            encoded = (self._home / SHAPES).read_bytes()
        except FileNotFoundError:
            return None
        if encoded != self._encoded:
            shapes = msgspec.json.decode(encoded, type=dict[str, Shape])
            kept = {to: line for to, line in self._lines.items() if line.shape == shapes.get(to)}
            self._lines = {to: kept.get(to) or Line(shape) for to, shape in shapes.items()}
            self._encoded = encoded
        return self._lines.get(address)

    def _count(self, address: str) -> None:
        with _effects_file(self._home, address).open("ab") as file:
            file.write(b".")


class CarriedLinks:
    """The testbed's side of link faults, for a ``SplitNetwork``.

    ``layout`` is a function that returns the nodes, because they do not exist yet when this object is made.
    """

    def __init__(self, layout: Callable[[], Sequence[Node]]) -> None:
        self._layout = layout

    def shape(self, shapes: Mapping[Link, Shape]) -> None:
        """Apply these delay, loss and reordering settings to their links, and clear those of all other links. Raises
        Refused.
        """
        for node in self._layout():
            own = {self._node(to).peer_address: shape for (by, to), shape in shapes.items() if by == node.name}
            draft = home_of(node.data_dir) / f"{SHAPES}.new"
            with in_words():
                draft.write_bytes(msgspec.json.encode(own))
                draft.replace(draft.with_name(SHAPES))

    def effects(self, link: Link) -> int:
        """How many messages of this link were late, lost or overtaken so far."""
        sender, receiver = map(self._node, link)
        file = _effects_file(home_of(sender.data_dir), receiver.peer_address)
        return file.stat().st_size if file.exists() else 0

    def _node(self, name: str) -> Node:
        return next(node for node in self._layout() if node.name == name)


def home_of(data_dir: str) -> Path:
    """Return the folder that contains a node's data directory. Disk faults do not affect it."""
    return Path(data_dir).parent


def _effects_file(home: Path, address: str) -> Path:
    return home / EFFECTS.format(address.replace(":", "-"))  # CI systems reject artifacts with a colon in their name.
