"""Serf's snapshot file, which records the members and the Lamport clocks so that a restarted member can rejoin.

Each change appends a line of text, and the lines are replayed at startup. The file is rewritten (compacted) when it has
twice the size that its content needs. The format is that of HashiCorp's Serf agent, so dkv and that agent can read each
other's files.

The lines are ``alive: NAME HOST:PORT``, ``not-alive: NAME``, ``clock: N``, ``event-clock: N``, ``query-clock: N``,
``leave`` and ``# a comment``. Each clock line holds the last Lamport time seen, not the next one to use. An invalid
line is skipped, since a crash may leave a partial line at the end.
"""

from ipaddress import ip_address
from typing import Final

import msgspec

from dkv.gossip.serf.events import MemberChange, MemberEvent
from dkv.gossip.serf.lamport import LTIME_MAX
from dkv.gossip.wire.limits import NAME_BYTES_MAX, NODES_MAX
from dkv.gossip.wire.particulars import U16_MAX, Address

COMPACTION_BYTES_MIN: Final = 128 * 1024
"""The minimum size at which the snapshot file is compacted (Serf's minCompactSize)."""

MEMBER_BYTES: Final = 128
"""The estimated size of a member's line (Serf's snapshotBytesPerNode)."""

_GROWTH: Final = 2


class Clocks(msgspec.Struct, frozen=True):
    """The last Lamport time seen for members, events and queries."""

    members: int = 0
    events: int = 0
    queries: int = 0


_CLOCK_LINES: Final = {"clock": "members", "event-clock": "events", "query-clock": "queries"}


class SnapshotFile:
    """The content of Serf's snapshot file, held in memory.

    Each method that changes the content returns the lines to append to the file. Normally a graceful leave clears the
    saved members. With ``rejoin_after_leave`` they are kept, so that this member rejoins them after a restart.
    """

    def __init__(self, *, rejoin_after_leave: bool = False) -> None:
        self._rejoin_after_leave = rejoin_after_leave
        self._alive: dict[str, Address] = {}
        self._clocks = Clocks()

    @classmethod
    def replay(cls, text: str, *, rejoin_after_leave: bool = False) -> SnapshotFile:
        """Parse a snapshot file. This never fails, because invalid lines are skipped."""
        snapshot = cls(rejoin_after_leave=rejoin_after_leave)
        for line in text.splitlines():
            snapshot._replay(line)
        return snapshot

    @property
    def clocks(self) -> Clocks:
        return self._clocks

    @property
    def alive(self) -> dict[str, Address]:
        """Maps member names to the addresses that this member contacts after a restart, to rejoin the cluster.

        This member's own address may be among them.
        """
        return dict(self._alive)

    def member(self, event: MemberEvent) -> str:
        """Record a change of a member, and return the line to append to the snapshot file, or "".

        Unlike in HashiCorp's Serf, a failed member stays in the file, because it may only be cut off by a network
        partition. If both sides forgot each other and restarted during the partition, they would never contact each
        other again.
        """
        name = event.member.node
        address = event.member.address
        if event.change is MemberChange.FAILED:
            return ""
        if event.change in (MemberChange.JOIN, MemberChange.UPDATE):
            if self._alive.get(name) == address:
                return ""
            self._alive[name] = address
            return _alive_line(name, address)
        return f"not-alive: {name}\n" if self._alive.pop(name, None) else ""

    def clock(self, seen: Clocks) -> str:
        """Record the Lamport clocks that have advanced, and return the lines to append to the snapshot file."""
        lines = ""
        for label, field in _CLOCK_LINES.items():
            if (ltime := getattr(seen, field)) > getattr(self._clocks, field):
                self._clocks = msgspec.structs.replace(self._clocks, **{field: ltime})
                lines += f"{label}: {ltime}\n"
        return lines

    def leave(self) -> str:
        """Record that this member has left the cluster gracefully, and return the line to append to the snapshot file.

        After a restart, this member then does not rejoin the saved members, unless ``rejoin_after_leave`` is set.
        """
        self._forget()
        return "leave\n"

    def compacted(self) -> str:
        """Return the shortest file with the same content."""
        members = "".join(_alive_line(*entry) for entry in self._alive.items())
        clocks = "".join(f"{label}: {getattr(self._clocks, field)}\n" for label, field in _CLOCK_LINES.items())
        return members + clocks

    def is_due_for_compaction(self, size_bytes: int) -> bool:
        """Return whether a file of ``size_bytes`` should be rewritten."""
        return size_bytes > max(COMPACTION_BYTES_MIN, _GROWTH * MEMBER_BYTES * len(self._alive))

    def _forget(self) -> None:
        if not self._rejoin_after_leave:
            self._alive, self._clocks = {}, Clocks()

    def _replay(self, line: str) -> None:
        kind, _, rest = line.partition(": ")
        if line == "leave":
            self._forget()
        elif kind == "alive":
            name, _, place = rest.rpartition(" ")  # names may have spaces
            address = _read_address(place)
            fits = name and len(name.encode(errors="replace")) <= NAME_BYTES_MAX and len(self._alive) < NODES_MAX
            if fits and address is not None:
                self._alive[name] = address
        elif kind == "not-alive":
            self._alive.pop(rest, None)
        elif kind in _CLOCK_LINES and (ltime := _read_number(rest, LTIME_MAX)) is not None:
            self._clocks = msgspec.structs.replace(self._clocks, **{_CLOCK_LINES[kind]: ltime})


def _alive_line(name: str, address: Address) -> str:
    host = f"[{address.host}]" if ":" in address.host else address.host
    return f"alive: {name} {host}:{address.port}\n"


def _read_address(place: str) -> Address | None:
    host, colon, digits = place.rpartition(":")
    port = _read_number(digits, U16_MAX)
    host = host.removeprefix("[").removesuffix("]")
    try:
        ip_address(host)  # Accept only IP addresses: a damaged one would be looked up as a host name.
    except ValueError:
        return None
    return Address(host, port) if colon and port else None


def _read_number(digits: str, maximum: int) -> int | None:
    if not digits.isascii() or not digits.isdecimal() or len(digits) > len(str(maximum)):
        return None
    return int(digits) if int(digits) <= maximum else None
