"""The member directory, which maps each member's identity to its name and its REST and Raft addresses.

The member list is replicated in the key-value store, as one internal key (*system row*) ``member/<identity>`` for each
member. A node that has just started needs addresses before it can fetch the current rows. So until it has caught up, it
also uses gossip and *hints*, the members that it knew when it last ran (``members.json``). Once it has caught up, the
rows alone decide which members exist.

Invariant: a member's address comes from the first of these sources that has it:

- gossip, if the member is alive there;
- the member's last recorded change of address (``dkv.cluster.moves``), but only until this node has caught up, because
  its row may be older than that change;
- the member's row;
- a hint.
"""

import zlib
from collections.abc import Iterable, Mapping, Sequence
from functools import lru_cache
from pathlib import Path

import msgspec

from dkv.errors import BadRequest, LeaderHint, StartupError
from dkv.kv.commands import SYSTEM_PREFIX, Row
from dkv.protocol.addresses import parse_address
from dkv.raft.configuration import NODE_ID
from dkv.runtime.background_file import BackgroundFile
from dkv.runtime.files import Files, replace_file


class MemberInfo(msgspec.Struct, frozen=True):
    """One member. ``identity`` is ``name.incarnation`` (``n1.3f9a2c1b``); ``rest`` and ``raft`` are ``host:port``."""

    identity: str
    name: str
    rest: str
    raft: str


class JoinRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of ``POST /join``: the joining node's ``MemberInfo`` fields, and its version of dkv."""

    identity: str
    name: str
    rest: str
    raft: str
    version: str


class JoinAnswer(msgspec.Struct, frozen=True):
    """The answer to a join: the cluster's id, the identities of its founder and leader, and its feature level."""

    cluster: str
    founder: str
    leader: str | None = None
    feature_level: int = 1


def recall_targets(path: Path, targets: Sequence[str], files: Files) -> tuple[str, ...]:
    """Return the addresses of the nodes to join, and remember them in the file ``path``.

    ``targets`` comes from ``--join``. If it is empty, the addresses saved by an earlier start are returned. So a node
    that was once told to join never creates a new cluster, even if it is restarted without the flag before it was
    admitted. Raises ``StartupError`` if the file cannot be written or read.
    """
    try:
        if targets:
            replace_file(files, path, msgspec.json.encode(targets))
        elif path.exists():
            return tuple(str(parse_address(each)) for each in msgspec.json.decode(path.read_bytes(), type=list[str]))
        return tuple(targets)
    except OSError as error:
        raise StartupError(f"{path}: {error.strerror}.") from None
    except (msgspec.DecodeError, ValueError) as error:
        raise StartupError(
            f"{path} has no readable list of members to join: {error}. Delete it and name a member in --join."
        ) from None


KEY_PREFIX = SYSTEM_PREFIX + "member/"


def key_of(identity: str) -> str:
    """Return the key of a member's directory row."""
    return KEY_PREFIX + identity


def encode(member: MemberInfo) -> str:
    """Return the value of a member's directory row, as JSON."""
    return msgspec.json.encode(member).decode()


def members_in(rows: Mapping[str, Row]) -> list[MemberInfo]:
    """Return the members among the system rows."""
    return [
        msgspec.json.decode(row.value, type=MemberInfo)
        for key, row in sorted(rows.items())
        if key.startswith(KEY_PREFIX)
    ]


