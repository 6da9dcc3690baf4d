"""An ``Instance`` is one member of a simulated fleet.

It keeps its registration key alive, watches the feature flags and its peers, and may compete for the leader lock.
"""

import uuid
from collections.abc import Callable, Iterator
from typing import Any

from gevent import sleep
from gevent.event import Event

from dkv_harness.load.fleet.detectors import Changes, Discoveries, Leadership, Presence, Report
from dkv_harness.load.fleet.shape import Shape, parse_value
from dkv_harness.load.fleet.stores import Failed, Store
from dkv_harness.load.fleet.writer import ADDRESS, Reporter
from dkv_harness.load.patches.raised import OwnGreenlets
from dkv_harness.results.fleet_rows import FLAG, LOCK, REGISTRATION
from dkv_harness.runtime.shared_clock import CLOCK

RETRY_S = 1.0
"""The pause before a failed job is restarted. All instances may fail at once, for example with a wrong token."""
LEADER_POLL_S = 0.05
"""How often the fleet's leader checks whether it still holds the lock. The check is local and sends no request."""


class Instance:
    """One simulated service instance, which starts running as soon as it is created.

    Each of its jobs is a greenlet, and all jobs share the client ``store``. The fleet's instances in one process share
    ``discoveries``.
    """

    def __init__(self, shape: Shape, store: Store, report: Reporter, discoveries: Discoveries | None = None) -> None:
        self.store = store
        self._discoveries = discoveries
        self._shape = shape
        self._report = report
        self._key = f"{shape.peers}{uuid.uuid4().hex[:12]}"
        self._presence = Presence(CLOCK.now_s())
        self._revision: Callable[[], int] = int
        self._expect_changes()
        self._jobs = OwnGreenlets()
        self._contending: Any = None
        self._jobs.spawn(self._repeat, FLAG, lambda: store.follow(shape.flags, self._expect_changes, self._on_flag))
        self._jobs.spawn(
            self._repeat, REGISTRATION, lambda: store.follow(shape.peers, self._expect_peers, self._on_peer)
        )
        self._jobs.spawn(self._repeat, REGISTRATION, self._stay_registered)

    def stop(self) -> None:
        """Close the watches, give up the lock, and remove the key."""
        self._report = lambda _: None  # The removal of its key is no loss now.
        self._jobs.kill()
        if self._discoveries:
            self._discoveries.left(self)
        self.store.close()

    def check(self, now_s: float) -> None:
        """Report the watched changes that are overdue at ``now_s``, and any new registration of this instance's key."""
        for changes in self._changes:
            self._report(changes.overdue(now_s, self._shape.overdue_s))
        self._report(self._presence.registered(self._revision(), CLOCK.now_s()))

    def waits(self) -> Iterator[tuple[str, float]]:
        """Yield (request name, start of the wait) for each thing that this instance may be waiting for."""
        yield from ((changes.series.name, changes.waiting_since_s) for changes in self._changes)
        yield REGISTRATION, self._presence.waiting_since_s

    def start_contending(self, leadership: Leadership) -> None:
        if self._contending is None:
            self._contending = self._jobs.spawn(self._contend, leadership)

    def stop_contending(self) -> None:
        if self._contending is not None:
            self._contending.kill(block=False)
        self._contending = None

    def _repeat(self, name: str, job: Callable[[], None]) -> None:
        while True:
            try:
                job()
            except Failed as failure:
                self._report([Report(name, 0.0, failure.code)])
                sleep(RETRY_S)

    def _expect_changes(self) -> None:
        """Reset the detectors of missed changes when a new watch opens.

        The previous watch ended with an error, so the application knows of the gap, and the gap does not count as
        missed changes.
        """
        self._changes = [Changes(series, CLOCK.now_s()) for series in self._shape.series]
        self._changes_by_key = {key: changes for changes in self._changes for key in changes.series.keys}

    def _on_flag(self, key: str, value: str | None, revision: int) -> None:
        if value is not None and key in self._changes_by_key:
            number, due_s = parse_value(value)
            self._report(self._changes_by_key[key].heard(key, revision, number, due_s, CLOCK.now_s()))

    def _expect_peers(self) -> None:
        if self._discoveries:
            self._discoveries.opened(self, CLOCK.now_s())

    def _on_peer(self, key: str, value: str | None, revision: int) -> None:
        if value is None and key == self._key:
            self._report(self._presence.removed(revision, CLOCK.now_s()))
        elif self._discoveries and value is not None and key.startswith(self._shape.new_peers):
            self._discoveries.heard(self, *parse_value(value), CLOCK.now_s())

    def _stay_registered(self) -> None:
        with self.store.registered(self._key, ADDRESS, self._shape.ttl_s) as self._revision:
            self._report(self._presence.registered(self._revision(), CLOCK.now_s()))
            Event().wait()

    def _contend(self, leadership: Leadership) -> None:
        def lead() -> None:
            with self.store.locked(self._shape.lock, self._shape.ttl_s) as is_held:
                self._report(leadership.acquired(self, is_held, CLOCK.now_s()))
                try:
                    while leadership.leads(self):
                        sleep(LEADER_POLL_S)
                        self._report(leadership.check(CLOCK.now_s()))
                finally:
                    leadership.resigned(self, CLOCK.now_s())

        leadership.joined(self, CLOCK.now_s())
        try:
            self._repeat(LOCK, lead)
        finally:
            leadership.left(self, CLOCK.now_s())
