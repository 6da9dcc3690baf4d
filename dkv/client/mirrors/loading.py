"""Loads a mirror's keys as of one moment, without taking one of the node's few scan snapshots. Does no I/O.

1. A scan reads the keys. Each page may be from a later state than the one before.
2. One more read gives the *goal*, a position that is at least as new as the last page.
3. A watch begins at the position of the first page. Its changes are applied to the pages until it reaches the goal.
4. A page omits an expired key a little before the watch reports that. So if a key of an earlier page may have expired
   during the scan, the read in step 2 lists all keys, and the watch goes on until it has reported those that are gone.

Invariant: from the goal on, each key has the value that it has at the watch's position. The key's last change since the
first page has been applied, and a key without such a change was the same in all those states, or had expired. A scan of
a single page is consistent by itself, and needs no goal. The exception is a key whose TTL a renewal shortens so much
that it expires during the scan. That causes no event, so the key stays until the watch reports its expiry.
"""

import math
from bisect import bisect_right
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final
lazy import random

from msgspec.structs import replace

from dkv.client.kernel.foreign_nodes import label_in
from dkv.client.kernel.retry import Retry
from dkv.client.mirrors.steps import Ask, OpenWatch, Pause, ReadWatch, Step, Steps
from dkv.client.outages import Health
from dkv.client.requests.calls import Call
from dkv.client.requests.protocol import Reply
from dkv.client.requests.scans import PAGE_KEYS_MAX, Item, Page, Paging, key_of
from dkv.client.requests.steps import Done
from dkv.client.watches.watching import ATTEMPT_S, BRIEF_ATTEMPT_S, Changes, MirrorTerms, WatchEvent, Watching
from dkv.errors import Busy, Compacted, DkvError, Outcome, Timeout, Unreachable
from dkv.protocol.positions import entries_until

Values = dict[str, str | bytes]

BUSY_S_MAX: Final = 60.0
"""How long a load goes on without progress while nodes refuse it as busy, as when a whole fleet starts."""

SILENT_S_MAX: Final = 15.0
"""How long a load goes on after its last reply. A node that has just replied is more likely overloaded than down."""

RETRY: Final = Retry(base_s=0.5, max_s=4.0)
"""The backoff before a load repeats a request. The client has already retried it for its whole timeout."""

CLOCK_LAG_S: Final = 2.0
"""How far the node that states a key's time to live may be behind the leader's clock. It is milliseconds as a rule."""

ROUND_TRIPS_MAX: Final = 4
"""How many round trips opening a watch may take: for TCP, for TLS, and for its request. A page takes at least one."""

_LEVEL: Final = "linearizable"


def apply(values: Values, events: Sequence[WatchEvent]) -> None:
    """Apply changes in their order. All deletions of prefixes together cost one pass over ``values``."""
    last_deletions = {event.key: place for place, event in enumerate(events) if event.kind == "delete_prefix"}
    if last_deletions:
        _delete_prefixes(values, last_deletions)
    lengths = {len(prefix) for prefix in last_deletions}
    for place, event in enumerate(events):
        if event.kind == "delete_prefix":
            continue
        is_deleted_later = lengths and any(last_deletions.get(event.key[:length], -1) > place for length in lengths)
        if event.val is None or is_deleted_later:
            values.pop(event.key, None)
        else:
            values[event.key] = event.val


def _delete_prefixes(values: Values, prefixes: Iterable[str]) -> None:
    outermost: list[str] = []
    for prefix in sorted(prefixes):
        if not outermost or not prefix.startswith(outermost[-1]):
            outermost.append(prefix)
    # None of these begins with another, so only the last one that sorts before a key can be its prefix.
    for key in [key for key in values if key.startswith(outermost[bisect_right(outermost, key) - 1])]:
        del values[key]


