"""Limits how many calls of one client are in progress; the others wait until they are *admitted*. Does no I/O.

Without a limit, the calls of a large burst would all compete for the cluster, and all of them would time out. Calls are
sorted into queues. Each Raft group has one queue for single writes, one for each read level, one for large calls and
one for all others. Each queue has its own limit, so a group that stalls does not delay calls to another group.

A queue has ``limit`` *places*, and each call in progress takes one. While the event loop is overloaded, some places are
*set aside* (kept unused) to lower the concurrency. Invariant: calls wait only while no place is free.

If a call has waited for so long that it would probably time out, a newer call is admitted in its place. The skipped
call gets ``Timeout`` when its time is over.
"""

from collections import deque
from collections.abc import Callable
from typing import Final

from dkv.errors import Outcome, Timeout

SHARED_CALLS_MAX: Final = 1024
"""The maximum number of calls in progress for a queue of single writes or of gets.

Such calls can be pipelined on one connection. The number equals one full pipeline, and also the number of requests that
a node accepts at once.
"""

OTHER_CALLS_MAX: Final = 512
"""The maximum number of batches and transactions in progress for one Raft group.

Each of them needs its own connection. The limit leaves half of the client's connections free for other calls.
"""

LARGE: Final = "large"
LARGE_BYTES: Final = 64 * 1024
LARGE_CALLS_MAX: Final = 8
"""Calls with a body above ``LARGE_BYTES`` have their own queue, which admits ``LARGE_CALLS_MAX`` at once.

A node serves about two large calls at a time, so further calls would only wait at the node. Waiting in the client is
better, because a call that times out there is certainly not applied.
"""

UNBUILT: Final = "unbuilt"
LARGE_COMMANDS: Final = 500
"""A batch with more than ``LARGE_COMMANDS`` commands counts as a large call.

``AsyncClient`` makes such batches, and large sets, wait for admission before it even builds their requests. ``UNBUILT``
is the name of the queue in which they wait.
"""

TIME_LEFT_SHARE_MIN: Final = 0.125
"""A queued call is no longer started once less than this fraction of its timeout is left.

It would probably time out in flight, and so end with an unknown outcome.
"""

TIME_LEFT_FACTOR: Final = 3.0
"""The oldest queued call goes first only if its remaining time is this many times a call's usual duration.

Otherwise the newest call goes first. The margin is needed because a call's first attempt gets only half of the
remaining time.
"""

LARGE_TIME_LEFT_FACTOR: Final = 2.0
"""A queued large call is started only if its remaining time is this many times a large call's usual duration.

Half of the call's timeout is always enough, though. Small calls have no such rule, because they are fast again as soon
as a stall is over. A large call takes long even in a healthy cluster.
"""

OVERLOADED_SHARE: Final = 0.25
OVERLOADED_CALLS_MIN: Final = 128
"""When the client's event loop is overloaded, a queue lowers its concurrency, down to ``OVERLOADED_CALLS_MIN``.

The loop counts as overloaded if it was blocked for the fraction ``OVERLOADED_SHARE`` of a call's timeout. It may then
be too slow to finish the normal number of concurrent calls in time. The minimum is an eighth of a full pipeline.
"""


class Ticket:
    """A call that waits for admission. ``wake`` is called when it is admitted."""

    __slots__ = ("deadline", "is_admitted", "is_waiting", "timeout_s", "wake")

    def __init__(self, now: float, timeout_s: float, wake: Callable[[], object]) -> None:
        self.deadline = now + timeout_s
        self.timeout_s = timeout_s
        self.wake = wake
        self.is_waiting = True
        self.is_admitted = False

    def restart(self, now: float) -> None:
        """Restart the call's timeout at ``now``. The deadline moves by at most the length of one timeout."""
        self.deadline = min(now, self.deadline) + self.timeout_s

    def has_chance(self, now: float, needed_s: float = 0.0) -> bool:
        least_s = max(TIME_LEFT_SHARE_MIN * self.timeout_s, min(needed_s, self.timeout_s / 2))
        return self.is_waiting and self.deadline - now >= least_s


