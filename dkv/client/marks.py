"""Keeps the newest mark that a client has received, for its next write. Does no I/O.

A *mark* is a point in the cluster's time. Replies carry one, and a write with an idempotency id sends it back. It lets
the cluster tell a new id from one that it has forgotten (``dkv.protocol.marks``).

The client's clock only decides when to ask for a new mark. An old mark is as safe as a new one, but the cluster is more
likely to refuse it.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from dkv.protocol import cluster_header, marks

PATH: Final = "/livez"
"""The route that a client requests to get a mark. Nodes of every version answer it at once, even without a leader."""

REST_S: Final = 30.0
"""How long a mark counts as fresh. After this time without a reply, a write first asks for a new mark. A cluster still
accepts a mark of this age unless it is flooded with single writes, and a client that writes every few seconds never has
to ask.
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
            if headers.get("x-dkv-term", "0") != "0":  # A member whose version has no marks, so do not ask.
                self.served(now)
            return
        if text != self._text:
            mark, cluster = marks.parse(text), headers.get(_CLUSTER, "")
            if mark is None:
                return
            # Keep the greater mark, since a node may lag. But marks of different clusters cannot be compared.
            self.newest = max(self.newest, mark) if cluster == self._cluster else mark
            self._text, self._cluster = text, cluster
        self._fresh_until = now + REST_S

    def served(self, now: float) -> None:
        """Record a successful write, so that the next one does not ask for a mark, even if the reply had none."""
        self._fresh_until = now + REST_S
