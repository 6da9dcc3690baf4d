"""The check that the revisions of acknowledged writes increase in real-time order.

A revision is the number that the system gives a write, and returns to the client as a token.
"""

from collections.abc import Callable
from typing import Final

from dkv_harness.history.records import NOT_APPLICABLE, Check, Validity, declare_check
from dkv_harness.interfaces import Token

ORDER = declare_check("revision order", "a write that begins after another was acknowledged has a higher revision")


class Numbered:
    """An acknowledged write with its revision. ``node`` is the node that acknowledged it."""

    def __init__(self, revision: Token, key: str, node: str, time_s: float) -> None:
        self.revision = revision
        self.key = key
        self.node = node
        self.time_s = time_s

    def describe(self) -> str:
        return f"{self.key} at revision {self.revision} ({self.node or 'a node'}, {self.time_s:.3f} s)"


NOTHING: Final = Numbered(0, "", "", 0.0)


class Order:
    """Checks that a write which begins after another one was acknowledged gets a higher revision. No I/O.

    It applies to systems that number their writes, such as dkv and etcd. It detects an acknowledged write that was
    lost, because the next write then reuses its number. A check of values misses such a loss if the key is overwritten
    before it is read again.

    ``newest`` is the acknowledged write with the highest revision. ``violation`` is the first violation found.
    ``clock`` is the run's clock. ``is_promised`` is false for a system whose tokens have no order. With ``by_key``,
    revisions are compared only within each key, as a sharded cluster requires.
    """

    def __init__(
        self, clock: Callable[[], float] = lambda: 0.0, is_promised: bool = True, by_key: bool = False
    ) -> None:
        self.clock = clock
        self.is_promised = is_promised
        self.by_key = by_key
        self.newest = NOTHING
        self.floor = NOTHING
        """The newest write of the previous cluster, if the cluster under test has replaced an earlier one.

        Its revision is a lower bound: every later write, to any key, must get a higher revision.
        """
        self.violation: Check | None = None
        self.writes = 0
        self._newest_of: dict[str, Numbered] = {}

    def before(self, key: str) -> Numbered:
        """Return the acknowledged write with the highest revision that a new write of ``key`` must exceed."""
        newest = self._newest_of.get(key, NOTHING) if self.by_key else self.newest
        return self.floor if self.floor.revision > newest.revision else newest

    def acknowledged(self, before: Numbered, key: str, revision: Token, node: str | None) -> None:
        """Record and check an acknowledged write. ``before`` is the result of ``self.before(key)`` at its start."""
        self.writes += 1
        write = Numbered(revision, key, node or "", self.clock())
        if self.is_promised and self.violation is None and revision <= before.revision:
            self.violation = Check(
                name=ORDER,
                validity=Validity.INVALID,
                sentence=f"a write of {write.describe()} began after one of {before.describe()} had been acknowledged: "
                "revisions went back, so what was acknowledged is gone",
                key=key,
                time_s=write.time_s,
                last_operations=tuple(f"write of {each.describe()}" for each in (before, write)),
            )
        if revision > self.newest.revision:
            self.newest = write
        if self.by_key and revision > self.before(key).revision:
            self._newest_of[key] = write

    def check(self) -> Check:
        """Return the check for all writes so far."""
        detail = {"writes": self.writes} if self.writes > 1 else {NOT_APPLICABLE: "no two writes had a revision"}
        return self.violation or Check(name=ORDER, validity=Validity.VALID, detail=detail)