class Queue:
    """Counts one client's calls of one kind to one Raft group, and holds those that wait for admission."""

    def __init__(self, limit: int, *, is_large: bool = False) -> None:
        self.limit = limit
        self.in_progress = 0
        self._is_large = is_large
        self.waiting: deque[Ticket] = deque()
        self._usual_s = 0.0
        self._set_aside = 0
        """By how many calls the queue's concurrency is lowered at present, because the event loop is overloaded.

        This number is included in ``in_progress``, as if that many extra calls were running.
        """

    def enter(self) -> bool:
        """Admit a call and return True if there is room. Otherwise the caller must append a ticket to ``waiting``."""
        if self.in_progress >= self.limit:
            return False
        self.in_progress += 1
        return True

    def record(self, took_s: float) -> None:
        """Update the moving average of how long a call takes.

        ``took_s`` is the time from a queued call's admission to its end.
        """
        self._usual_s += (took_s - self._usual_s) / 16

    def leave(self, now: float, *, is_overloaded: bool = False) -> None:
        """Record that an admitted call has ended, and admit a waiting call in its place.

        If the event loop ``is_overloaded``, no call is admitted, which lowers the concurrency by one. If it is not
        overloaded and the concurrency was lowered earlier, one additional call is admitted.
        """
        if is_overloaded and self.limit - self._set_aside > OVERLOADED_CALLS_MIN:
            self._set_aside += 1
        else:
            self._pass_on(now)
        if self._set_aside and not is_overloaded:
            self._set_aside -= 1
            self._pass_on(now)
        if self._set_aside and not self.waiting:
            self.in_progress -= self._set_aside
            self._set_aside = 0

    def _pass_on(self, now: float) -> None:
        """Admit one waiting call: the oldest if it has enough time left, and otherwise the newest.

        A call that is skipped stays in the queue, since the cluster may have been slow only for a moment.
        """
        waiting = self.waiting
        while waiting:
            try:
                oldest = waiting[0]
                is_short = oldest.has_chance(now) and not self._has_time_enough(oldest, now)
                ticket = waiting.pop() if is_short else waiting.popleft()
            except IndexError:  # A call made in a signal handler has taken the last ticket.
                break
            if ticket.has_chance(now, LARGE_TIME_LEFT_FACTOR * self._usual_s if self._is_large else 0.0):
                ticket.is_waiting = False
                ticket.is_admitted = True
                ticket.wake()
                return
        self.in_progress -= 1

    def _has_time_enough(self, ticket: Ticket, now: float) -> bool:
        return ticket.deadline - now >= TIME_LEFT_FACTOR * self._usual_s

    def withdraw(self, ticket: Ticket, now: float) -> None:
        """Cancel the ticket of a call that has ended. If the call was already admitted, free its place in the queue."""
        ticket.is_waiting = False
        if ticket.is_admitted:
            ticket.is_admitted = False
            self.leave(now)

    def refusal(self) -> Timeout:
        return Timeout(
            f"This client has reached a limit of its own: {self.limit} calls of this kind were in progress, and this "
            "one did not get its turn in time. Nothing was sent. Make fewer calls at once, or raise the timeout.",
            outcome=Outcome.NOT_APPLIED,
        )


class Admission:
    """All queues of one client, or of one event loop of a client."""

    def __init__(self) -> None:
        self._queues: dict[tuple[int, str], Queue] = {}

    def queue(self, group: int, name: str) -> Queue:
        found = self._queues.get((group, name))
        if found is None:
            is_large = name in (LARGE, UNBUILT)
            limit = LARGE_CALLS_MAX if is_large else SHARED_CALLS_MAX if name else OTHER_CALLS_MAX
            return self._queues.setdefault((group, name), Queue(limit, is_large=is_large))
        return found
