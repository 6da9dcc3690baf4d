"""Keeps the newest mark that a client has received, for its next write. Pure.

A mark is a point in the cluster's history that a write with an idempotency id carries. It lets the cluster tell a new
id from one that it has forgotten (``dkv.protocol.marks``).

The client's clock only decides when to ask for a new mark. An old mark is as safe as a new one, but the cluster is more
likely to refuse it.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from dkv.protocol import cluster_header, marks

PATH: Final = "/livez"
"""Where a client asks for a mark: every version answers there at once, without its leader."""

REST_S: Final = 30.0
"""How long a mark counts as fresh. After this time without a reply, a write first asks for a new mark. A cluster that
is not flooded with single writes still takes the old one, and a client that writes every few seconds never asks.
"""

_MARK: Final = marks.HEADER.lower()
_CLUSTER: Final = cluster_header.HEADER.lower()


class Marks:
    """The newest mark and its age, shared by all operations of one client."""

    def __init__(self) -> None:
        self.newest: int = marks.EARLIEST
        self.is_asked_for = False
        """Whether a call has asked for a mark and has no reply yet. That call may have been cancelled since."""
        self._text = self._cluster = ""
        self._fresh_until: float | None = None

    def is_fresh(self, now: float) -> bool:
        return self._fresh_until is not None and now < self._fresh_until

    def hear(self, headers: Mapping[str, str], now: float) -> None:
        """Take the mark from the headers of any reply, whose names are in lower case."""
        text = headers.get(_MARK)
        if text is None:
            if headers.get("x-dkv-term", "0") != "0":  # A member that is too old to have marks.
                self.served(now)
            return
        if text != self._text:
            mark, cluster = marks.parse(text), headers.get(_CLUSTER, "")
            if mark is None:
                return
            # A node may be behind another, but the marks of two clusters have no order.
            self.newest = max(self.newest, mark) if cluster == self._cluster else mark
            self._text, self._cluster = text, cluster
        self._fresh_until = now + REST_S

    def served(self, now: float) -> None:
        """Record a successful write. If its reply had no mark, asking for one before the next write is pointless."""
        self._fresh_until = now + REST_S
