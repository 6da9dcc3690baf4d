"""The header ``X-DKV-Mark``, which prevents a late retry of a write from being applied twice.

The cluster detects retries by their idempotency id, but it forgets old ids. The header dates a call, so that the
cluster can tell whether the call's id may be among the forgotten ones.

Each reply carries a *mark*, a number that grows with the time recorded in the Raft log. When a call begins, the client
takes the newest mark that it has seen, and sends it with every attempt of the call. If the call's id is unknown, and
the cluster has forgotten any id with the same or a later mark, the attempt is refused (``dkv.kv.idempotency``).
"""

from typing import Final

HEADER: Final = "X-DKV-Mark"

EARLIEST: Final = 0
"""The oldest possible value of the ``X-DKV-Mark`` header, which gives the time at which a client's call began.

A client sends this value until it has received a real mark in a reply. A cluster below feature level 6 sends it in its
replies, and ignores marks. From level 6 on, this value always counts as too old: an attempt that carries it is never
applied, and can only fetch the stored result of an earlier attempt.
"""

DIGITS_MAX: Final = 18
"""The maximum number of digits in an ``X-DKV-Mark`` header, so that its value fits into 64 bits in a log entry."""


def parse(text: str) -> int | None:
    """Parse the value of an ``X-DKV-Mark`` header as a number. Return None if it is invalid."""
    return int(text) if text.isascii() and text.isdigit() and len(text) <= DIGITS_MAX else None
