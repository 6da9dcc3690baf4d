"""Models one direction of a faulty link: when each item arrives, and how many times. It does no I/O.

An item waits for bandwidth (``rate_bytes_s``), and then travels for ``delay_s`` plus up to ``jitter_s``. Items arrive
in order, except for messages that were randomly chosen for reordering. While the link is cut, items are held rather
than lost, and arrive when the cut ends, as with TCP.

Invariants: with ``loss`` 0 nothing is lost, and without ``reorder`` the order is kept. When the faults (the pipe's
``Shape``) change, the items in transit start their journey again under the new faults.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterator
from enum import Enum
from typing import TYPE_CHECKING, Annotated

import msgspec

if TYPE_CHECKING:
    import random


OVERTAKEN_S = 0.1
"""The maximum extra delay of a message that is chosen for reordering.

It equals Raft's heartbeat interval, so that even on an idle link a later message can overtake the delayed one.
"""

Seconds = Annotated[float, msgspec.Meta(ge=0.0, le=60.0)]
Probability = Annotated[float, msgspec.Meta(ge=0.0, le=1.0)]


class Shape(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The faults of one direction of a link. ``loss``, ``duplicate`` and ``reorder`` are probabilities per message."""

    cut: bool = False
    delay_s: Seconds = 0.0
    jitter_s: Seconds = 0.0
    loss: Probability = 0.0
    duplicate: Probability = 0.0
    reorder: Probability = 0.0
    rate_bytes_s: Annotated[float, msgspec.Meta(ge=1.0, le=1e12)] | None = None


STRAIGHT = Shape()
"""The fault settings (``Shape``) of a link that has no faults."""


class Kind(Enum):
    """The kind of an item that crosses a faulty link. It decides whether the item can be lost, duplicated or
    reordered.
    """

    MESSAGE = "message"
    """A message, which may be lost, duplicated or reordered."""
    SIGN = "sign"
    """A keep-alive. It may be lost, because keep-alives are sent repeatedly. It is never duplicated or reordered."""
    STREAM = "stream"
    """A part of a TCP stream, which arrives exactly once and in order."""


class Pipe[T]:
    """The items in transit on one direction of a link."""

    def __init__(self, rng: random.Random, shape: Shape = STRAIGHT, base_delay_s: float = 0.0) -> None:
        """Create an empty pipe with the faults in ``shape``.

        ``base_delay_s`` is the latency of the link without faults. Injected delays are added to it. The base delay is
        not counted in ``effects``.
        """
        self.shape = shape
        self._base_delay_s = base_delay_s
        self._has_faults = shape != STRAIGHT
        self.waiting_bytes = 0
        self.effects: dict[str, int] = {}
        """For each fault effect, such as ``lost`` or ``delayed``, the number of items that it affected."""
        self._rng = rng
        self._under_way: list[tuple[float, int, int, T]] = []
        self._sequence = 0
        self._line_free_at = float("-inf")
        self._last_due = float("-inf")

    def __len__(self) -> int:
        return len(self._under_way)

    @property
    def is_straight(self) -> bool:
        """Whether the pipe is empty and has neither faults nor a base delay, so that callers may bypass it."""
        return not self._has_faults and not self._base_delay_s and not self._under_way

    def put(self, thing: T, size_bytes: int, now: float, kind: Kind = Kind.MESSAGE) -> None:
        """Put an item on the link."""
        if not self._has_faults:
            self._plan(thing, size_bytes, now, overtaken=False)
            return
        for _ in range(self._copies(kind)):
            overtaken = kind is Kind.MESSAGE and self._draw("overtaken", self.shape.reorder)
            due = self._plan(thing, size_bytes, now, overtaken=overtaken)
            if self.shape.cut:
                self._count("held")
            elif due > now:
                self._count("delayed")

    def take_due(self, now: float) -> Iterator[T]:
        """Yield the items that have arrived by ``now``, in order; none during a cut. The caller may stop early."""
        while self._under_way and self.next_due() <= now:
            _, _, size_bytes, thing = heapq.heappop(self._under_way)
            self.waiting_bytes -= size_bytes
            yield thing

    def next_due(self) -> float:
        """Return when the next item arrives, or infinity if the pipe is empty or cut."""
        return self._under_way[0][0] if self._under_way and not self.shape.cut else float("inf")

    def reshape(self, shape: Shape, now: float) -> None:
        """Replace the link's faults by ``shape``, and recompute the arrival times of the items in transit.

        Loss and duplication are decided only once for each item, so they are not applied to these items again.
        """
        if shape == self.shape:
            return
        under_way = sorted(self._under_way, key=lambda item: item[:2])
        self._under_way = []
        self.shape = shape
        self._has_faults = shape != STRAIGHT
        self.waiting_bytes = 0
        self._line_free_at = self._last_due = float("-inf")
        for _, _, size_bytes, thing in under_way:
            self._plan(thing, size_bytes, now, overtaken=False)

    def clear(self) -> None:
        """Drop everything in transit."""
        self._under_way = []
        self.waiting_bytes = 0

    def _copies(self, kind: Kind) -> int:
        if kind is not Kind.STREAM and self._draw("lost", self.shape.loss):
            return 0
        return 2 if kind is Kind.MESSAGE and self._draw("doubled", self.shape.duplicate) else 1

    def _draw(self, effect: str, probability: float) -> bool:
        if self._rng.random() >= probability:
            return False
        self._count(effect)
        return True

    def _count(self, effect: str) -> None:
        self.effects[effect] = self.effects.get(effect, 0) + 1

    def _plan(self, thing: T, size_bytes: int, now: float, *, overtaken: bool) -> float:
        shape = self.shape
        due = now
        if shape.rate_bytes_s is not None:
            due = self._line_free_at = max(now, self._line_free_at) + size_bytes / shape.rate_bytes_s
        due += shape.delay_s + shape.jitter_s * self._rng.random()
        if overtaken:
            due += OVERTAKEN_S * self._rng.random()
        else:
            due = self._last_due = max(due, self._last_due)
        self._sequence += 1
        self.waiting_bytes += size_bytes
        heapq.heappush(self._under_way, (due + self._base_delay_s, self._sequence, size_bytes, thing))
        return due
