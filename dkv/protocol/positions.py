"""Compares the positions in two tokens of one cluster, for the client's mirrors and the node that serves them. Pure.

Tokens are opaque to programs. ``dkv.store.cursors`` writes them, and must keep the first three fields as they are.
"""

import math
from base64 import urlsafe_b64decode
from typing import Final

import msgspec


class _Start(msgspec.Struct, array_like=True):
    """The first fields of a token. A position is a Raft group, the revision of a log entry, and a place within it."""

    kind: int
    cluster: int
    positions: list[tuple[int, int, int]]


_decode: Final = msgspec.msgpack.Decoder(_Start).decode


def revisions_in(token: str) -> dict[int, int]:
    """Return the revision that ``token`` has for each Raft group, or nothing if it is no token."""
    try:
        start = _decode(urlsafe_b64decode(token + "=" * (-len(token) % 4)))
    except ValueError, RecursionError:
        return {}
    return {group: revision for group, revision, _ in start.positions if group}  # Group 0 is a flag.


def is_behind(token: str, other: str) -> bool:
    """Whether ``token`` is at an earlier log entry than ``other`` in any Raft group that both have."""
    own = revisions_in(token)
    others = revisions_in(other)
    return any(own[group] < others[group] for group in own.keys() & others.keys())


def entries_until(token: str, goal: str) -> float:
    """Return how many log entries lie between ``token`` and ``goal``, in the Raft groups where ``goal`` is ahead.

    So 0 means that a watch at ``token`` has had every change up to ``goal``. That needs a ``token`` from the end of a
    batch, after which the log entry has no further change for that watch. The result is infinite for an invalid goal.
    """
    reached = revisions_in(token)
    wanted = revisions_in(goal)
    if not wanted:
        return math.inf
    return sum(max(revision - reached.get(group, 0), 0) for group, revision in wanted.items())