class Directory:
    """The members as this node knows them, itself included."""

    def __init__(self, me: MemberInfo, hints: Iterable[MemberInfo] = (), moved: Iterable[MemberInfo] = ()) -> None:
        self.me = me
        self._moved = {member.identity: member for member in moved}
        self._hints = {member.identity: member for member in hints}
        self._heard: dict[str, MemberInfo] = {}
        self._rows: dict[str, MemberInfo] = {}
        self._leaders: dict[str, LeaderHint] = {}
        self._complete = False

    def follow(self, members: Iterable[MemberInfo], *, complete: bool) -> None:
        """Set the members from the replicated member list. ``complete`` says that this node has caught up since it
        started.
        """
        self._rows = {member.identity: member for member in members}
        self._complete = self._complete or complete
        if complete:
            self._moved = {}
        self._leaders.clear()

    @property
    def is_complete(self) -> bool:
        """Whether this node has caught up with the Raft log since it started.

        From then on its replicated member list can be trusted, and is no older than the lists that earlier runs saved
        to local files.
        """
        return self._complete

    def hear(self, alive: Iterable[MemberInfo]) -> bool:
        """Record which of the cluster's members are alive in gossip, and return whether anything has changed."""
        heard = {member.identity: member for member in alive if member.identity != self.me.identity}
        if heard == self._heard:
            return False
        self._heard = heard
        self._hints |= heard  # Keep their addresses in case gossip loses them again.
        self._leaders.clear()
        return True

    def members(self) -> list[MemberInfo]:
        """Return all known members, sorted by identity."""
        known = self._rows if self._complete else {**self._hints, **self._heard, **self._rows}
        newer = self._moved | self._heard
        return [newer.get(identity, known[identity]) for identity in sorted(known)]

    def row(self, identity: str) -> MemberInfo | None:
        """Return the replicated row of ``identity``, if there is one."""
        return self._rows.get(identity)

    def find(self, identity: str) -> MemberInfo | None:
        if identity == self.me.identity:
            return self.me
        row = self._rows.get(identity)
        if row is None and self._complete:
            return None
        return self._heard.get(identity) or self._moved.get(identity) or row or self._hints.get(identity)

    def named(self, name: str) -> list[MemberInfo]:
        """Return the members with this name.

        There can be several: a node that lost its data rejoins under a new identity, and its old one stays listed for a
        while.
        """
        return [member for member in self.members() if member.name == name]

    def hint(self, identity: str | None) -> LeaderHint | None:
        """Return the name and REST address of the leader ``identity``, for redirects.

        The result is cached, because every reply needs it. If this node lags, its member list may not have the leader
        yet. The address then comes from gossip.
        """
        if identity is None:
            return None
        hint = self._leaders.get(identity)
        if hint is None and (member := self.find(identity) or self._heard.get(identity)) is not None:
            hint = self._leaders[identity] = LeaderHint(member.name, member.rest)
        return hint


def name_in(identity: str) -> str:
    """Return the name in an identity: ``n1`` for ``n1.3f9a2c1b``."""
    return identity.rpartition(".")[0] or identity


@lru_cache(maxsize=1024)  # Gossip's members are read several times a second, and seldom change.
def checked(member: MemberInfo) -> MemberInfo:
    """Return ``member`` if its identity and addresses are valid. Raises ``BadRequest``."""
    if not NODE_ID.fullmatch(member.identity) or name_in(member.identity) != member.name:
        raise BadRequest(
            f"{member.identity!r} is not an identity of {member.name!r}: expected NAME.INCARNATION, a name of 1 to 64 "
            "letters, digits, '_' or '-' and the incarnation of 8 hexadecimal digits."
        )
    for address in (member.rest, member.raft):
        try:
            if not parse_address(address).port:
                raise BadRequest(f"{address!r} has port 0: others could not dial it.")
        except ValueError as error:
            raise BadRequest(str(error)) from None
    return member


class _Hint(MemberInfo, frozen=True):
    """One member as it is saved in ``members.json``.

    ``crc`` is the entry's checksum. Older versions of dkv do not write it, and ignore it when reading.
    """

    crc: int | None = None


def _crc(member: MemberInfo) -> int:
    return zlib.crc32(msgspec.json.encode([member.identity, member.name, member.rest, member.raft]))


def load_hints(path: Path) -> list[MemberInfo]:
    """Read the members that an earlier run saved in ``members.json``.

    Damaged entries are skipped, so that no wrong address is contacted.
    """
    try:
        hints = msgspec.json.decode(path.read_bytes(), type=list[_Hint])
    except OSError, msgspec.DecodeError, UnicodeDecodeError:
        return []
    whole = [each for each in hints if each.crc in (None, _crc(each))]
    return [MemberInfo(each.identity, each.name, each.rest, each.raft) for each in whole]


class HintsFile(BackgroundFile):
    """Writes ``members.json`` in the background."""

    def remember(self, members: list[MemberInfo]) -> None:
        if members:  # A founder that has not written its own row yet sees no members. Keep the file's entry for it.
            self.replace(encode_hints(members))


def encode_hints(members: Iterable[MemberInfo]) -> bytes:
    hints = [_Hint(each.identity, each.name, each.rest, each.raft, _crc(each)) for each in members]
    return msgspec.json.format(msgspec.json.encode(hints), indent=1)
