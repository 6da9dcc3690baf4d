"""Who a node is, as its own disk has it: cluster, name, incarnation, and the founder with whom every log begins.

Invariant: drawn once, for an empty directory; a wiped directory means another incarnation, so that no identity ever
votes twice in a term.

The id of a cluster that began with another's data says so: ``OWN-from-MARK`` was restored, and ``OWN-after-MARK-…`` was
recovered and replaces the clusters of these marks. A mark is the last eight digits of a cluster's own part. Whoever
joins thus inherits the lineage, and a handshake that proves the id proves the lineage with it.
"""

from __future__ import annotations

import re
import secrets
import shlex

import msgspec

from dkv.errors import StartupError

FORMAT = 1

_TIME_DIGITS, _CHANCE_BYTES = 12, 4
"""A cluster's id is the time of its founding and some chance, as in a UUID of version 7; so in gossip, on links and in
replies of all versions it says which of two clusters is the older one. Before, ids were 16 digits of chance."""

_TIMED = re.compile(rf"[0-9a-f]{{{_TIME_DIGITS + 2 * _CHANCE_BYTES}}}")

_RESTORED, _RECOVERED = "-from-", "-after-"

REPLACED_MAX = 4
"""So many recoveries in a row an id remembers. It stands in gossip's tags, which have 512 bytes in all."""

_SUCCESSOR = re.compile(rf"{_TIMED.pattern}{_RECOVERED}[0-9a-f-]{{8,100}}")


class Identity(msgspec.Struct, frozen=True, kw_only=True):
    """Written before the first log entry, never changed but for ``alone`` and ``replaced_by``."""

    cluster: str
    name: str
    identity: str
    founder: str
    format: int = FORMAT
    alone: bool = False
    """This node founded the cluster and has never let anybody in. Directories of older versions do not say so."""
    replaced_by: str = ""
    """The cluster that took the place of this one."""

    @property
    def origin(self) -> str:
        """The mark of the cluster with whose data this one began. It is empty for one that began without data."""
        return next(iter(_marks(self.cluster, _RESTORED) + _marks(self.cluster, _RECOVERED)), "")


def draw(name: str) -> str:
    """A new incarnation of ``name``: ``n1.3f9a2c1b``."""
    return f"{name}.{secrets.token_hex(4)}"


def founding(name: str, identity: str, wall_ms: int) -> Identity:
    """The first node of a new cluster, which is founded at ``wall_ms`` (since the epoch)."""
    return Identity(cluster=_draw_cluster(wall_ms), name=name, identity=identity, founder=identity, alone=True)


def restoring(name: str, origin: str, wall_ms: int) -> Identity:
    """The first node of a cluster that has a copy of the data of ``origin``, and may run beside it."""
    return _heir(name, _draw_cluster(wall_ms) + _RESTORED + _mark(origin))


def recovering(name: str, former: str, wall_ms: int) -> Identity:
    """The first node of a cluster that replaces ``former``, and those that ``former`` replaced."""
    marks = [_mark(former), *_marks(former, _RECOVERED)][:REPLACED_MAX]
    return _heir(name, _draw_cluster(wall_ms) + _RECOVERED + "-".join(marks))


def _heir(name: str, cluster: str) -> Identity:
    # It is not ``alone``, or it would give way to an older cluster that lists a member of its name and address.
    identity = draw(name)
    return Identity(cluster=cluster, name=name, identity=identity, founder=identity)


def _draw_cluster(wall_ms: int) -> str:
    return f"{wall_ms:0{_TIME_DIGITS}x}{secrets.token_hex(_CHANCE_BYTES)}"


def is_recovered(cluster: str) -> bool:
    """Whether ``cluster`` replaces any other."""
    return _SUCCESSOR.fullmatch(cluster) is not None


def replaces(cluster: str, other: str) -> bool:
    """Whether ``cluster`` was recovered from ``other``, at once or by way of others. ``cluster`` may be any text."""
    return is_recovered(cluster) and _mark(other) in _marks(cluster, _RECOVERED)


def own_part(cluster: str) -> str:
    """The id without its lineage, which is unique by itself."""
    return cluster.partition("-")[0]


def _mark(cluster: str) -> str:
    return own_part(cluster)[-2 * _CHANCE_BYTES :]


def _marks(cluster: str, kind: str) -> list[str]:
    marks = cluster.partition(kind)[2]
    return marks.split("-") if marks else []


def is_older(cluster: str, other: str) -> bool:
    """Whether ``cluster`` was founded before ``other``, by their ids. Ids of older versions tell no time: they count as
    older than any that does, and among each other neither is."""
    return _founded_ms(cluster) < _founded_ms(other)


def _founded_ms(cluster: str) -> int:
    return int(cluster[:_TIME_DIGITS], 16) if _TIMED.fullmatch(own_part(cluster)) else 0


def encode(identity: Identity) -> bytes:
    return msgspec.json.encode(identity)


def read(stored: bytes, directory: object) -> Identity:
    """What ``encode`` wrote. Raises ``StartupError``."""
    try:
        identity = msgspec.json.decode(stored, type=Identity)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise StartupError(f"{directory}: the node's identity cannot be read ({error}).") from None
    if identity.format > FORMAT:
        raise StartupError(
            f"{directory} was written by a newer dkv (format {identity.format}, this one knows {FORMAT}): "
            "start the newer version again."
        )
    return identity


def decode(stored: bytes, name: str, directory: object) -> Identity:
    """As ``read``, and raises ``StartupError`` too unless a node called ``name`` may run with it."""
    identity = read(stored, directory)
    if identity.name != name:
        raise StartupError(
            f"{directory} belongs to node {identity.name}, not to {name}; nothing was changed. For a new node {name}, "
            f"give an empty --data-dir and --join. Never start a copy of this directory as {identity.name}: it would "
            f"vote in that node's place with old data. Only if this is the directory that {identity.name} itself used "
            "last, correct --id."
        )
    if identity.replaced_by:
        raise StartupError(why_replaced(identity, directory))
    return identity


def why_replaced(identity: Identity, directory: object) -> str:
    """For the operator of a node that has stopped for good."""
    return (
        f"{directory} belongs to cluster {identity.cluster}, which dkv recover has replaced by {identity.replaced_by}. "
        "To join that one, start this node with --join and an empty --data-dir. Its data are kept; to read them: "
        f"dkv restore {shlex.quote(str(directory))} --data-dir NEW_DIR"
    )
