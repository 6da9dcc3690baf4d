"""The ``Writer`` of a simulated fleet changes the feature flags on a schedule.

It also registers instances that never renew their keys, as if they had died at once. If the fleet asks for it, it
lets the holder of a lock die too, and registers new instances for the others to discover.
"""

from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from functools import partial
from itertools import count

from gevent import sleep
from gevent.event import Event
from gevent.pool import Group

from dkv_harness.load.counters.guarantees import TWO_LEADERS
from dkv_harness.load.fleet.detectors import Expiries, Report
from dkv_harness.load.fleet.shape import Series, Shape
from dkv_harness.load.fleet.stores import Failed, Store
from dkv_harness.results.fleet_rows import EXPIRY, TAKEOVER, WRITE
from dkv_harness.runtime.shared_clock import CLOCK

RETRY_S = 0.25
"""The pause after a failure. The client has already retried, unless the error is a permanent one."""
ADDRESS = "192.0.2.1:8080"
"""The value of a registration. Nobody connects to it."""

UNANSWERED_S = 0.6
"""A store does not serve while a write has waited this long. dkv's TTLs pause after that time without a leader."""

Reporter = Callable[[Iterable[Report]], None]


class Writer:
    """Writes the changes that one fleet's instances watch, and checks that the keys of dead instances expire.

    It runs in the process that leads the test, so that it outlives any worker. Each of its jobs has its own client.
    """

    def __init__(self, shape: Shape, new_store: Callable[[], Store], report: Reporter, *, restarts_ttls: bool) -> None:
        self.shape = shape
        self._new_store = new_store
        self._report = report
        self.expiries = Expiries(shape.overdue_s, restarts_ttls=restarts_ttls)
        self._takeovers = Expiries(shape.overdue_s, restarts_ttls=restarts_ttls, name=TAKEOVER, early_code=TWO_LEADERS)
        self._is_watching = Event()
        self._last_written = self._last_watched = -1
        """The numbers of the latest dead instance whose key was written, and of the latest that the watch has seen."""
        self._unanswered_s: dict[Store, float] = {}
        """For each job's client: when it sent the first of its writes since its last success."""
        self._due_s: dict[str, float] = {}
        """Maps each series of changes to the scheduled time of its first unacknowledged change. That time may be in the
        future.
        """

    def start(self, tasks: Group) -> None:
        """Spawn the writer's jobs in the greenlet group ``tasks``. They run until they are killed."""
        began_s = CLOCK.now_s()
        for place, series in enumerate(self.shape.series):
            # Deploys fall between two flags. Otherwise each would delay a flag.
            tasks.spawn(self._keep_changing, series, began_s + place / self.shape.changes_per_s / 2)
        tasks.spawn(self._keep_dying)
        tasks.spawn(self._watch_expiries)
        if self.shape.takeover_period_s:
            tasks.spawn(self._keep_taking_over, self.shape.takeover_period_s)
        if self.shape.discovery_period_s:
            tasks.spawn(self._keep_registering, self.shape.discovery_period_s, began_s)

    def check(self, *, has_leader: bool, elections: int) -> None:
        """Report the keys and locks that have become overdue. The arguments are what polls know of the cluster.

        Polls see only one group, and may lack the right to see any. So a write that waits stops the TTLs too. A watch
        that is behind cannot show an expiry; the instances' watches report such a store.
        """
        now_s = CLOCK.now_s()
        is_serving = has_leader and all(now_s - sent_s < UNANSWERED_S for sent_s in self._unanswered_s.values())
        is_watched = is_serving and self._last_watched >= self._last_written
        self._report(self.expiries.overdue(now_s, is_serving=is_watched, elections=elections))
        self._report(self._takeovers.overdue(now_s, is_serving=is_serving, elections=elections))

    def has_passed_a_ttl(self, now_s: float) -> bool:
        return self.expiries.has_expired or any(due_s < now_s for due_s in self.expiries.due_s())

    def delays(self) -> Iterator[tuple[str, float]]:
        """Yield (request name, end of the TTL) for each key and lock of a dead instance that is still there."""
        for expiries in (self.expiries, self._takeovers):
            yield from ((expiries.name, due_s) for due_s in expiries.due_s())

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
                values = dict.fromkeys(series.keys, self.shape.value_of(number, due_s))
                while not self._write(store, partial(store.write, values), due_s):
                    sleep(RETRY_S)
                self._report([Report(WRITE, CLOCK.now_s() - due_s, "")])

    def _write(self, store: Store, write: Callable[[], object], since_s: float) -> bool:
        """Call ``write``, and return whether it succeeded. A failure is reported with its wait since ``since_s``.

        The client ``store`` counts as waiting until its next success.
        """
        self._unanswered_s.setdefault(store, CLOCK.now_s())
        try:
            write()
        except Failed as failure:
            self._report([Report(WRITE, CLOCK.now_s() - since_s, failure.code)])
            return False
        del self._unanswered_s[store]
        return True

    def _keep_dying(self) -> None:
        shape = self.shape
        self._is_watching.wait()  # A key could expire unseen.
        with closing(self._new_store()) as store:
            for number in count():
                key = f"{shape.dead_peers}{number}"
                if self._die(store, self.expiries, key, partial(store.write_expiring, key, ADDRESS, shape.ttl_s)):
                    self._last_written = number
                sleep(shape.death_period_s)

    def _die(self, store: Store, expiries: Expiries, key: str, write: Callable[[], float]) -> bool:
        """Leave a key or a lock behind by ``write``, which returns its TTL. Return whether that succeeded."""
        sent_s = CLOCK.now_s()
        expiries.sent(key, self.shape.ttl_s, sent_s)
        has_died = self._write(store, lambda: expiries.acknowledged(key, write()), sent_s)
        self._unanswered_s.pop(store, None)  # A failed write is not resent, and the next death may be far off.
        return has_died

    def _watch_expiries(self) -> None:
        def on_open() -> None:
            self.expiries.interrupted()
            self._is_watching.set()

        def on_change(key: str, value: str | None, revision: int) -> None:
            self._last_watched = max(self._last_watched, int(key.removeprefix(self.shape.dead_peers)))
            if value is None:
                self._report(self.expiries.removed(key, CLOCK.now_s()))

        with closing(self._new_store()) as store:
            while True:
                try:
                    store.follow(self.shape.dead_peers, on_open, on_change)
                except Failed as failure:
                    self.expiries.interrupted()
                    self._report([Report(EXPIRY, 0.0, failure.code)])
                sleep(RETRY_S)

    def _keep_taking_over(self, period_s: float) -> None:
        """Let a lock's holder die, and time how long after its TTL the next one leads.

        Each round has a new lock, so that a release which failed in an outage cannot delay the next round.
        """
        shape = self.shape
        with closing(self._new_store()) as holder, closing(self._new_store()) as successor:
            for number in count():
                name = f"{shape.abandoned_locks}{number}"
                next_s = CLOCK.now_s() + period_s
                if self._die(holder, self._takeovers, name, partial(holder.lock_and_die, name, shape.ttl_s)):
                    while not self._take_over(successor, name):
                        sleep(RETRY_S)
                sleep(max(RETRY_S, next_s - CLOCK.now_s()))

    def _take_over(self, store: Store, name: str) -> bool:
        has_led = False
        try:
            with store.locked(name, self.shape.ttl_s):
                has_led = True
                self._report(self._takeovers.removed(name, CLOCK.now_s()))
        except Failed as failure:
            self._report([Report(TAKEOVER, 0.0, failure.code)])
        return has_led

    def _keep_registering(self, period_s: float, began_s: float) -> None:
        """Register new instances on schedule, and resend each until it is acknowledged, as ``Discoveries`` expects."""
        shape = self.shape
        with closing(self._new_store()) as store:
            for number in count(1):
                due_s = began_s + number * period_s
                sleep(max(0, due_s - CLOCK.now_s()))
                value = shape.value_of(number, due_s)
                register = partial(store.write_expiring, f"{shape.new_peers}{number}", value, shape.ttl_s)
                while not self._write(store, register, CLOCK.now_s()):
                    sleep(RETRY_S)
