"""The header ``X-DKV-Mark``, which lets the cluster tell whether it can still detect a retried write as a duplicate.

Each reply carries a *mark*, a number that grows with the time recorded in the Raft log. When a call begins, the client
takes the newest mark that it has seen, and sends that mark with every attempt of the call. If the cluster does not know
the call's idempotency id, and has forgotten any id with the same or a later mark, it refuses the attempt rather than
risk applying the write twice (``dkv.kv.idempotency``).
"""

from __future__ import annotations

from typing import Final

HEADER: Final = "X-DKV-Mark"

EARLIEST: Final = 0
"""The oldest possible value of the ``X-DKV-Mark`` header, the timestamp that dates a client's call.

A cluster below feature level 6, where marks have no effect, sends this value. So does a client that has not received a
mark yet. From level 6 on it counts as too old: an attempt with this mark is never applied, and can only fetch the
stored result of an earlier attempt.
"""

DIGITS_MAX: Final = 18
"""The maximum number of digits in a mark, so that it fits into the 64 bits that a log entry has for it."""


def parse(text: str) -> int | None:
    """Return the mark in a header, or None if it is invalid."""
    return int(text) if text.isascii() and text.isdigit() and len(text) <= DIGITS_MAX else None
