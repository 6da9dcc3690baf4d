"""The members that a recovery left behind. They stand in a system row, so each member of the successor knows them."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

import msgspec

from dkv.kv.commands import SYSTEM_PREFIX, Row

KEY: Final = SYSTEM_PREFIX + "lost-members"


class Lost(msgspec.Struct, frozen=True):
    """A member of a replaced ``cluster``, its last Raft address, and when it was given up, by the wall clock."""

    cluster: str
    identity: str
    raft: str
    since_ms: int


def encode(lost: Iterable[Lost]) -> str:
    """The row's value."""
    return msgspec.json.encode(list(lost)).decode()


def lost_in(system: Mapping[str, Row]) -> list[Lost]:
    """Empty for a cluster that was never recovered."""
    row = system.get(KEY)
    return [] if row is None else msgspec.json.decode(row.value, type=list[Lost])
