"""The header ``X-DKV-Mark``, which tells the cluster whether it can still recognize a retried write as a duplicate.

Each reply has a mark, a number that grows with the log's clock. A client takes its newest mark when a call begins, and
sends it with every attempt of that call. ``dkv.kv.idempotency`` has the rule that uses it.
"""

from __future__ import annotations

from typing import Final

HEADER: Final = "X-DKV-Mark"

EARLIEST: Final = 0
"""The mark of a cluster below feature level 6, where marks have no effect, and of a client that has seen none. From
level 6 on it counts as too old, so an attempt with it can only fetch an earlier attempt's answer.
"""

DIGITS_MAX: Final = 18
"""The most digits of a mark, so that it fits the 64 bits that the log has for it."""


def parse(text: str) -> int | None:
    """Return the mark in a header, or None if it is invalid."""
    return int(text) if text.isascii() and text.isdigit() and len(text) <= DIGITS_MAX else None
