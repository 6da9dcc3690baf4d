"""A node's identity as stored on its disk: its cluster, name and incarnation, and the cluster's founder.

The *incarnation* is the random suffix in an identity such as ``n1.3f9a2c1b``. Invariant: it is generated once, for an
empty data directory. A wiped node is thus a new voter, so no identity ever votes twice in a term.

If a cluster was created from another cluster's data, its id says so. Below, ``OWN`` is the new cluster's own unique id,
and ``SUFFIX`` is the last eight digits of the other cluster's:

- ``OWN-from-SUFFIX``: ``dkv restore`` copied the other cluster's data.
- ``OWN-after-SUFFIX-…``: ``dkv recover`` made this cluster, and it replaces the clusters with those suffixes.

Because this origin is part of the id, every joining node learns it, and the handshake that authenticates the id
authenticates the origin too.
"""

import re
import secrets
import shlex

import msgspec

from dkv.errors import StartupError

FORMAT = 1

_TIME_DIGITS = 12
_RANDOM_BYTES = 4
"""The format of a cluster id: its creation time in ms as ``_TIME_DIGITS`` hex digits, then ``_RANDOM_BYTES`` random
bytes.

That resembles a version 7 UUID. It lets nodes tell which of two clusters is older without any new field, since all
versions of dkv already pass the id on in gossip, on links and in replies. Ids made by old versions are 16 random
digits.
"""

_TIMED = re.compile(rf"[0-9a-f]{{{_TIME_DIGITS + 2 * _RANDOM_BYTES}}}")

_RESTORED = "-from-"
_RECOVERED = "-after-"

REPLACED_MAX = 4
"""How many replaced clusters the id of a recovered cluster lists. Each ``dkv recover`` adds one to the list.

The list is limited because the id is sent as a gossip tag, and all tags together must fit into 512 bytes.
"""

_SUCCESSOR = re.compile(rf"{_TIMED.pattern}{_RECOVERED}[0-9a-f-]{{8,100}}")


class Identity(msgspec.Struct, frozen=True, kw_only=True):
    """The stored identity of a node.

    It is written before the first log entry, and only ``alone`` and ``replaced_by`` ever change. ``founder`` is the
    cluster's first node, the only voter at the beginning of the log.
    """

    cluster: str
    name: str
    identity: str
    founder: str
    format: int = FORMAT
    alone: bool = False
    """Whether this node created the cluster and has never admitted another node.

    It is always False in a data directory that a version without this field has written.
    """
    replaced_by: str = ""
    """The id of the recovered cluster that has replaced this one, if any."""

    @property
    def origin(self) -> str:
        """The id suffix of the cluster from whose data this cluster was restored or recovered, or "" if it
        began empty.
        """
        return origin_of(self.cluster)

    @property
    def was_restored(self) -> bool:
        """Whether ``dkv restore`` made this node's directory."""
        return _RESTORED in self.cluster and self.identity == self.founder


def draw(name: str) -> str:
    """Return a new random incarnation of ``name``, such as ``n1.3f9a2c1b``."""
    return f"{name}.{secrets.token_hex(4)}"


def founding(name: str, identity: str, wall_ms: int) -> Identity:
    """Return the identity of the first node of a new cluster, founded at ``wall_ms`` (since the epoch)."""
    return Identity(cluster=_draw_cluster(wall_ms), name=name, identity=identity, founder=identity, alone=True)


def restoring(name: str, origin: str, wall_ms: int) -> Identity:
    """Return the identity for the first node of a new cluster that ``dkv restore`` creates.

    ``origin`` is the id of the cluster that the data came from. The new cluster does not replace it, so it may still be
    running.
    """
    return _first_node(name, _draw_cluster(wall_ms) + _RESTORED + _suffix(origin))


def recovering(name: str, former: str, wall_ms: int) -> Identity:
    """Return the identity for the first node of a new cluster that ``dkv recover`` creates.

    The new cluster replaces the cluster ``former``, and also any clusters that ``former`` had replaced.
    """
    suffixes = [_suffix(former), *_suffixes(former, _RECOVERED)][:REPLACED_MAX]
    return _first_node(name, _draw_cluster(wall_ms) + _RECOVERED + "-".join(suffixes))


def _first_node(name: str, cluster: str) -> Identity:
    # ``alone`` stays False. Otherwise the node would abandon this cluster for an older one that lists a member with its
    # name and address.
    identity = draw(name)
    return Identity(cluster=cluster, name=name, identity=identity, founder=identity)


def _draw_cluster(wall_ms: int) -> str:
    return f"{wall_ms:0{_TIME_DIGITS}x}{secrets.token_hex(_RANDOM_BYTES)}"


def is_recovered(cluster: str) -> bool:
    """Return whether the id ``cluster`` was made by ``dkv recover``, so that the cluster replaces another."""
    return _SUCCESSOR.fullmatch(cluster) is not None


def replaces(cluster: str, other: str) -> bool:
    """Whether ``cluster`` was recovered from ``other``, directly or indirectly. ``cluster`` need not be a valid id."""
    return is_recovered(cluster) and _suffix(other) in _suffixes(cluster, _RECOVERED)


def origin_of(cluster: str) -> str:
    """Return the id suffix of the cluster from whose data ``cluster`` was restored or recovered, or ""."""
    return next(iter(_suffixes(cluster, _RESTORED) + _suffixes(cluster, _RECOVERED)), "")


def is_origin_of(cluster: str, other: str) -> bool:
    """Whether the cluster ``other`` was restored or recovered from the data of ``cluster``."""
    return bool(cluster) and _suffix(cluster) == origin_of(other)


def own_part(cluster: str) -> str:
    """Return a cluster id without its ``-from-…`` or ``-after-…`` part. The result is unique by itself."""
    return cluster.partition("-")[0]


def _suffix(cluster: str) -> str:
    return own_part(cluster)[-2 * _RANDOM_BYTES :]


def _suffixes(cluster: str, kind: str) -> list[str]:
    suffixes = cluster.partition(kind)[2]
    return suffixes.split("-") if suffixes else []


def is_older(cluster: str, other: str) -> bool:
    """Whether ``cluster`` was founded before ``other``, judged by their ids.

    Ids of older versions hold no time. They count as older than any id that does, and as equal to each other.
    """
    return _founded_ms(cluster) < _founded_ms(other)


def _founded_ms(cluster: str) -> int:
    return int(cluster[:_TIME_DIGITS], 16) if _TIMED.fullmatch(own_part(cluster)) else 0


def encode(identity: Identity) -> bytes:
    return msgspec.json.encode(identity)


def read(stored: bytes, directory: object) -> Identity:
    """Decode what ``encode`` wrote. Raises ``StartupError``."""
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
    """Like ``read``, but also raises ``StartupError`` if the node is not ``name``, or its cluster was replaced."""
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
    """Return the message for the operator of a node whose cluster ``dkv recover`` has replaced."""
    return (
        f"{directory} belongs to cluster {identity.cluster}, which dkv recover has replaced by {identity.replaced_by}. "
        "To join that one, start this node with --join and an empty --data-dir. Its data are kept; to read them: "
        f"dkv restore {shlex.quote(str(directory))} --data-dir NEW_DIR"
    )
