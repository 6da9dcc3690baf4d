"""The ``Writer`` of a simulated fleet changes the feature flags on a schedule.

It also registers instances that never renew their keys, as if they had died at once.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from itertools import count

from gevent import sleep
from gevent.pool import Group

from dkv_harness.load.clients.fleet_rows import EXPIRY, WRITE
from dkv_harness.load.fleet.detectors import Expiries, Report
from dkv_harness.load.fleet.shape import Series, Shape
from dkv_harness.load.fleet.stores import Failed, Store
from dkv_harness.runtime.shared_clock import CLOCK

RETRY_S = 0.25
"""The pause after a failure. The client has already retried, unless the error is a permanent one."""
ADDRESS = "192.0.2.1:8080"
"""The value of a registration. Nobody connects to it."""

Reporter = Callable[[Iterable[Report]], None]


class Writer:
    """Writes the changes that one fleet's instances watch, and checks that the keys of dead instances expire.

    It runs in the process that leads the test, so that it outlives any worker. Each of its jobs has its own client.
    """

    def __init__(self, shape: Shape, new_store: Callable[[], Store], report: Reporter) -> None:
        self._shape = shape
        self._new_store = new_store
        self._report = report
        self.expiries = Expiries(shape.ttl_s)
        self._due_s: dict[str, float] = {}
        """Maps each series of changes to the scheduled time of its first unacknowledged change. That time may be in the
        future.
        """

    def start(self, tasks: Group) -> None:
        """Spawn the writer's jobs in the greenlet group ``tasks``. They run until they are killed."""
        began_s = CLOCK.now_s()
        for place, series in enumerate(self._shape.series):
            # Deploys fall between two flags. Otherwise each would delay a flag.
            tasks.spawn(self._keep_changing, series, began_s + place / self._shape.changes_per_s / 2)
        tasks.spawn(self._keep_dying)
        tasks.spawn(self._watch_expiries)

    def waits(self) -> Iterator[tuple[str, float]]:
        """Yield (request name, start of the wait) for each write that may be waiting for its acknowledgement."""
        yield from ((WRITE, due_s) for due_s in self._due_s.values())

    def _keep_changing(self, series: Series, began_s: float) -> None:
        """Write the changes of ``series`` on schedule, and resend each until it is acknowledged, as ``Changes``
        expects.

        After a stall, the overdue changes are sent one after the other.
        """
        with closing(self._new_store()) as store:
            for number in count():
                due_s = self._due_s[series.name] = began_s + number * series.period_s
                sleep(max(0, due_s - CLOCK.now_s()))
                values = dict.fromkeys(series.keys, self._shape.value_of(number, due_s))
                while not self._write(store, values, due_s):
                    sleep(RETRY_S)

    def _write(self, store: Store, values: dict[str, str], due_s: float) -> bool:
        code = ""
        try:
            store.write(values)
        except Failed as failure:
            code = failure.code
        self._report([Report(WRITE, CLOCK.now_s() - due_s, code)])
        return not code

    def _keep_dying(self) -> None:
        shape = self._shape
        with closing(self._new_store()) as store:
            for number in count():
                key = f"{shape.dead_peers}{number}"
                sent_s = CLOCK.now_s()
                self.expiries.sent(key, sent_s)
                try:
                    store.write_expiring(key, ADDRESS, shape.ttl_s)
                    self.expiries.acknowledged(key)
                except Failed as failure:
                    self._report([Report(WRITE, CLOCK.now_s() - sent_s, failure.code)])
                sleep(shape.death_period_s)

    def _watch_expiries(self) -> None:
        def on_change(key: str, value: str | None, revision: int) -> None:
            if value is None:
                self._report(self.expiries.removed(key, CLOCK.now_s()))

        with closing(self._new_store()) as store:
            while True:
                try:
                    store.follow(self._shape.dead_peers, lambda: None, on_change)
                except Failed as failure:
                    self.expiries.interrupted()
                    self._report([Report(EXPIRY, 0.0, failure.code)])
                sleep(RETRY_S)