class Load:
    """One attempt to load a mirror. Run ``scanning`` and then ``catching_up``; ``values`` are then those at ``token``.

    ``cluster`` is the cluster that has replied last, even with a refusal.
    """

    def __init__(self, prefix: str, health: Health, clock: Callable[[], float], rng: random.Random) -> None:
        self._prefix = prefix
        self._health = health
        self._clock = clock
        self._rng = rng
        self.values: Values = {}
        self.token = self.cluster = ""
        self._goal = ""
        self._gone: set[str] = set()
        """The keys of ``values`` that no longer exist, until the watch has reported a change of them."""
        self._began_at = self._advanced_at = clock()
        self._heard_at: float | None = None
        self._quickest_s = math.inf
        """The time that the quickest request has taken."""

    def scanning(self) -> Steps[None]:
        paging = Paging(self._prefix, "", _LEVEL, PAGE_KEYS_MAX, False, Item.of)
        pages = 0
        first_expiry_at = math.inf
        while paging.has_more:
            asked_at = self._clock()
            page = yield from self._page(paging)
            items = paging.take(Done(page, "", 0))
            self.values.update((item.key, item.value) for item in items)
            self.token = page.token  # All pages have the position of the first.
            pages += 1
            if paging.has_more:
                ttl_s = min((item.ttl for item in items if item.ttl is not None), default=math.inf)
                first_expiry_at = min(first_expiry_at, asked_at + ttl_s)
        if first_expiry_at < self._clock() + CLOCK_LAG_S:
            yield from self._listing_again()
        elif pages > 1:
            present = yield from self._page(Paging(self._prefix, "", _LEVEL, 1, False, key_of, keys_only=True))
            self._goal = present.token

    def _listing_again(self) -> Steps[None]:
        """Find the goal, and the scanned keys that are gone."""
        self._gone = set(self.values)
        paging = Paging(self._prefix, "", _LEVEL, PAGE_KEYS_MAX, False, key_of, keys_only=True)
        while paging.has_more:
            page = yield from self._page(paging)
            self._gone.difference_update(paging.take(Done(page, "", 0)))
            self._goal = page.token

    def catching_up(self, *, is_urgent: bool) -> Steps[Watching]:
        """Open the watch, apply its changes up to the goal, and return it.

        It ``is_urgent`` if the program will soon go on with older keys. A frozen node must not use up that time, so the
        first attempt is as brief as the link allows.
        """
        terms = MirrorTerms(self._health, self.cluster, self._goal if self._entries_left() else "")
        brief_s = min(max(BRIEF_ATTEMPT_S, ROUND_TRIPS_MAX * self._quickest_s), ATTEMPT_S)
        first = OpenWatch(self.token, terms._replace(first_attempt_s=brief_s) if is_urgent else terms)
        try:
            watching: Watching = yield from self._patiently(first, again=OpenWatch(self.token, terms))
            while left := self._entries_left() + len(self._gone):
                self._take((yield ReadWatch()))
                self._check_progress(left)
        except Compacted as error:
            raise self._outlasted_history(error) from None
        return watching

    def _entries_left(self) -> float:
        return entries_until(self.token, self._goal) if self._goal else 0

    def _take(self, changes: Changes) -> None:
        apply(self.values, changes.events)
        self.token = changes.token
        self._gone.difference_update(event.key for event in changes.events)
        if any(event.kind == "delete_prefix" for event in changes.events):
            self._gone &= self.values.keys()

    def _check_progress(self, left_before: float) -> None:
        if self._entries_left() + len(self._gone) < left_before:
            self._advanced_at = self._clock()
        elif self._clock() - self._advanced_at >= SILENT_S_MAX:
            raise Timeout(
                f"The watch of {self._prefix!r} does not catch up with its scan. A Raft group may have no leader.",
                outcome=Outcome.NOT_APPLIED,
            )

    def _outlasted_history(self, error: Compacted) -> Compacted:
        took_s = self._clock() - self._began_at
        outlasted = Compacted(
            f"Loading the {len(self.values):,} keys under {self._prefix!r} took {took_s:.1f} s, and the nodes no "
            "longer have the changes since it began. They keep at most 100,000 changes or 64 MiB, for all keys "
            "together. Mirror fewer keys, use a faster link, or load while less is written."
        )
        outlasted.details.update(error.details)
        outlasted.node = error.node
        return outlasted

    def _page(self, paging: Paging[Any]) -> Steps[Page]:
        page: Page = yield from self._patiently(Ask(self._noting_cluster(paging.call(_LEVEL))))
        return page

    def _noting_cluster(self, call: Call[Page]) -> Call[Page]:
        def note(reply: Reply) -> None:
            self.cluster = label_in(reply.headers)

        def parse(reply: Reply) -> Page:
            note(reply)
            return call.parse(reply)

        return replace(call, parse=parse, parse_refused=note)

    def _patiently(self, step: Step, again: Step | None = None) -> Steps[Any]:
        """Take the step, and repeat it, or ``again``, while the nodes are overloaded. So the load loses no page."""
        pauses = 0
        while True:
            began_at = self._clock()
            try:
                result = yield step
            except (Busy, Timeout, Unreachable) as error:
                if not self._should_retry(error):
                    raise
                self._health.failed(error, self._clock() - began_at)
            else:
                self._advanced_at = self._heard_at = self._clock()
                self._quickest_s = min(self._quickest_s, self._clock() - began_at)
                self._health.served()
                return result
            yield Pause(RETRY.pause_s(pauses, self._rng))
            pauses += 1
            step = again or step

    def _should_retry(self, error: DkvError) -> bool:
        now = self._clock()
        if isinstance(error, Busy):
            self._heard_at = now
        if self._heard_at is None:
            return False
        return now - self._heard_at < SILENT_S_MAX and now - self._advanced_at < BUSY_S_MAX
