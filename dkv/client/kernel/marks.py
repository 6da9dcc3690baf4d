"""Keeps the newest mark that a client has received, and the mark of each call. Does no I/O.

A *mark* is a point in the cluster's time. Replies carry one, and a write with an idempotency id sends it back. It lets
the cluster tell a new id from one that it has forgotten (``dkv.protocol.marks``).

The client's clock only decides when to ask for a new mark. An old mark is as safe as a new one, but the cluster is more
likely to refuse it.
"""

from collections.abc import Mapping
from typing import Final

from dkv.protocol import cluster_header, marks

PATH: Final = "/livez"
"""The route that a client requests just to get the cluster timestamp in the reply header ``X-DKV-Mark``.

Nodes of every version answer it at once, even without a leader.
"""

REST_S: Final = 30.0
"""How long a received mark (a cluster timestamp that writes carry) counts as fresh.

After this time without a reply, a write first asks for a new mark. A cluster still accepts a mark of this age unless it
is flooded with single writes. A client that writes every few seconds never has to ask.
"""

MARK_ASKS_MAX: Final = 3
"""How many nodes a write tries, one after another, when it needs a fresh *mark* (a cluster timestamp).

Each try may use an eighth of the call's remaining time. So even if all fail, two thirds of the time are left for the
write.
"""

MARK_WAIT_S: Final = 0.002
MARK_WAITS_MAX: Final = 6
"""How a call waits while another call of the client fetches a *mark*, the cluster timestamp that writes carry.

It first sleeps for ``MARK_WAIT_S``, and doubles the sleep each time, for at most ``MARK_WAITS_MAX`` sleeps (126 ms in
all). Without this, a thousand tasks that start together would each open a connection to fetch a mark.
"""

NEW_MARKS_MAX: Final = 3
"""How many times one call may replace an expired mark (the cluster timestamp that a write carries).

A call needs several replacements if it spans Raft groups whose marks differ.
"""

REACH_SHARE: Final = 0.8
"""A safety factor on the time for which the cluster says it remembers idempotency ids (``reach_s``).

A call assumes that its id is remembered only for this fraction of that time. That holds even if the clocks of the
client and the leader each run 10 % too fast or too slow.
"""

_MARK: Final = marks.HEADER.lower()
_CLUSTER: Final = cluster_header.HEADER.lower()


class Marks:
    """The newest mark (cluster timestamp) that a client has received, and its age. All calls of the client share it."""

    def __init__(self) -> None:
        self.newest: int = marks.EARLIEST
        self.is_asked_for = False
        """Whether some call is already fetching a new mark (cluster timestamp), so that other calls can wait for it.

        The flag stays set if that call is cancelled before a reply comes.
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
        """Record a successful write, after which the client's mark (cluster timestamp) counts as fresh again.

        So the next write does not first fetch a new mark, even if the reply to this write had no ``X-DKV-Mark``.
        """
        self._fresh_until = now + REST_S


class CallMark:
    """The *mark* of one write: the cluster timestamp that all its attempts send along with the idempotency id.

    The mark lets the cluster refuse a retry whose id it may have forgotten. Invariant: once an attempt was sent, the
    mark is replaced only if it is certain that no attempt was applied.

    The invariant does not cover the placeholder ``EARLIEST``, which a client sends if it has no real mark. With that
    value, only the idempotency id protects the write from being applied twice.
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
        """Choose the *mark* (cluster timestamp) for the write's next attempt.

        Returns False if a fresh mark should first be fetched from ``node``.

        The first attempt takes the client's newest mark, and retries keep it. Only the placeholder ``EARLIEST`` may be
        replaced after it was sent, because a cluster that uses marks applies no attempt that carries it.
        """
        if self._sent_at is not None and (may_be_applied or not self.is_earliest()):
            return True
        if not self._client.is_fresh(now) and node not in self.asked and len(self.asked) < MARK_ASKS_MAX:
            return False
        self.value = self._client.newest
        return True

    def wait_s(self, left_s: float) -> float | None:
        """Return how long to wait for another call that is already fetching a mark (cluster timestamp).

        None means that this call should not wait, but fetch a mark itself.
        """
        wait_s = MARK_WAIT_S * (1 << self._waits)
        if not self._client.is_asked_for or self._waits >= MARK_WAITS_MAX or wait_s >= left_s / 16:
            return None
        self._waits += 1
        return wait_s

    def renew(self, mark: int | None, reach_s: float, now: float) -> bool:
        """After ``MarkExpired``, switch to the new cluster timestamp ``mark`` if that is safe. Return whether it was.

        A mark expires if its client is idle while others write. A new mark is safe only if the write cannot then be
        applied twice. The caller has checked that no attempt has an unknown outcome. But a proxy may have sent an
        attempt twice, so the first attempt must also be recent enough that the cluster still remembers its idempotency
        id. ``reach_s`` is how long the cluster remembers ids.

        The placeholder mark ``EARLIEST`` expires when the cluster is upgraded. It is replaced even if an attempt has an
        unknown outcome, provided that the id is still remembered.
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
