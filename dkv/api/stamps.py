"""The *stamp* that a node adds to a write which it forwards, so that it can safely resend the write. Does no I/O.

A stamp has an idempotency id for the commands that the caller sent without one. It also has a *mark*, a time on the
log's clock (``dkv.kv.idempotency``). The stamp travels in the header ``X-DKV-Stamp``, and the body stays as the caller
sent it. Every attempt has the same id and mark.

A command with the caller's own id keeps that id. The mark then protects only the node's retries: it says nothing about
attempts that the caller made earlier.
"""

from __future__ import annotations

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
    """The idempotency id and the mark (a time on the log's clock) that a node adds to a write which it forwards.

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
        """Return the commands with this stamp's id and mark added, as they go into the log.

        A command with the caller's own id keeps that id, qualified by ``token_name`` unless the name is empty.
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
