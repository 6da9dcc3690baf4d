"""Logs the outages of a client's watches, mirrors and ephemeral keys, which keep trying and so raise no error.

Each of them reports to its ``Health``. An outage begins when the first one fails, and ends when none is failing.
Invariant: an outage causes at most one warning, however many of them it affects.
"""

import math
import threading
from collections import Counter
from collections.abc import Callable, Iterable
from enum import Enum
from typing import Final
from weakref import WeakSet

from dkv.client.logs import log_info, log_warning
from dkv.errors import DkvError

WARN_AFTER_S: Final = 5.0
"""A client warns once a watch, a mirror or a key has been failing for this long. A failover takes less than half."""

FORGET_AFTER_S: Final = 60.0
"""A failure that is not reported again for this long no longer keeps an outage going.

A watch tries only while the program reads it, and the program may have stopped that.
"""


class Subject(Enum):
    """What an outage can affect, in the singular and the plural."""

    WATCH = "watch", "watches"
    MIRROR = "mirror", "mirrors"
    KEY = "ephemeral key", "ephemeral keys"


class Health:
    """Whether the cluster serves one watch, mirror or ephemeral key. It counts from its first report to ``close``."""

    def __init__(self, outages: Callable[[], Outages], subject: Subject) -> None:
        """``outages`` returns those of the current process, since a watch goes on in a forked child."""
        self._outages = outages
        self.subject = subject
        self.served_at = -math.inf
        self.failing_since = self.failed_at = -math.inf

    def served(self) -> None:
        self._outages().note_served(self)

    def failed(self, error: DkvError, lasted_s: float = 0.0) -> None:
        """Report an attempt that has failed after ``lasted_s``, and that will be followed by another."""
        self._outages().note_failed(self, error, lasted_s)

    def close(self) -> None:
        self._outages().forget(self)


class Outages:
    """The current outage of one client in one process, if any. Any thread may use it."""

    def __init__(self, clock: Callable[[], float], lock: threading.RLock) -> None:
        self._clock = clock
        self._lock = lock
        self._open: WeakSet[Health] = WeakSet()
        self._failing: WeakSet[Health] = WeakSet()
        self._began_at: float | None = None
        self._has_warned = False

    def note_failed(self, health: Health, error: DkvError, lasted_s: float) -> None:
        now = self._clock()
        with self._lock:
            if not self._failing:
                self._began_at = now - lasted_s
                self._has_warned = False
            if health not in self._failing:
                health.failing_since = now - lasted_s
            health.failed_at = now
            self._open.add(health)
            self._failing.add(health)
            if self._has_warned or now - health.failing_since < WARN_AFTER_S:
                return
            self._has_warned = True
            affected = [each for each in self._open if each in self._failing or each.served_at <= health.failing_since]
        log_warning(
            f"dkv: an outage has lasted {now - health.failing_since:.0f} s, and may affect {_counted(affected)}. "
            f"The client keeps trying. {error.message}"
        )

    def note_served(self, health: Health) -> None:
        now = health.served_at = self._clock()
        if self._began_at is None and health in self._open:  # The usual case, for each event of a watch.
            return
        with self._lock:
            self._open.add(health)
            self._failing.discard(health)
            if any(now - each.failed_at < FORGET_AFTER_S for each in self._failing):
                return
            self._failing.clear()
            began_at, self._began_at = self._began_at, None
            has_warned, self._has_warned = self._has_warned, False
        if has_warned and began_at is not None:
            log_info(f"dkv: the outage is over after {now - began_at:.0f} s, and the cluster serves this client again.")

    def forget(self, health: Health) -> None:
        with self._lock:
            self._open.discard(health)
            self._failing.discard(health)


def _counted(affected: Iterable[Health]) -> str:
    """Return a phrase such as "2 watches, 1 mirror and 3 ephemeral keys"."""
    counts = Counter(each.subject for each in affected)
    *first, last = [f"{counts[each]} {each.value[counts[each] > 1]}" for each in Subject if counts[each]]
    return f"{', '.join(first)} and {last}" if first else last
