"""Synchronises a worker's ``CLOCK`` with its master's, so that its requests are counted in the right event.

A worker's wall clock is not used. The master sends its time before a test, and that value is off by the message's
delay. The worker then corrects it by measuring round trips, as NTP does, and repeats that in case its clock drifts.
"""

from collections.abc import Iterable, Iterator
from time import monotonic
from typing import Any, NamedTuple

from gevent import sleep
from gevent.event import Event

from dkv_harness.runtime.shared_clock import CLOCK

FIRST_TIME = "dkv_first_time"
"""The master's message before a test. It has the master's time and the origin of its clock."""
TIME = "dkv_time"
"""The message type of a worker's request for the time, and of the master's reply.

The request has the worker's monotonic time, and the reply adds the master's time.
"""
DELAY_S_MAX = 1.0
"""The maximum plausible delay of the message in which a master sends its time to a worker.

A clock's origin is the offset of ``CLOCK`` from the monotonic clock, and processes on one machine can share it. So the
worker computes the message's delay as if it had the master's origin. If the result is between 0 and this value, it
adopts that origin unchanged.
"""
ROUND_TRIPS = 8
"""The number of round trips by which a worker measures its master's clock.

Only the shortest is used, since a busy process delays some of them.
"""
ANSWER_S = 3.0
"""The timeout of one round trip. Locust gives up on a process that is silent for longer."""
PERIOD_S = 30.0
"""How often the measurement is repeated. In that time a clock without NTP drifts by a few milliseconds."""


class RoundTrip(NamedTuple):
    """One reading of the master's clock, between two readings of the worker's monotonic clock."""

    sent_s: float
    master_s: float
    received_s: float


def first_origin_s(master_origin_s: float, master_s: float, received_s: float) -> float:
    """Return a worker's initial clock origin, which is the offset of ``CLOCK`` from its monotonic clock.

    The worker received the master's time ``master_s`` at its own monotonic time ``received_s``.
    """
    delay_s = master_origin_s + received_s - master_s
    return master_origin_s if 0 <= delay_s <= DELAY_S_MAX else master_s - received_s


def corrected_origin_s(origin_s: float, trips: Iterable[RoundTrip]) -> float:
    """Return a worker's clock origin, corrected by the shortest of the round trips to its master.

    ``origin_s`` is returned unchanged if it is consistent with that round trip.
    """
    shortest = min(trips, key=lambda trip: trip.received_s - trip.sent_s, default=None)
    if shortest is None:
        return origin_s
    earliest_s = shortest.master_s - shortest.received_s
    latest_s = shortest.master_s - shortest.sent_s
    return origin_s if earliest_s <= origin_s <= latest_s else (earliest_s + latest_s) / 2


def serve(runner: Any) -> None:
    """Have a master answer its workers' questions for the time."""

    def answer(msg: Any, **_: Any) -> None:
        runner.send_message(TIME, (msg.data, CLOCK.now_s()), msg.node_id)

    runner.register_message(TIME, answer)


def send_first_time(runner: Any, worker: str | None) -> None:
    """Send a master's time to one worker, or to all."""
    runner.send_message(FIRST_TIME, (CLOCK.origin_s, CLOCK.now_s()), worker)


def hear_first_time(runner: Any) -> None:
    """Register a listener that sets a worker's clock whenever its master sends the time before a test."""

    def adopt(msg: Any, **_: Any) -> None:
        master_origin_s, master_s = msg.data
        CLOCK.pin(first_origin_s(master_origin_s, master_s, monotonic()))

    runner.register_message(FIRST_TIME, adopt)


class RoundTrips:
    """Keeps a worker's clock synchronised with its master's, by timing round trips to the master."""

    def __init__(self, runner: Any) -> None:
        self._runner = runner
        self._last: RoundTrip | None = None
        self._answered = Event()
        runner.register_message(TIME, self._take_answer)

    def keep_correcting(self) -> None:
        """Correct this worker's clock immediately, and again after every PERIOD_S, until killed."""
        while True:
            trips = [*self._measure()]
            CLOCK.pin(corrected_origin_s(CLOCK.origin_s, trips))
            sleep(PERIOD_S)

    def _measure(self) -> Iterator[RoundTrip]:
        for _ in range(ROUND_TRIPS):
            self._answered.clear()
            self._runner.send_message(TIME, monotonic())
            if self._answered.wait(ANSWER_S) and self._last:
                yield self._last

    def _take_answer(self, msg: Any, **_: Any) -> None:
        sent_s, master_s = msg.data
        self._last = RoundTrip(sent_s, master_s, monotonic())
        self._answered.set()
