"""The rules for enabling new features in a cluster once all its members run a newer version.

The *feature level* (``dkv.kv.features``) says which kinds of log entries and files all members can read. The leader
raises it when every member and voter is alive in gossip and supports the new level. A dead member holds the level back,
since it may come back with any version.

Once the level is raised, older versions are locked out. They are not admitted to the cluster, and each node raises the
format number of its log, so that they cannot open it.

Nodes work together with those of the previous release only (``OLDEST_PEER``). The leader admits no older node, and a
node does not start beside an older member. A running node never stops for one, or a single old node could end them all.
"""

from collections.abc import Callable, Iterable, Mapping
from typing import Protocol

import dkv
from dkv.cluster.discovery import Sighting
from dkv.directory import name_in
from dkv.errors import MembershipRefused, StartupError
from dkv.kv import features
from dkv.raft.contracts import DiskFull, NodeId

OLDEST_PEER = "0.19"
"""The oldest version whose nodes may be in one cluster with this version."""

RETRY_TURNS = 12
"""The delay before retrying an upgrade of the log's file format that failed on a full disk.

It is counted in calls of ``FileFormat.follow``, and is about a second.
"""


def lagging(
    me: NodeId, members: Iterable[NodeId], sightings: Iterable[Sighting], level: int = features.USUAL
) -> Mapping[str, str]:
    """Return the members that keep the cluster from enabling the features of ``level``, each with the reason.

    The keys are member names. A member is listed unless gossip shows that it is alive and runs a version that supports
    the level.
    """
    alive = {seen.member.identity: seen for seen in sightings if seen.is_alive}
    found: dict[str, str] = {}
    for member in sorted(set(members) - {me}):
        seen = alive.get(member)
        if seen is None:
            found[name_in(member)] = "gossip does not report it as alive, so its version is unknown"
        elif features.spoken_by(seen.version) < level:
            found[name_in(member)] = f"it runs version {seen.version or 'unknown'}"
    return found


def check_version(name: str, version: str, level: int) -> None:
    """Raise ``MembershipRefused`` unless a node of ``version`` may join a cluster of feature level ``level``."""
    if _is_too_old(version):
        raise MembershipRefused(
            f"{name} runs dkv {version[:40]}, and this cluster admits only {OLDEST_PEER} or later. Nothing was "
            f"changed; upgrade {name} to {OLDEST_PEER}, or start it with the version that the members run."
        )
    if features.spoken_by(version) < level:
        raise MembershipRefused(
            f"{name} runs dkv {version[:40]}, which is too old for this cluster's data (feature level {level}). "
            "Nothing was changed; start it with the version that the members run."
        )


def check_peers(peers: Iterable[Sighting]) -> None:
    """Raise ``StartupError`` if one of the starting node's ``peers`` is alive and runs a version that is too old."""
    for peer in peers:
        if peer.is_alive and _is_too_old(peer.version):
            raise StartupError(
                f"{peer.member.name} runs dkv {peer.version[:40]}, and dkv {dkv.__version__} works only with "
                f"{OLDEST_PEER} or later. No data is lost. Upgrade every node to {OLDEST_PEER} first, and then to "
                f"{dkv.__version__}."
            )


def _is_too_old(version: str) -> bool:
    return features.numbers_of(version) < features.numbers_of(OLDEST_PEER)


class Machine(Protocol):
    """The part of the state machine that ``FileFormat`` reads."""

    @property
    def feature_level(self) -> int: ...


class FileFormat:
    """Upgrades the format number of the node's log when the cluster enables new features.

    Older versions of dkv then refuse to open the log. The Raft loop calls ``follow`` regularly.
    """

    def __init__(
        self,
        machine: Callable[[], Machine],
        raise_format: Callable[[int], None],
        background: Callable[[Callable[[], None], Callable[[object], None]], None],
    ) -> None:
        """``raise_format`` may wait for the disk, so it runs through ``background`` (see ``dkv.raft.host.Host``)."""
        self._machine = machine
        self._raise_format = raise_format
        self._background = background
        self._level = features.FIRST
        self._pause_turns = 0
        self._writing = False

    def follow(self) -> None:
        level = self._machine().feature_level
        if level <= self._level or self._writing:
            return
        if self._pause_turns:
            self._pause_turns -= 1
            return
        self._writing = True
        self._background(lambda: self._raise_format(level), lambda outcome: self._raised(level, outcome))

    def _raised(self, level: int, outcome: object) -> None:
        self._writing = False
        if isinstance(outcome, DiskFull):
            self._pause_turns = RETRY_TURNS
        elif isinstance(outcome, BaseException):
            raise outcome
        else:
            self._level = level
