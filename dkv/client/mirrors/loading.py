"""Loads a mirror's keys as of one moment, without taking one of the node's few scan snapshots. Does no I/O.

1. A scan reads the keys. Each page may be from a later state than the one before.
2. One more read gives the *goal*, a position that is at least as new as the last page.
3. A watch begins at the position of the first page. Its changes are applied to the pages until it reaches the goal.

Invariant: from the goal on, each key has the value that it has at the watch's position. The key's last change since the
first page has been applied, and a key without such a change was the same in all those states. A scan of a single page
is consistent by itself, and needs no goal.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, Final

from msgspec.structs import replace

from dkv.client.kernel.foreign_nodes import label_in
from dkv.client.kernel.retry import Retry
from dkv.client.mirrors.steps import Ask, OpenWatch, Pause, ReadWatch, Step, Steps
from dkv.client.outages import Health
from dkv.client.requests.calls import Call
from dkv.client.requests.protocol import Reply
from dkv.client.requests.scans import PAGE_KEYS_MAX, Item, Page, Paging, key_of
from dkv.client.requests.steps import Done
from dkv.client.watches.watching import Changes, MirrorTerms, WatchEvent, Watching
from dkv.errors import Busy, DkvError, Outcome, Timeout, Unreachable
from dkv.protocol.positions import entries_until

if TYPE_CHECKING:
    import random


Values = dict[str, str | bytes]

BUSY_S_MAX: Final = 60.0
"""How long a load goes on without progress while nodes refuse it as busy, as when a whole fleet starts."""

SILENT_S_MAX: Final = 15.0
"""How long a load goes on after its last reply. A node that has just replied is more likely overloaded than down."""

RETRY: Final = Retry(base_s=0.5, max_s=4.0)
"""The backoff before a load repeats a request. The client has already retried it for its whole timeout."""

_LEVEL: Final = "linearizable"


def apply(values: Values, events: Iterable[WatchEvent]) -> None:
    for event in events:
        if event.val is not None:
            values[event.key] = event.val
        elif event.kind == "delete_prefix":
            for key in [key for key in values if key.startswith(event.key)]:
                del values[key]
        else:
            values.pop(event.key, None)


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
        self._advanced_at = clock()
        self._heard_at: float | None = None

    def scanning(self) -> Steps[None]:
        paging = Paging(self._prefix, "", _LEVEL, PAGE_KEYS_MAX, False, Item.of)
        pages = 0
        while paging.has_more:
            page = yield from self._page(paging)
            self.values.update((item.key, item.value) for item in paging.take(Done(page, "", 0)))
            self.token = page.token  # All pages have the position of the first.
            pages += 1
        if pages > 1:
            present = yield from self._page(Paging(self._prefix, "", _LEVEL, 1, False, key_of, keys_only=True))
            self._goal = present.token

    def catching_up(self, *, is_urgent: bool) -> Steps[Watching]:
        """Open the watch, apply its changes up to the goal, and return it. See ``MirrorTerms`` for ``is_urgent``."""
        left = entries_until(self.token, self._goal) if self._goal else 0
        terms = MirrorTerms(self._health, self.cluster, self._goal if left else "", is_urgent=is_urgent)
        watching: Watching = yield from self._patiently(OpenWatch(self.token, terms))
        while left:
            changes: Changes = yield ReadWatch()
            apply(self.values, changes.events)
            self.token = changes.token
            before, left = left, entries_until(self.token, self._goal)
            if left < before:
                self._advanced_at = self._clock()
            elif self._clock() - self._advanced_at >= SILENT_S_MAX:
                raise Timeout(
                    f"The watch of {self._prefix!r} does not catch up with its scan. A Raft group may have no leader.",
                    outcome=Outcome.NOT_APPLIED,
                )
        return watching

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

    def _patiently(self, step: Step) -> Steps[Any]:
        """Take the step, and repeat it while the nodes are overloaded. So the load loses none of its pages."""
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
                self._health.served()
                return result
            yield Pause(RETRY.pause_s(pauses, self._rng))
            pauses += 1

    def _should_retry(self, error: DkvError) -> bool:
        now = self._clock()
        if isinstance(error, Busy):
            self._heard_at = now
        if self._heard_at is None:
            return False
        return now - self._heard_at < SILENT_S_MAX and now - self._advanced_at < BUSY_S_MAX
