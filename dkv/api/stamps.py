"""The *stamp* that a node adds to a write which it forwards, so that it can safely resend the write. Does no I/O.

A stamp has two parts. One is an idempotency id for the commands that the client sent without an id. The other is a
*mark*, a cluster timestamp by which the cluster can tell a new id from one that it has forgotten
(``dkv.kv.idempotency``). The stamp travels in the header ``X-DKV-Stamp``, so the body stays as the client sent it.
Every attempt has the same stamp.

A command that already has the client's own id keeps that id. The mark then protects only against this node's retries,
and not against attempts that the client made earlier.
"""

import re
from collections.abc import Sequence
from typing import Final

from dkv.errors import BadRequest
from dkv.kv.commands import Command, Id, MarkedId, text_of
from dkv.kv.idempotency import TRANSIENT

ID_BYTES: Final = 12
"""The number of random bytes in a stamp's id. It is enough that ids never collide and cannot be guessed."""

_HEADER: Final = re.compile(r"([0-9a-f]{24}) ([0-9]{1,18}) ([0-9]{1,9})")


class Stamp:
    """What a node adds to a write that it forwards, to make resending safe: an idempotency id and a timestamp
    (``mark``).

    ``age_s`` is how long the request had been at the forwarding node when this attempt was sent.
    """

    __slots__ = ("age_s", "id", "mark")

    def __init__(self, id: str, mark: int, age_s: float = 0.0) -> None:
        self.id = id
        self.mark = mark
        self.age_s = age_s

    def header(self, age_s: float) -> str:
        return f"{self.id} {self.mark} {int(age_s * 1000)}"

    def on(self, commands: Sequence[Command], token_name: str) -> list[Command]:
        """Return the commands with this stamp's idempotency id and timestamp added, ready for the Raft log.

        A command that already has the client's own id keeps it. That id is paired with ``token_name``, the name of the
        client's access token, unless the name is empty.
        """
        stamped = []
        for place, each in enumerate(commands):
            id: Id = (TRANSIENT, self.id if len(commands) == 1 else f"{self.id}/{place}")
            if each.id:
                id = (token_name, text_of(each.id)) if token_name else text_of(each.id)
            stamped.append(Command(each.op, each.key, each.value, each.cas, each.ttl_ms, MarkedId(id, self.mark)))
        return stamped


def parse_stamp(header: str) -> Stamp:
    """Parse the header ``X-DKV-Stamp``. Raises ``BadRequest``."""
    found = _HEADER.fullmatch(header)
    if found is None:
        raise BadRequest("X-DKV-Stamp is reserved for requests between nodes. Nothing was done; send Idempotency-Key.")
    return Stamp(found[1], int(found[2]), int(found[3]) / 1000)
