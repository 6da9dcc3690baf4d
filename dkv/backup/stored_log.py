"""Reads the Raft log in a data directory that may be damaged, without changing anything.

The module ``stopped_node`` calls it. This module finds out which files belong to the node.
``dkv.raft.storage.file_remains`` and ``dkv.raft.storage.database_remains`` then put the entries together.

A log has one of two formats. The old format is the SQLite database ``log.db``. The new format is a *journal* with the
latest commits, plus *segment* files with older entries. There, ``log.db`` is only a *marker* that holds the node's
identity. A log in the new format has a random id, its *salt*. The salt is stored in each segment's manifest and mixed
into the journal's checksums, so it shows which files belong together.

Invariant: segments and journal records of another log are never used. Neither are those that this log wrote before
``dkv recover`` moved it to a new cluster. If the files do not show which of two logs is the node's, neither is used.
"""

import re
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Final, NamedTuple

from dkv.cluster import identity as identities
from dkv.cluster.identity import Identity
from dkv.errors import StartupError
from dkv.raft.contracts import GroupId, NodeId
from dkv.raft.options import JOURNAL_BYTES
from dkv.raft.storage import database_wal, file_remains, journal, log_database, segments
from dkv.raft.storage.database_remains import read_database
from dkv.raft.storage.journal import Record
from dkv.raft.storage.log_creation import NEW_JOURNAL
from dkv.raft.storage.log_database import DATABASE, WAL
from dkv.raft.storage.log_files import JOURNAL, SEGMENT, read_blocks
from dkv.raft.storage.salvage import LogRemains
from dkv.raft.storage.segments import Segment
from dkv.runtime.files import Files

_SEGMENT_NAME: Final = re.compile(rf"{SEGMENT}([1-9]\d*)")
_SALT: Final = re.compile(rb"\xa4salt\xcf(.{8})", re.DOTALL)
"""Finds the log's random id (its *salt*) in the raw MessagePack bytes of a damaged segment manifest.

A match can be verified, because the journal's checksums depend on the salt.
"""


class StoredLog(NamedTuple):
    """The readable remains of a node's log, by Raft group.

    ``knows_groups`` says that ``logs`` certainly includes every group. ``damage`` has a message for each problem found.
    """

    identity: Identity | None
    logs: dict[GroupId, LogRemains]
    knows_groups: bool
    damage: list[str]


def read_log(directory: Path, files: Files, members: Collection[NodeId]) -> StoredLog:
    """Read the log, whichever format it has. Raises ``StartupError``, ``DiskFull`` or ``OSError``.

    ``members`` are the identities in ``members.json``, if that file is there.
    """
    names = files.names(directory)
    database = read_blocks(files, directory / DATABASE)[0] or b""
    if log_database.is_marker(database):
        # The log's creation commits by writing the marker, and renames the new journal only afterwards. After a
        # crash in between, the journal still has its temporary name.
        name = NEW_JOURNAL if NEW_JOURNAL in names and JOURNAL not in names else JOURNAL
        return _LogFiles(directory, files, name).read(log_database.identity_in(database), members)
    found = read_database(database_wal.merge(database, read_blocks(files, directory / WAL)[0] or b""))
    identity = None if found.identity is None else identities.read(found.identity, directory)
    in_database = StoredLog(identity, found.logs, found.knows_groups, found.damage)
    if not any(name.startswith((JOURNAL, SEGMENT)) for name in names) or (found.logs and JOURNAL not in names):
        return in_database
    in_files = _LogFiles(directory, files, JOURNAL).read(found.identity, members)
    if not found.logs or identity is None:
        return in_files if in_files.identity is not None else in_database
    if in_files.identity is not None and in_files.identity.identity != identity.identity:
        raise _two_logs(directory, [DATABASE, JOURNAL])
    return in_files if in_files.logs else in_database


def _two_logs(directory: Path, names: Collection[str]) -> StartupError:
    return StartupError(
        f"{directory} has files of several logs ({', '.join(sorted(names))}), and it is unclear which log is its own. "
        "Move the other log's files away."
    )


