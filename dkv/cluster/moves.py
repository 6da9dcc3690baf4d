"""Keeps an outdated copy of a member's data directory from acting as that member.

Such a copy is left behind when an operator moves a node to a new address by copying its data. It lacks the member's
later votes and writes. If it boots while the real member is down, it could form a majority that loses acknowledged
writes.

To tell the two apart, each data directory counts its *moves*, the changes of its Raft address, and gossip carries that
count. Each peer records the last move of every member in ``moves.json``. From then on, it accepts the member at another
address only with a higher count. So it never connects to the old copy, which gets neither votes nor entries from it.

Invariants: a node's count is on disk before it is announced. A peer records a move only once the replicated member list
has the new address, so a copy that the cluster has refused cannot lock out the original node.

A node that announces no count is accepted at any address. Versions before 0.17 announce no count. Neither does a node
whose ``moves.json`` is missing or damaged, until the cluster has accepted it and it has learnt its count from its
peers.
"""

from __future__ import annotations

import logging
import zlib
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Final

import msgspec

from dkv.cluster.discovery import Sighting
from dkv.cluster.precedence import Move
from dkv.directory import MemberInfo, name_in
from dkv.runtime.files import Files, replace_file

MOVES_FILE: Final = "moves.json"

log = logging.getLogger(__name__)


class _Stored(msgspec.Struct, frozen=True):
    """The content of ``moves.json``. It has a checksum, because a wrong count or address could lock a member out."""

    moves: dict[str, Move]
    crc: int


def _crc(moves: Mapping[str, Move]) -> int:
    return zlib.crc32(msgspec.json.encode(moves, order="sorted"))


class Moves:
    """The last known change of address (*move*) of each member, and this node's own count of moves. It does no I/O.

    ``on_change`` is called when ``moves.json`` must be rewritten.
    """

    def __init__(self, me: MemberInfo, stored: Mapping[str, Move]) -> None:
        """Load the ``stored`` changes of address. If this node's Raft address has changed since, count that as one
        more.
        """
        self._me = me
        self._peers = {identity: move for identity, move in stored.items() if identity != me.identity}
        self.on_change: Callable[[], None] = lambda: None
        self.own_count: int | None = None
        """How often this node's Raft address has changed, as it announces in gossip, or None while that is unknown."""
        if (last := stored.get(me.identity)) is not None:
            self.own_count = last.count_at(me.raft)
        self.is_saved = self._all() == stored
        """Whether ``moves.json`` was already up to date when the node started."""

    def _all(self) -> dict[str, Move]:
        if self.own_count is None:
            return self._peers
        return self._peers | {self._me.identity: Move(self._me.rest, self._me.raft, self.own_count)}

    def last_of(self, identity: str) -> Move | None:
        """Return a member's last change of address, or None if none is known."""
        last = self._all().get(identity)
        return last if last is not None and last.count else None

    def moved_peers(self) -> list[MemberInfo]:
        """Return the other members that have moved, with their last addresses."""
        return [MemberInfo(node, name_in(node), move.rest, move.raft) for node, move in self._peers.items()]

    def is_left_behind(self, seen: Sighting) -> bool:
        """Whether the node ``seen`` in gossip is running on an outdated copy of a member's data directory.

        That is a copy which stayed behind when the member moved to a new address.
        """
        last = self._peers.get(seen.member.identity)
        return last is not None and last.supersedes(seen.member.raft, seen.moves)

    def follow(self, rows: Iterable[MemberInfo], seen: Iterable[Sighting]) -> None:
        """Record the members' changes of address, once the cluster has accepted them.

        ``rows`` is the replicated member list, and ``seen`` is what gossip reports. ``rows`` must be up to date. While
        the log is being replayed after a restart, it may still have addresses from before a change that is already
        recorded.
        """
        by_addresses = {each.member: each for each in seen}
        peers = {}
        for row in rows:
            if row.identity == self._me.identity:
                continue
            if count := self._count_of(row, by_addresses.get(row)):
                peers[row.identity] = Move(row.rest, row.raft, count)
        if peers != self._peers:
            self._peers = peers
            self.on_change()

    def _count_of(self, row: MemberInfo, seen: Sighting | None) -> int:
        if seen is not None and seen.moves is not None:
            return seen.moves
        last = self._peers.get(row.identity)
        if last is None:
            return 0
        has_moved_uncounted = seen is not None and row.raft != last.raft  # Its next count may then be too low.
        return 0 if has_moved_uncounted else last.count

    def recover_own_count(self, recorded: Iterable[Move]) -> None:
        """Restore this node's count of its own address changes, after the file with that count was lost.

        ``recorded`` is this node's last change of address as each peer has recorded it. Call this only once the cluster
        has accepted this node.
        """
        self.own_count = max((move.count_at(self._me.raft) for move in recorded), default=0)
        self.on_change()

    def encode(self) -> bytes:
        moves = self._all()
        return msgspec.json.format(msgspec.json.encode(_Stored(moves, _crc(moves))), indent=1)


def new_moves(me: MemberInfo) -> Moves:
    """Return the initial record of address changes for a node that starts with an empty data directory."""
    moves = Moves(me, {})
    moves.own_count = 0
    moves.is_saved = False
    return moves


def load_moves(directory: Path, me: MemberInfo) -> Moves:
    """Read the address changes that are recorded in ``moves.json``. If the file is missing or damaged, none
    are known.
    """
    path = directory / MOVES_FILE
    try:
        stored = msgspec.json.decode(path.read_bytes(), type=_Stored)
        if stored.crc != _crc(stored.moves):
            raise ValueError("its checksum is wrong")
    except FileNotFoundError:
        return Moves(me, {})
    except (OSError, ValueError) as error:
        log.warning("%s is unreadable, and is written anew. That does not affect the data: %s", path, error)
        return Moves(me, {})
    return Moves(me, stored.moves)


def save_own_move(directory: Path, moves: Moves, files: Files) -> None:
    """Save to disk how often this node's address has changed. This must happen before gossip announces that count.

    If saving fails, the node announces no count.
    """
    if moves.is_saved:
        return
    path = directory / MOVES_FILE
    try:
        replace_file(files, path, moves.encode())
    except OSError as error:
        log.warning("%s could not be written, so peers cannot tell this node from an old copy: %s", path, error)
        moves.own_count = None
