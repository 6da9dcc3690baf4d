"""A Locust user that writes a key and watches it, to measure the delay from each write to its watch event.

Because one user does both, both times come from the same clock.
"""

import time
import uuid
from itertools import count
from typing import Any

import gevent
from locust import tag
from locust.env import Environment

from dkv.client import Client, DkvError
from dkv.client.watches.watch_sync import Watch
from dkv_harness.load.users.deliveries import Deliveries, Delivery
from dkv_harness.load.users.user import KvUser

TTL_S = 600
"""The TTL of the watched keys. Each test uses new keys, which should not stay in the store."""


class WatchingUser(KvUser):
    """Writes a key of its own and watches it with ``dkv.client``, which moves to another node if one is lost."""

    abstract = True
    takes_workload = False
    needs_dkv = True

    def __init__(self, environment: Environment) -> None:
        super().__init__(environment)
        self._own_key = f"load-watch:{uuid.uuid4().hex}"
        self._numbers = count()
        self._deliveries = Deliveries()
        self._listener: Any = None

    @tag("watch")
    def watch(self) -> None:
        """Write the key once more, after opening the watch if none is open."""
        if not self._listener and not self._open():
            return
        turn = self.take_turn()  # Wait first, so that the event's delay does not include the wait.
        self._report("event", *self._deliveries.overdue(time.monotonic(), self.network_timeout))
        number = next(self._numbers)
        value = str(number).zfill(len(self.run_of.value))
        self._deliveries.sent(number, time.monotonic())
        command = {"cmd": "set", "key": self._own_key, "val": value, "ttl": TTL_S}
        if not self._do(command, at_leader=True, turn=turn).has_succeeded:
            self._deliveries.failed(number)

    def on_stop(self) -> None:
        """Close the watch. Events that are still on their way are not counted."""
        if self._listener:
            self._listener.kill()
        super().on_stop()

    def _open(self) -> bool:
        began_s = time.monotonic()
        access = self.run_of.access
        try:
            with Client(self.run_of.nodes.known, self.network_timeout, token=access.token, ca=access.tls) as client:
                watch = client.watch(self._own_key)  # The watch has its own connection, and outlives the client.
        except DkvError as error:
            self._report("watch", Delivery(time.monotonic() - began_s, error.code))
            return False
        self._report("watch", Delivery(time.monotonic() - began_s))
        self._deliveries = Deliveries()  # An earlier watch has ended with an error, which announced the gap.
        self._listener = gevent.spawn(self._listen, watch)
        return True

    def _listen(self, watch: Watch) -> None:
        try:
            with watch:
                for event in watch:
                    if isinstance(event.val, str):
                        number = int(event.val.lstrip("0") or "0")  # ``int`` refuses thousands of digits.
                        self._report("event", *self._deliveries.heard(number, event.revision, time.monotonic()))
        except DkvError as error:
            self._report("watch", Delivery(0.0, error.code))

    def _report(self, name: str, *deliveries: Delivery) -> None:
        for delay_s, failure in deliveries:
            self.environment.events.request.fire(
                request_type="WATCH",
                name=f"kv:{name}",
                response_time=delay_s * 1000,
                response_length=0,
                exception=failure,
                context={},
            )
