"""How the answers to idempotency ids are stored. ``answered`` keeps them."""

from __future__ import annotations

import msgspec

from dkv.kv.commands import Id, Result


class Answer(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What a command with this id did (``commands.fingerprint``) and how it ended."""

    id: Id
    fingerprint: bytes
    result: Result


class Group(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Ids of the entry at ``index``, first used when the state's clock stood at ``time_ms``."""

    index: int
    time_ms: int
    answers: list[Answer]
