"""The list of the old cluster's members that ``dkv recover`` did not take into the new cluster.

It is stored in a system row (an internal key of the replicated store), so every node of the new cluster knows it.
"""

from collections.abc import Iterable, Mapping
from typing import Final

import msgspec

from dkv.kv.commands import SYSTEM_PREFIX, Row

KEY: Final = SYSTEM_PREFIX + "lost-members"


class Lost(msgspec.Struct, frozen=True):
    """A member that ``dkv recover`` left out when it replaced the old ``cluster``.

    It has the member's last Raft address, and the wall-clock time of the recovery.
    """

    cluster: str
    identity: str
    raft: str
    since_ms: int


def encode(lost: Iterable[Lost]) -> str:
    """Encode the list of members that a recovery has left out, as the value of its internal key in the store."""
    return msgspec.json.encode(list(lost)).decode()


def lost_in(system: Mapping[str, Row]) -> list[Lost]:
    """Return the old members that ``dkv recover`` left out, read from the store's internal keys ``system``.

    The list is empty for a cluster that was never recovered.
    """
    row = system.get(KEY)
    return [] if row is None else msgspec.json.decode(row.value, type=list[Lost])
