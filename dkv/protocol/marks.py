"""The header ``X-DKV-Mark``, by which the cluster knows whether it can still judge an attempt of a write. Pure.

Each reply has a mark, a number that grows with the log's clock. A client takes the newest one when a call begins, and
sends it with every attempt of that call. The rule that judges it is in ``dkv.kv.idempotency``.
"""

from __future__ import annotations

from typing import Final

HEADER: Final = "X-DKV-Mark"

EARLIEST: Final = 0
"""The mark of a cluster below feature level 6, and of a client that has heard none. Below that level it has no effect.
From then on it is older than anything that the cluster can judge, so such an attempt only fetches an earlier answer."""

DIGITS_MAX: Final = 18
"""So that a mark fits the 64 bits of the log."""


def parse(text: str) -> int | None:
    """None for text that is no mark."""
    return int(text) if text.isascii() and text.isdigit() and len(text) <= DIGITS_MAX else None
