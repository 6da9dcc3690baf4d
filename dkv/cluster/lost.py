"""The list of the old cluster's members that ``dkv recover`` did not take into the new cluster.

It is stored in a system row (an internal key of the replicated store), so every node of the new cluster knows it.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

import msgspec

from dkv.kv.commands import SYSTEM_PREFIX, Row

KEY: Final = SYSTEM_PREFIX + "lost-members"


class Lost(msgspec.Struct, frozen=True):
    """A member of the replaced ``cluster``, with its last Raft address and the wall-clock time of the recovery that
    dropped it.
    """

    cluster: str
    identity: str
    raft: str
    since_ms: int


def encode(lost: Iterable[Lost]) -> str:
    """Return the value of the system row."""
    return msgspec.json.encode(list(lost)).decode()


def lost_in(system: Mapping[str, Row]) -> list[Lost]:
    """Return the lost members from the system rows. The list is empty for a cluster that was never recovered."""
    row = system.get(KEY)
    return [] if row is None else msgspec.json.decode(row.value, type=list[Lost])
