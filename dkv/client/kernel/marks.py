"""Keeps the newest mark that a client has received, and the mark of each call. Does no I/O.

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
"""The route that a client requests to get an ``X-DKV-Mark``. Nodes of every version answer it at once, even without a
leader.
"""

REST_S: Final = 30.0
"""How long a received mark (a cluster timestamp that writes carry) counts as fresh.

After this time without a reply, a write first asks for a new mark. A cluster still accepts a mark of this age unless it
is flooded with single writes. A client that writes every few seconds never has to ask.
"""

MARK_ASKS_MAX: Final = 3
"""The maximum number of nodes that a write asks for a mark (a cluster timestamp), one after another.

Each request gets an eighth of the time left, so two thirds of the call's time remain afterwards.
"""

MARK_WAIT_S: Final = 0.002
MARK_WAITS_MAX: Final = 6
"""While one call fetches a mark, the client's other calls wait for it: ``MARK_WAIT_S`` at first, then twice as long, up
to ``MARK_WAITS_MAX`` times (126 ms in all). Otherwise a thousand tasks starting together would each connect and ask.
"""

NEW_MARKS_MAX: Final = 3
"""How many times one call may replace an expired mark (the cluster timestamp that a write carries).

A call needs several replacements if it spans Raft groups whose marks differ.
"""

REACH_SHARE: Final = 0.8
"""The fraction of the cluster's retention time for idempotency ids (``reach_s``) that a call may rely on.

Within that time the cluster has forgotten no attempt, even if the clocks of client and leader are each off by a tenth.
"""

_MARK: Final = marks.HEADER.lower()
_CLUSTER: Final = cluster_header.HEADER.lower()


class Marks:
    """The newest mark (cluster timestamp) that a client has received, and its age. All calls of the client share it."""

    def __init__(self) -> None:
        self.newest: int = marks.EARLIEST
        self.is_asked_for = False
        """Whether some call has requested a new mark, and no reply has come yet. That call may have been cancelled
        since.
        """
        self._text = self._cluster = ""
        self._fresh_until: float | None = None

    def is_fresh(self, now: float) -> bool:
        return self._fresh_until is not None and now < self._fresh_until

    def hear(self, headers: Mapping[str, str], now: float) -> None:
        """Store the ``X-DKV-Mark`` from the headers of any reply. The header names must be in lower case."""
        text = headers.get(_MARK)
        if text is None:
            if headers.get("x-dkv-term", "0") != "0":  # A member whose version has no marks, so do not ask.
                self.served(now)
            return
        if text != self._text:
            mark = marks.parse(text)
            cluster = headers.get(_CLUSTER, "")
            if mark is None:
                return
            # Keep the greater mark, since a node may lag. But marks of different clusters cannot be compared.
            self.newest = max(self.newest, mark) if cluster == self._cluster else mark
            self._text = text
            self._cluster = cluster
        self._fresh_until = now + REST_S

    def served(self, now: float) -> None:
        """Record a successful write. The next write then does not first fetch a mark, even if this reply had no
        ``X-DKV-Mark``.
        """
        self._fresh_until = now + REST_S


class CallMark:
    """The mark (cluster timestamp) of one write, which all attempts of the write carry.

    Invariant: once an attempt was sent, the call gets another mark only if it is certain that no attempt was applied.

    The mark ``EARLIEST`` is an exception. An attempt that carries it is protected against being applied twice only by
    its idempotency id, not by the mark.
    """

    def __init__(self, client: Marks) -> None:
        self._client = client
        self.value: int = marks.EARLIEST
        self.asked: list[str] = []
        """The nodes that the call has asked for a mark since its last pause."""
        self._sent_at: float | None = None
        """When the first attempt with this mark was sent; None until then."""
        self._renewals = self._waits = 0

    def is_earliest(self) -> bool:
        return self.value == marks.EARLIEST

    def was_sent(self, sent_at: float) -> None:
        if self._sent_at is None:
            self._sent_at = sent_at

    def choose(self, node: str, now: float, *, may_be_applied: bool) -> bool:
        """Adopt the client's newest mark, unless the call must keep the one that it has already sent.

        Returns False if a fresh mark should first be fetched from ``node``.

        A cluster that uses marks applies no attempt that carries ``EARLIEST``, so that value is replaced even after it
        was sent.
        """
        if self._sent_at is not None and (may_be_applied or not self.is_earliest()):
            return True
        if not self._client.is_fresh(now) and node not in self.asked and len(self.asked) < MARK_ASKS_MAX:
            return False
        self.value = self._client.newest
        return True

    def wait_s(self, left_s: float) -> float | None:
        """Return how long to wait for the mark that another call is fetching, or None to fetch one."""
        wait_s = MARK_WAIT_S * (1 << self._waits)
        if not self._client.is_asked_for or self._waits >= MARK_WAITS_MAX or wait_s >= left_s / 16:
            return None
        self._waits += 1
        return wait_s

    def renew(self, mark: int | None, reach_s: float, now: float) -> bool:
        """Replace an expired mark with the ``mark`` from the refusal if that is safe, and return whether it was
        replaced.

        A mark expires if its client is idle while others write. The caller has checked that no attempt has an unknown
        outcome. But a proxy may have sent an attempt twice, so the first attempt must also be so recent that the
        cluster cannot have forgotten its id.

        ``EARLIEST`` expires when the cluster is upgraded, and is replaced even if an attempt has an unknown outcome.
        The same check of the attempt's age shows that its id is not forgotten.
        """
        if self._sent_at is None or now - self._sent_at >= REACH_SHARE * reach_s:
            return False
        if mark is None or self._renewals == NEW_MARKS_MAX:
            return False
        self._client.newest = mark  # Even if lower: the old mark may be from another cluster.
        self._renewals += 1
        self.value = mark
        self._sent_at = now
        return True
