"""Feature levels: which kinds of log entries and checkpoints a cluster may use, because all its members can read them.

A node that meets an unknown entry must stop, since skipping the entry would give it another state than the others. So a
new kind is used only from a certain *feature level* on. The level is stored in a system row (one of dkv's own keys),
which the leader writes once every member supports it (``dkv.cluster.upgrade``). It never falls.

Invariant: only a node that has applied the row proposes what the level allows. So every node that reads such an entry
has read the row before it.

- Level 2: transactions, locks, renewals of keys, deletions of prefixes, bytes as values, the revision at which a key
  was created, and the checkpoints that hold these.
- Level 3: several groups. This level is set only when a cluster below level 4 is sharded.
- Level 4: every node keeps its log in a journal and segments, in which damage is noticed, and the members compare their
  digests. It includes level 3, whether the cluster is sharded or not.
- Level 5: idempotency ids belong to the access token that sent them (``idempotency``); a lock can be revoked, and a
  waiter has to claim the lock that is passed on to it (``locks``); the sharding settings may ask for one group per
  node.
- Level 6: a write may carry a mark of when its call began (``idempotency``), and the ids of a batch are packed
  (``id_runs``); segments of the log have a new layout. Nodes that support it tell each other their delays
  (``dkv.leadership.slowness``), also while the cluster is at a lower level.
- Level 7: a get may have an idempotency id, so that a repeated batch does not read again; asking again for a lock
  never shortens it (``locks``); increments, and sets that keep the time to live. Groups count keys and list folders for
  each other. A node gives the writes that it forwards transient ids (``idempotency``).
- Level 8: the history of kept keys (``versions``). This level is set only when a prefix is first kept.
- Level 9: a set that leaves a kept key's value as it is records no version (``SparseNote``). This level is set only
  when a rule of the history is made or repeated.

Only the home group (group 1) stores the level. A request for another group is checked against home's level, by the node
that takes it from the client.
"""

import re
from collections.abc import Mapping, Sequence
from typing import Final

from dkv import FEATURE_LEVEL
from dkv.errors import UpgradePending
from dkv.kv.commands import SYSTEM_PREFIX, Command, Op, Row
from dkv.kv.properties import PROPERTIES, Subject
from dkv.kv.transactions import commands_in

KEY: Final = SYSTEM_PREFIX + "feature-level"
"""The internal key that stores the cluster's feature level. Its value is the level in decimal digits."""

FIRST: Final = 1
TRANSACTIONS: Final = 2
SHARDED: Final = 3
JOURNAL: Final = 4
SCOPED_IDS: Final = 5
REVOCABLE_LOCKS: Final = 5
GROUPS_PER_NODE: Final = 5
MARKED_CALLS: Final = 6
SLOWNESS_NOTICES: Final = 6
REMEMBERED_READS: Final = 7
LASTING_GRANTS: Final = 7
COUNTS_AND_FOLDERS: Final = 7
TRANSIENT_IDS: Final = 7
KEPT_HISTORY: Final = 8
SPARSE_HISTORY: Final = 9
LATEST: Final = FEATURE_LEVEL
"""The highest feature level that this version of dkv supports. It also supports all lower levels."""

USUAL: Final = TRANSIENT_IDS
"""The highest level to which a cluster upgrades by itself. It allows every kind of command in ``PROPERTIES``."""

AUTOMATIC: Final = (USUAL, MARKED_CALLS, SCOPED_IDS, JOURNAL, TRANSACTIONS)
"""The levels to which a cluster upgrades by itself, highest first."""

_SPOKEN_SINCE: Final = (
    ((0, 20), 9),
    ((0, 19), 8),
    ((0, 9), 7),
    ((0, 8), 6),
    ((0, 7), 5),
    ((0, 6), 4),
    ((0, 5), 3),
    ((0, 3), 2),
)
"""Pairs of a dkv version and the feature level that it introduced, newest first.

Nodes announce their version in gossip and when they join, so this table gives the level that each node supports.
"""

_VERSION: Final = re.compile(r"(\d{1,6})\.(\d{1,6})")


def numbers_of(version: str) -> tuple[int, int]:
    """Return the major and minor number of a dkv version. A version that cannot be parsed counts as 0.0."""
    match = _VERSION.match(version)
    return (0, 0) if match is None else (int(match[1]), int(match[2]))


def spoken_by(version: str) -> int:
    """Return the highest feature level that a node with this dkv version supports."""
    numbers = numbers_of(version)
    return next((level for since, level in _SPOKEN_SINCE if numbers >= since), FIRST)


def first_version(level: int) -> str:
    """Return the dkv version that introduced a feature level."""
    major, minor = next(since for since, spoken in _SPOKEN_SINCE if spoken == level)
    return f"{major}.{minor}"


def level_in(system: Mapping[str, Row]) -> int:
    """Read the cluster's feature level from its system rows."""
    row = system.get(KEY)
    return FIRST if row is None else int(row.value)


def unsharded(level: int) -> int:
    """Return the feature level for an unsharded cluster that is restored from the data of a cluster at ``level``.

    The level stays the same, except that ``SHARDED``, which only sharded clusters use, becomes ``TRANSACTIONS``.
    """
    return TRANSACTIONS if level == SHARDED else level


def needed_by(command: Command) -> int:
    """Return the lowest feature level that a cluster must have before this command may be written to its log."""
    row = PROPERTIES[command.op]
    if row.subject is Subject.TRANSACTION:
        return max([row.level, *map(needed_by, commands_in(command))])
    if command.op is Op.GET and command.id:
        return REMEMBERED_READS
    stores_bytes = row.subject is Subject.KEY and isinstance(command.value, bytes)
    return max(row.level, TRANSACTIONS) if stores_bytes else row.level


def require(commands: Sequence[Command], level: int) -> None:
    """Raise ``UpgradePending`` unless a cluster at ``level`` may propose all the commands."""
    require_level(max(map(needed_by, commands), default=FIRST), level)


def require_level(needed: int, level: int) -> None:
    """Raise ``UpgradePending`` if the cluster's ``level`` is below the ``needed`` one."""
    if needed > level:
        raise UpgradePending(
            f"This request needs dkv {first_version(needed)} at every member, and some member runs an older version. "
            "Nothing was changed; GET /status lists those members."
        )
