"""Tells a member's data directory from a copy that it left behind when it moved to another address.

Such a copy lacks the member's later votes and writes. If it boots while the member is down, it could form a majority
that loses acknowledged writes. So a data directory counts its *moves*, the changes of its Raft address, and gossip
carries the count. Each peer records the last move of every member in ``moves.json``.

Invariants: a node's count is on disk before it is announced. A peer records a move only once the member's row has the
new address, so a refused duplicate cannot lock out its original. From then on the peer follows that member to another
address only for a higher count. It never dials the copy, which therefore gets neither votes nor entries from it.

A node announces no count if its version is older than 0.17, or if its file is damaged. It is followed anywhere.
"""

from __future__ import annotations

import logging
import zlib
from collections.abc import Iterable, Mapping, Sequence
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
    """The last known move of each member that has moved, this node included. It does no I/O.

    ``own_count`` is the count that this node announces, or None if that is unknown.
    """

    def __init__(
        self, me: MemberInfo, hints: Sequence[MemberInfo] = (), stored: Mapping[str, Move] | None = None
    ) -> None:
        """``hints`` are the members of the last run. They have this node's former address if it has never moved."""
        self._me = me
        self._last = dict(stored or {})
        former = next((each for each in hints if each.identity == me.identity), me)
        last = self._last.get(me.identity, Move(former.rest, former.raft, 0))
        count = last.count if last.raft == me.raft else last.count + 1
        if count:
            self._last[me.identity] = Move(me.rest, me.raft, count)
        self.own_count: int | None = count
        self.is_saved = self._last == (stored or {})
        """Whether the file is up to date when the node starts."""

    def last_of(self, identity: str) -> Move | None:
        return self._last.get(identity)

    def moved_peers(self) -> list[MemberInfo]:
        """Return the other members that have moved, with their last addresses."""
        peers = {identity: move for identity, move in self._last.items() if identity != self._me.identity}
        return [MemberInfo(identity, name_in(identity), move.rest, move.raft) for identity, move in peers.items()]

    def is_left_behind(self, seen: Sighting) -> bool:
        """Whether the process that gossip reports runs on a data directory from before its member's last move."""
        last = self._last.get(seen.member.identity)
        return last is not None and last.supersedes(seen.member.raft, seen.moves)

    def follow(self, rows: Iterable[MemberInfo], seen: Iterable[Sighting]) -> bool:
        """Record the moves that the cluster has accepted, and return whether anything has changed.

        ``rows`` must be up to date. Rows that are replayed after a restart may be from before a recorded move.
        """
        counts = {each.member: each.moves for each in seen}
        last = {identity: move for identity, move in self._last.items() if identity == self._me.identity}
        for row in rows:
            if row.identity == self._me.identity:
                continue
            recorded = self._last.get(row.identity)
            count = counts.get(row, None if recorded is None else recorded.count)
            if count:
                last[row.identity] = Move(row.rest, row.raft, count)
        has_changed = last != self._last
        self._last = last
        return has_changed

    def encode(self) -> bytes:
        return msgspec.json.format(msgspec.json.encode(_Stored(self._last, _crc(self._last))), indent=1)


def load_moves(directory: Path, me: MemberInfo, hints: Sequence[MemberInfo]) -> Moves:
    """Read the moves that a data directory has recorded. Without the file, no member is known to have moved."""
    path = directory / MOVES_FILE
    try:
        stored = msgspec.json.decode(path.read_bytes(), type=_Stored)
        if stored.crc != _crc(stored.moves):
            raise ValueError("its checksum is wrong")
    except FileNotFoundError:
        return Moves(me, hints)
    except (OSError, ValueError) as error:
        log.warning("%s is unreadable, and is written anew. That does not affect the data: %s", path, error)
        moves = Moves(me, hints)
        moves.own_count = None
        moves.is_saved = False
        return moves
    return Moves(me, hints, stored.moves)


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