class _LogFiles:
    """The journal and the segments in a directory, which may belong to different logs."""

    def __init__(self, directory: Path, files: Files, journal_name: str) -> None:
        self._directory = directory
        self._damage = list[str]()
        self._journal, self._unreadable = read_blocks(files, directory / journal_name)
        self._segments: dict[int, Segment] = {}
        self._lost: dict[int, bytes] = {}
        """The contents of the segments whose manifest is unreadable."""
        for number in sorted(int(name[1]) for name in map(_SEGMENT_NAME.fullmatch, files.names(directory)) if name):
            data = read_blocks(files, directory / f"{SEGMENT}{number}")[0] or b""
            segment = segments.decode_partly(data)
            if segment is not None and segment.manifest.number == number:
                self._segments[number] = segment
            else:
                self._lost[number] = data
            if number in self._lost or segments.checksum(data) is None:
                self._damage.append(f"{SEGMENT}{number} is damaged")

    def read(self, marked: bytes | None, members: Collection[NodeId]) -> StoredLog:
        """Select the files that belong to this node, and replay them. ``marked`` is the identity stored in
        ``log.db``.
        """
        identity = None if marked is None else identities.read(marked, self._directory)
        salt = self._own_salt(identity, marked, members)
        of_log = {number: each for number, each in self._segments.items() if each.manifest.salt == salt}
        self._damage += [
            f"{SEGMENT}{number} belongs to another log" for number in self._segments if number not in of_log
        ]
        if of_log:
            identity = self._owner(identity, max(of_log), members)
        if salt is None or identity is None:
            return StoredLog(identity, {}, False, [*self._damage, f"{JOURNAL} cannot be read without a whole segment"])
        own = {number: each for number, each in of_log.items() if self._identity_of(each).cluster == identity.cluster}
        data = self._journal_data(salt)
        records = journal.scan(data, salt)
        doubt = self._why_end_is_unproven(data, salt, records, of_log)
        if records and identities.is_recovered(identity.cluster):
            # Skip records left from before the recovery. They would be mistaken for the new cluster's, since the groups
            # of both clusters have the same numbers.
            first = min(own, default=max([records[-1].generation, *(number + 1 for number in of_log)]))
            records = [record for record in records if record.generation >= first]
        logs, knows_groups = file_remains.replay(own, records, is_end_proven=not doubt)
        self._note_losses(own, records, doubt)
        return StoredLog(identity, logs, knows_groups, self._damage)

    def _owner(self, marked: Identity | None, newest: int, members: Collection[NodeId]) -> Identity:
        """Decide which node the log belongs to, if its files disagree, and return that node's identity.

        ``marked`` is the identity in ``log.db``. It is compared with the identity in the segment number ``newest``, the
        newest readable one. If they differ because ``dkv recover`` has created a new cluster, the new cluster's
        identity wins. If they differ for another reason, the segment's identity is used if it is in ``members``.
        Otherwise ``StartupError`` is raised.
        """
        owner = self._identity_of(self._segments[newest])
        if marked is None or marked.cluster == owner.cluster or identities.replaces(owner.cluster, marked.cluster):
            return owner
        if identities.replaces(marked.cluster, owner.cluster):
            return marked
        if owner.identity in members:  # ``members.json`` confirms the segment, so the marker is the foreign file.
            return owner
        raise _two_logs(self._directory, [DATABASE, f"{SEGMENT}{newest}"])

    def _identity_of(self, segment: Segment) -> Identity:
        return identities.read(segment.manifest.identity, self._directory)

    def _own_salt(self, identity: Identity | None, marked: bytes | None, members: Collection[NodeId]) -> int | None:
        """Return the random id (*salt*) of the node's own log, or None if it cannot be found.

        The directory may have segment files of several logs, each with its own salt. A salt is a candidate if it
        matches the journal's checksums, or if its segments name the same node as ``log.db`` does. If there is no
        candidate and ``log.db`` names no node, the candidates are the salts whose segments name one of ``members``.
        Raises ``StartupError`` if several candidates remain.
        """
        names = {each.manifest.salt: f"{SEGMENT}{number}" for number, each in self._segments.items()}
        owners = {each.manifest.salt: self._identity_of(each).identity for each in self._segments.values()}
        guesses = {
            int.from_bytes(found[1])
            for data in self._lost.values()
            if marked is not None and marked in data and (found := _SALT.search(data[: segments.HEAD_BYTES]))
        }
        by_journal = {salt for salt in {*names, *guesses} if journal.scan(self._journal_data(salt), salt)}
        if guessed := by_journal & guesses:
            return min(guessed)
        by_marker = {salt for salt, owner in owners.items() if identity is not None and owner == identity.identity}
        candidates = (by_journal & by_marker) or (by_journal | by_marker)
        if not candidates and identity is None:
            candidates = {salt for salt, owner in owners.items() if not members or owner in members}
        if len(candidates) > 1:
            raise _two_logs(self._directory, [names[salt] for salt in candidates])
        return min(candidates, default=None)

    def _journal_data(self, salt: int) -> bytes:
        """Return the journal's bytes, cut or padded to its original size.

        Each record is stored twice, and the position of the second copy depends on that size.
        """
        sizes = (each.manifest.journal_bytes for each in self._segments.values() if each.manifest.salt == salt)
        size_bytes = next(sizes, JOURNAL_BYTES)
        return (self._journal or b"")[:size_bytes].ljust(size_bytes, b"\0")

    def _why_end_is_unproven(self, data: bytes, salt: int, records: list[Record], found: Mapping[int, Segment]) -> str:
        """Return why the log may have had more entries than can be read, or "" if it is certainly complete."""
        if self._journal is None:
            return "is missing"
        if len(self._journal) != len(data):
            return f"has {len(self._journal)} bytes instead of {len(data)}"
        if not records:
            return "has no record of this log"
        generation = max([records[-1].generation, *found])
        if max(self._lost, default=0) > generation:
            return f"ends before {SEGMENT}{max(self._lost)}"
        journaled = found[generation].manifest.journaled if generation in found else (0, 0)
        return journal.doubt_about_end(data, self._unreadable, salt, records, generation, journaled)

    def _note_losses(self, own: Mapping[int, Segment], records: list[Record], doubt: str) -> None:
        generation = max([*own, *(record.generation for record in records)], default=0)
        runs = own[max(own)].manifest.runs.values() if own else ()
        needed = {generation, *(run.segment for each in runs for run in each)} - {0}
        self._damage += [
            f"{SEGMENT}{number} is missing" for number in sorted(needed - self._segments.keys() - self._lost.keys())
        ]
        serials = [record.serial for record in records if record.generation == generation]
        if self._unreadable:
            self._damage.append(f"{JOURNAL} has blocks that the disk cannot read")
        if doubt:
            self._damage.append(f"{JOURNAL} {doubt}")
        elif serials != list(range(len(serials))):
            self._damage.append(f"{JOURNAL} has lost both copies of a record")
