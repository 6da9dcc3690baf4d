"""The logic of a wait for a key or a lock: how it is counted, how it polls, and how it ends. Does no I/O.

A wait is a series of long *polls*. A node answers a poll as soon as the awaited event happens, or else after some
seconds. Invariants:

- No call of a wait lasts beyond the wait's timeout plus ``GRACE_S``. The exception is a timeout of 0, which makes one
  call with the client's usual timeout.
- Once its client is closed, a wait sends no further poll, and raises ``ClientClosed``.
"""

import math
from collections.abc import Callable
from typing import Any, Final

from msgspec.structs import replace

from dkv.client.logs import log_warning
from dkv.client.open_waits import Waits
from dkv.client.requests import arguments, calls
from dkv.client.requests.arguments import Duration
from dkv.client.requests.calls import Call, Steps
from dkv.client.requests.protocol import ABSENT, Answer, Garbage
from dkv.errors import (
    BadArgument,
    DkvError,
    InternalError,
    Locked,
    UnknownOutcome,
    WaitTimeout,
    WrongCluster,
)
from dkv.notation import quoted

GRACE_S: Final = 0.8
"""How long after its timeout a wait still accepts the answer to its last poll.

The documentation promises that a wait ends within one second of its timeout.
"""

PAUSE_S: Final = 0.25
"""The pause before a wait for a key or a lock polls again, after its last poll has failed at all nodes."""

LEAST_S: Final = 0.001
"""The shortest poll and the shortest timeout of a call. It is the resolution of the times in a request."""

CROWD: Final = 256
"""If a client has more than this many open waits for keys and locks, each new wait first yields to other tasks.

That keeps a burst of waits from blocking the event loop. It also lets the whole burst be counted before any of its
waits chooses the length of its polls, which depends on that count.
"""


def is_outage(error: DkvError) -> bool:
    """Return whether the error may be temporary, so that a wait for a key or a lock should keep trying.

    ``WrongCluster`` is not treated as temporary, because the other cluster knows none of this client's fencing tokens.
    """
    if isinstance(error, UnknownOutcome | InternalError):  # The latter is also a proxy's page that no node answers.
        return not isinstance(error.__cause__, Garbage)
    return error.retryable and not isinstance(error, WrongCluster)


class Waiting:
    """One wait for a key or a lock, timed from its creation. ``timeout_s`` is None to wait for ever, and 0 to
    ask once.
    """

    def __init__(self, waits: Waits, timeout_s: float | None, clock: Callable[[], float]) -> None:
        self._waits = waits
        self._clock = clock
        self._asks_once = timeout_s == 0
        self._until = math.inf if timeout_s is None else clock() + timeout_s

    def within(self, seconds: float) -> float:
        """Shorten a poll or a pause to the time that the wait has left."""
        return 0.0 if self._asks_once else max(LEAST_S, min(seconds, self._until - self._clock()))

    def step(self, call: Call[Any], timeout_s: float) -> tuple[Call[Any], float]:
        """Return ``call`` with its timeout, shortened so that the call ends no later than this wait does."""
        if not self._asks_once:
            timeout_s = max(LEAST_S, min(timeout_s, self._until + GRACE_S - self._clock()))
        return replace(call, waits=self._waits), timeout_s

    def polling(self, poll: Callable[[], Steps], subject: str, warn: Callable[[str], None] = log_warning) -> Steps:
        """Repeat ``poll`` until it succeeds. Call ``warn`` once for each outage. At the timeout, raise the
        last error.
        """
        is_warned = False
        self._waits.open.add(self)
        try:
            if len(self._waits.open) > CROWD:
                yield None, 0.0
            while True:
                try:
                    yield from poll()
                except Locked, WaitTimeout:
                    if self._clock() >= self._until:
                        raise
                    is_warned = False
                except DkvError as error:
                    if self._clock() >= self._until or not is_outage(error):
                        raise
                    if not is_warned:
                        cause = error.__cause__ if isinstance(error.__cause__, DkvError) else error
                        warn(f"dkv: no node serves {subject}; still waiting. {cause.message}")
                    is_warned = True
                    yield None, self.within(PAUSE_S)
                else:
                    return
        finally:
            self._waits.open.discard(self)


class KeyWait:
    """One wait for a key to appear, disappear or change.

    Run the calls that the method ``waiting`` yields. Afterwards, ``answer`` has the key's state. The constructor raises
    ``BadArgument`` for invalid arguments.
    """

    def __init__(self, key: str, until: str | None, revision: int | None, timeout: Duration | None) -> None:
        if until not in ((None, "exists", "gone") if revision is None else (None, "changed")):
            raise BadArgument(
                f"until is {quoted(until)}. "
                'Wait with until="exists", with until="gone", or with revision=N. Nothing was sent.'
            )
        self._key = key
        self._condition: dict[str, str | int] = (
            {"until": until or "exists"} if revision is None else {"revision": arguments.revision("revision", revision)}
        )
        self._timeout_s = arguments.wait_timeout(timeout)
        self.answer: Answer = ABSENT

    def waiting(self, waits: Waits, clock: Callable[[], float], answer_s: float) -> Steps:
        """Return a generator of the long polls that wait for the key. It keeps retrying through outages.

        A poll's timeout is the time for which it asks the node to wait, plus the margin ``answer_s`` for the answer.
        Unless the wait's timeout is 0, that margin is raised to at least ``GRACE_S``. With a smaller margin, the node
        would answer early, and be asked again at once.
        """
        waiting = Waiting(waits, self._timeout_s, clock)
        if self._timeout_s != 0:
            answer_s = max(answer_s, GRACE_S)

        def poll() -> Steps:
            wait_s = waiting.within(waits.key_poll_s())
            self.answer = yield waiting.step(calls.wait(self._key, self._condition, wait_s), wait_s + answer_s)

        return waiting.polling(poll, f"key {self._key!r}")
