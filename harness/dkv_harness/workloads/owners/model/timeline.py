"""A ``Timeline`` records every state of the keys of an owner, which is the only writer of a key prefix.

State 0 is empty, and each write leads to the next state. An owner has at most one write in progress. It retries that
write with the same id until the write is *settled*, which means answered or certainly not applied.

A concurrent read may show the state before or after that write. The later state is not known until the write is
answered, so ``when_settled`` defers the check of such a read.

An expiry does not create a state, since its exact moment is unknown. Instead, the key's ``Row`` has a ``Lifetime`` that
bounds when it expires.
"""

import math
from bisect import bisect_right
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from dkv_harness.workloads.owners.model.lifetime import Lifetime
from dkv_harness.workloads.owners.model.operations import Change, Value, Window
from dkv_harness.workloads.owners.model.promises import Tally


class Row(NamedTuple):
    """The model's record of a key that has a value."""

    value: Value
    revision: int
    created: int
    lifetime: Lifetime | None = None

    def may_be_gone(self, now_s: float) -> bool:
        return self.lifetime is not None and self.lifetime.may_be_over(now_s)

    def was_gone(self, time_s: float) -> bool:
        return self.lifetime is not None and self.lifetime.gone_s < time_s

    def __str__(self) -> str:
        text = f"{self.value!r:.40} at revision {self.revision}, created at {self.created}"
        if self.lifetime is not None:
            text += f", to live {self.lifetime.ttl_s:g} s from {self.lifetime.sent_s:.3f} s"
        return text


@dataclass(slots=True)
class Step:
    """The write that led to one state of the keys. It took effect at some time between ``sent_s`` and ``known_s``."""

    sent_s: float
    known_s: float
    is_atomic: bool = True


class Owed(NamedTuple):
    """A change that watches must deliver. ``found`` says whether the key had a value just before the change."""

    change: Change
    found: bool


@dataclass
class Timeline:
    """All the states that one owner's keys have had. An owner is a client that is the only writer of a key prefix."""

    tally: Tally
    is_sharded: bool = False
    clocks_right_until_s: float = math.inf
    steps: list[Step] = field(default_factory=lambda: [Step(-math.inf, -math.inf)])
    versions: dict[str, list[tuple[int, Row | None]]] = field(default_factory=dict)
    """For each key that was ever written, its versions in order, as (first state with this version, row or None)."""
    changes: list[Owed] = field(default_factory=list)
    revisions: dict[str, int] = field(default_factory=dict)
    """The revision of each key's last set or deletion."""
    newest_revision: int = 0
    newest_revision_s: float = -math.inf
    """When ``newest_revision`` was acknowledged."""
    is_open: bool = False
    _put_off: list[Callable[[], None]] = field(default_factory=list)

    def open(self) -> None:
        assert not self.is_open, "an owner has begun a write before its last one was settled"
        self.is_open = True

    def settle(self) -> None:
        """End the write in progress, and run the checks that were deferred until then. Those may raise ``Broken``.

        If the write was answered, its answer must already have been checked.
        """
        self.is_open = False
        put_off, self._put_off = self._put_off, []
        for judge in put_off:
            judge()

    def when_settled(self, judge: Callable[[], None]) -> None:
        if self.is_open:
            self._put_off.append(judge)
        else:
            judge()

    def row(self, key: str) -> Row | None:
        """Return the key's row in the newest state. It may have expired."""
        if key not in self.versions:
            return None
        return self.versions[key][-1][1]

    def put(self, key: str, row: Row | None) -> None:
        """Change a key in the newest state."""
        self.versions.setdefault(key, [(0, None)]).append((len(self.steps) - 1, row))

    def keys(self, prefix: str) -> list[str]:
        return [key for key in self.versions if key.startswith(prefix)]

    def states(self, window: Window) -> range:
        """Return the states that may have been the current one at some moment of the window."""
        first = bisect_right(self.steps, window.since_s, key=lambda step: step.known_s) - 1
        end = bisect_right(self.steps, window.until_s, key=lambda step: step.sent_s)
        assert first < end, f"{window} ends before it begins"
        return range(first, end)

    def rows(self, key: str, states: range) -> Iterator[tuple[Row | None, range]]:
        """Yield (row, range of states) for each version that ``key`` has within ``states``, newest first.

        The row is None for states in which the key does not exist.
        """
        end = states.stop
        for first, row in reversed(self.versions.get(key, [(0, None)])):
            if first < end:
                yield row, range(max(first, states.start), end)
                end = first
            if end <= states.start:
                return
