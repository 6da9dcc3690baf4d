"""Tells a member's data directory from a copy that it left behind when it moved to another address.

Such a copy lacks the member's later votes and writes. If it boots while the member is down, it could form a majority
that loses acknowledged writes. So a data directory counts its *moves*, the changes of its Raft address, and gossip
carries the count. Each peer records the last move of every member in ``moves.json``.

Invariants: a node's count is on disk before it is announced. A peer records a move only once the member's row has the
new address, so a refused duplicate cannot lock out its original. From then on the peer follows that member to another
address only for a higher count. It never dials the copy, which therefore gets neither votes nor entries from it.

A node that announces no count is followed anywhere. Versions before 0.17 announce none. Nor does a node whose file is
missing or damaged, until the cluster has accepted it and its peers have told it the count.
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
    """The content of the file. It has a checksum, because a wrong count or address could lock a member out."""

    moves: dict[str, Move]
    crc: int


def _crc(moves: Mapping[str, Move]) -> int:
    return zlib.crc32(msgspec.json.encode(moves, order="sorted"))


class Moves:
    """The last known move of each member that has moved, and this node's own count. It does no I/O.

    ``on_change`` is called when the file is to be written anew.
    """

    def __init__(self, me: MemberInfo, stored: Mapping[str, Move]) -> None:
        """Count a move if this node's Raft address differs from the ``stored`` one."""
        self._me = me
        self._peers = {identity: move for identity, move in stored.items() if identity != me.identity}
        self.on_change: Callable[[], None] = lambda: None
        self.own_count: int | None = None
        """The count that this node announces, or None while it is unknown."""
        if (last := stored.get(me.identity)) is not None:
            self.own_count = last.count_at(me.raft)
        self.is_saved = self._all() == stored
        """Whether the file is up to date when the node starts."""

    def _all(self) -> dict[str, Move]:
        if self.own_count is None:
            return self._peers
        return self._peers | {self._me.identity: Move(self._me.rest, self._me.raft, self.own_count)}

    def last_of(self, identity: str) -> Move | None:
        """Return a member's last move, or None if it is not known to have moved."""
        last = self._all().get(identity)
        return last if last is not None and last.count else None

    def moved_peers(self) -> list[MemberInfo]:
        """Return the other members that have moved, with their last addresses."""
        return [MemberInfo(node, name_in(node), move.rest, move.raft) for node, move in self._peers.items()]

    def is_left_behind(self, seen: Sighting) -> bool:
        """Whether the process that gossip reports runs on a data directory from before its member's last move."""
        last = self._peers.get(seen.member.identity)
        return last is not None and last.supersedes(seen.member.raft, seen.moves)

    def follow(self, rows: Iterable[MemberInfo], seen: Iterable[Sighting]) -> None:
        """Record the moves that the cluster has accepted.

        ``rows`` must be up to date. Rows that are replayed after a restart may be from before a recorded move.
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
        """Take the unknown count from the peers' records of this node. Call once the cluster has accepted it."""
        self.own_count = max((move.count_at(self._me.raft) for move in recorded), default=0)
        self.on_change()

    def encode(self) -> bytes:
        moves = self._all()
        return msgspec.json.format(msgspec.json.encode(_Stored(moves, _crc(moves))), indent=1)


def new_moves(me: MemberInfo) -> Moves:
    """Return the moves of a node that starts with an empty data directory."""
    moves = Moves(me, {})
    moves.own_count = 0
    moves.is_saved = False
    return moves


def load_moves(directory: Path, me: MemberInfo) -> Moves:
    """Read the moves that a data directory has recorded. If the file is missing or damaged, none are known."""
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
    """Make this node's count durable, before it is announced. If that fails, the node announces none."""
    if moves.is_saved:
        return
    path = directory / MOVES_FILE
    try:
        replace_file(files, path, moves.encode())
    except OSError as error:
        log.warning("%s could not be written, so peers cannot tell this node from an old copy: %s", path, error)
        moves.own_count = None
