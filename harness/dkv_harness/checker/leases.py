"""Checks that a lock is never promised to two holders at the same time.

A grant promises the lock until the time at which the request was sent, plus its ``ttl`` and ``waited``. The promise
ends earlier if the holder sends a release. No client sees exactly when a promise begins, but fencing tokens give the
order of the grants. So there is an overlap if an earlier grant's promise is still running when a later grant is
answered. It is also a violation if a holder gets a new token within its promised period. The holder must then have lost
the lock, even if nobody else took it.

Checking the fencing tokens alone would not be enough, because they stay in order when a lock is passed on too early. A
separate rule checks that two holders of a lock never get the same token. That rule applies even while a clock is wrong.
"""

from collections.abc import Callable, Sequence
from typing import NamedTuple

from dkv_harness.history.records import Check, Validity, declare_check

NAME = declare_check("one holder at a time", "leases on a lock never overlap and a holder keeps its fencing token")
ROUNDING_S = 0.003
"""The last this many seconds of a lease are not checked for overlaps, to allow for rounding.

A node rounds times to milliseconds three times between a grant and its expiry.
"""


class Lease(NamedTuple):
    """The period for which one answer promised a lock to its holder.

    All times are on one clock, which keeps running while the testbed is suspended.
    """

    lock: str
    holder: str
    token: int
    sent_s: float
    answered_s: float
    until_s: float
    node: str | None = None


class Overlap(NamedTuple):
    """An overlap of two leases of a lock, which was detected at ``time_s``.

    ``since_s`` is when the first of the requests involved was sent. Both times are on the run's clock.
    """

    since_s: float
    time_s: float
    sentence: str
    operations: tuple[str, ...]
    lock: str


class Leases:
    """Checks that no two leases of a lock overlap. Every grant, renewal and release must be reported to it immediately.

    ``clock`` is the run's clock, and is used only for the timestamps of overlaps.
    """

    def __init__(self) -> None:
        self.clock: Callable[[], float] = float
        self._open: dict[str, dict[str, Lease]] = {}
        self._newest: dict[str, Lease] = {}
        self._overlaps: list[Overlap] = []
        self._first_by_token: dict[tuple[str, int], Lease] = {}
        self._repeated_token: Check | None = None
        self._count = 0

    def grant(self, lease: Lease) -> None:
        """Check a lease that has just been granted or renewed against the lock's other leases, and record it."""
        self._check_token(lease)
        now_s = lease.answered_s + ROUNDING_S
        if lease.until_s <= now_s:
            return
        self._count += 1
        holders = self._open.setdefault(lease.lock, {})
        newest = self._newest.get(lease.lock, lease)
        for other in holders.values():
            if (other.holder != lease.holder or other.token < lease.token) and other.until_s > now_s:
                self._note(lease, other, f"was promised it for {other.until_s - lease.answered_s:.3f} s more")
        if newest.token <= lease.token:
            self._newest[lease.lock] = lease
        elif newest.holder != lease.holder:
            self._note(lease, newest, f"had got it {lease.answered_s - newest.answered_s:.3f} s before")
        holders[lease.holder] = max(lease, holders.get(lease.holder, lease), key=lambda each: each.until_s)

    def release(self, lock: str, holder: str) -> None:
        """Record that ``holder`` gives up its lease of ``lock``. Call this before the release is sent."""
        self._open.get(lock, {}).pop(holder, None)

    def check(self, excused: Sequence[tuple[float, float]]) -> Check:
        """Return the result so far. Overlaps during the time spans in ``excused``, when a clock was wrong,
        are ignored.
        """
        for overlap in self._overlaps:
            if not any(start_s <= overlap.time_s and overlap.since_s <= end_s for start_s, end_s in excused):
                return Check(
                    name=NAME,
                    validity=Validity.INVALID,
                    sentence=overlap.sentence,
                    key=overlap.lock,
                    time_s=overlap.time_s,
                    last_operations=overlap.operations,
                )
        if self._repeated_token is not None:
            return self._repeated_token
        if not self._count:
            return Check(name=NAME, validity=Validity.UNKNOWN, sentence="no lock was granted")
        detail = {"promises": self._count, "overlaps_under_clock_faults": len(self._overlaps)}
        return Check(name=NAME, validity=Validity.VALID, detail=detail)

    def _check_token(self, lease: Lease) -> None:
        first = self._first_by_token.setdefault((lease.lock, lease.token), lease)
        if first.holder != lease.holder and self._repeated_token is None:
            sentence = (
                f"{lease.node or 'a node'} granted lock {lease.lock!r} with fencing token {lease.token}, although "
                "another holder had got the same token"
            )
            self._repeated_token = Check(
                name=NAME,
                validity=Validity.INVALID,
                sentence=sentence,
                key=lease.lock,
                time_s=self.clock(),
                last_operations=self._operations(first, lease),
            )

    def _note(self, lease: Lease, other: Lease, what: str) -> None:
        who = "the same holder" if other.holder == lease.holder else "another holder"
        sentence = (
            f"{lease.node or 'a node'} promised lock {lease.lock!r} to token {lease.token} for the next "
            f"{lease.until_s - lease.answered_s:.3f} s, although {who}, with token {other.token}, {what}"
        )
        time_s = self.clock()
        span_s = lease.answered_s - min(lease.sent_s, other.sent_s)
        self._overlaps.append(Overlap(time_s - span_s, time_s, sentence, self._operations(other, lease), lease.lock))

    def _operations(self, earlier: Lease, latest: Lease) -> tuple[str, ...]:
        """Describe two conflicting grants on the run's clock. ``latest`` has just been answered."""
        shift_s = self.clock() - latest.answered_s
        return tuple(
            f"{lease.sent_s + shift_s:.3f} to {lease.answered_s + shift_s:.3f} s  {lease.node or 'a node'} grants "
            f"{lease.lock} to {lease.holder} → token {lease.token}, until {lease.until_s + shift_s:.3f} s"
            for lease in (earlier, latest)
        )
