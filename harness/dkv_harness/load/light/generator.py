"""``LightGenerator`` sends a plain test's requests through an ``OpenLoop``, while Locust's users stay idle.

It draws the same requests as dkv's users would, and sends them to the same nodes. Successes are counted in batches.
Failures are reported to Locust one by one, as a user reports them.
"""

import math
import random
import time
from argparse import Namespace
from bisect import bisect
from collections.abc import Callable, Mapping
from contextlib import closing
from itertools import accumulate
from typing import Protocol

import gevent
import msgspec
from gevent.pool import Pool
from locust.env import Environment

from dkv_harness.generators.open_loop import OpenLoop
from dkv_harness.generators.responses import Response
from dkv_harness.load.clients import records
from dkv_harness.load.clients.connection import Connection, RequestEncoder, connect
from dkv_harness.load.clients.pool import OPENING_PATH
from dkv_harness.load.clients.redirects import forwarded
from dkv_harness.load.clients.replies import failure, rejection_in
from dkv_harness.load.clients.routing import LEADERS_LEVELS, RoutedRequest, Router
from dkv_harness.load.clients.targets import Access
from dkv_harness.load.counters import reporting
from dkv_harness.load.counters.calls import CALLS
from dkv_harness.load.counters.hiccups import Hiccups
from dkv_harness.load.counters.ledger import Ledger, Wait
from dkv_harness.load.counters.window import LIGHT
from dkv_harness.load.light import plain
from dkv_harness.load.light.tally import BATCH_S, METHOD, Tally, route_of
from dkv_harness.load.options.flags import Plan
from dkv_harness.load.pacing.pacer import HANDSHAKING_USERS_MAX, TICK_S_MIN, USERS_MAX
from dkv_harness.load.patches.raised import RAISED, OwnGreenlets
from dkv_harness.load.patches.runners import runner_of
from dkv_harness.runtime.shared_clock import CLOCK
from dkv_harness.workloads.zipf import Zipf

HANDSHAKES_MAX = 4
"""The most TLS connections to one node that are opened at a time during the load.

A handshake costs as much as a hundred requests. Many at once would delay the replies, which calls for yet more.
"""
GATHER_S_MAX = 0.005
GATHER_S_PER_RATE = 5e-7
"""At high rates, requests are sent in bursts: of up to 1 ms at 2,000 per second, and up to GATHER_S_MAX from 10,000 on.

Near the limit, that takes a quarter less of the generator's CPU time. On shared cores it halves the p99.
"""
_READABLE = 1


class LightRun(Protocol):
    """What ``LightGenerator`` needs of its process's ``Run``."""

    environment: Environment
    options: Namespace
    plan: Plan
    ledger: Ledger
    zipf: Zipf
    value: str
    renew_routes: Callable[[], None]

    @property
    def access(self) -> Access: ...

    def router(self) -> Router: ...


class LightGenerator:
    """The light generator of one process for one test. It sends nothing before ``set_rate``."""

    def __init__(self, run: LightRun, pauses: Hiccups | None) -> None:
        self._run = run
        self._ledger = run.ledger
        self._router = run.router()
        self._tally = Tally(run.ledger, run.environment.stats, pauses)
        self._rng = random.Random()
        self._level = run.options.dkv_level
        self._templates: dict[tuple[str, str, bool], tuple[bytes, bytes]] = {}
        """The bytes of a request before and after its key, by its operation, node and ``is_forwarded``."""
        self._users: Mapping[str, float] = {}
        self._bounds: list[float] = []
        """The cumulative shares of all but the last of ``plain.OPERATIONS``."""
        self._is_rate_over = False
        self._begun = 0
        self._opening = gevent.Greenlet()
        self._loop = OpenLoop(
            self,
            open_max=USERS_MAX,
            dialling_max=HANDSHAKES_MAX if run.access.tls else HANDSHAKING_USERS_MAX,
            timeout_s=run.options.dkv_timeout,
            tick_s_min=TICK_S_MIN,
        )
        self._loop.allow(CALLS.allowance.limit)
        self._greenlets = OwnGreenlets()
        self._greenlets.spawn(self._poll)
        self._greenlets.spawn(self._keep_current)

    @property
    def is_connecting(self) -> bool:
        return bool(self._opening)

    @property
    def open_count(self) -> int:
        return len(self._loop.open)

    def waits(self) -> list[Wait]:
        """Return the requests that are in flight."""
        now_s = time.monotonic()
        origin_s = CLOCK.origin_s
        return [
            Wait(origin_s + request.due_s, now_s - request.due_s, METHOD, route_of(request.operation)[0])
            for request in self._loop.open
        ]

    def set_rate(self, rate_per_s: float, users: Mapping[str, float]) -> None:
        """Change the rate, as ``Pacer.set_rate`` does. The classes in ``users`` determine the mix."""
        if rate_per_s and self._is_rate_over:
            return
        if users and users != self._users:
            self._users = users
            self._bounds = self._bounds_of(users)
        self._loop.gather_s_max = min(GATHER_S_MAX, rate_per_s * GATHER_S_PER_RATE)
        self._ledger.window.counts["unsent"] += self._loop.set_rate(rate_per_s)

    def end_rate(self) -> None:
        """Begin no further request. Those in flight are still answered."""
        self._is_rate_over = True
        self.set_rate(0, {})

    def provide(self, users: Mapping[str, float]) -> None:
        """Begin to open as many connections as these users would."""
        self._opening.kill(block=False)
        self._opening = self._greenlets.spawn(self._open_ahead, min(USERS_MAX, sum(users.values())))

    def flush(self) -> None:
        """Count all that has happened so far."""
        self._tally.flush()
        self._ledger.window.counts[LIGHT] += self._begun
        self._begun = 0
        self._loop.allow(max(0, CALLS.allowance.limit - CALLS.allowance.ended - self.open_count))

    def close(self) -> None:
        """Stop for good. A request that is still in flight counts as unanswered."""
        self._greenlets.kill()
        self.flush()
        self._ledger.abandoned += self.waits()
        self._loop.close()

    def begin(self, due_s: float, late_s: float | None) -> RoutedRequest:
        self._begun += 1
        if late_s is None:
            self._ledger.window.counts["queued"] += 1
        else:
            self._ledger.window.sent(late_s)
        rng = self._rng
        operation = plain.OPERATIONS[bisect(self._bounds, rng.random())]
        is_read = operation == "get"
        key = records.key(self._run.zipf.draw(rng))
        request = self._router.begin(operation, key, not is_read or self._level in LEADERS_LEVELS)
        request.due_s = due_s
        request.may_repeat = is_read
        self._encode(request, key)
        return request

    def take_response(self, request: RoutedRequest, response: Response) -> bool:
        if self._router.follow(request, response):
            self._encode(request, request.key or "")
            return True
        status = response.status_code
        is_read = request.may_repeat
        code = None if status == 200 else failure(status, response.content, response.error, mutates=not is_read)
        self._router.end(request, response, code)
        if status == 404 and is_read and code is None:
            self._ledger.window.empty["get"] += 1
        if code is None and self._ledger.closed_s == math.inf:
            self._tally.note(request.operation, request.node, request.due_s, len(response.content))
        else:
            self._report(request, response, code)
        return False

    def dial(self, node: str) -> None:
        self._greenlets.spawn(self._dial, node)

    def _report(self, request: RoutedRequest, response: Response, code: str | None) -> None:
        """Report one request to Locust: a failure, or one that ends after the measured interval."""
        route = route_of(request.operation)
        if code is None:
            self._ledger.timeline.shares.answered(request.node, CLOCK.now_s())
        else:
            self._ledger.note_rejection(route, code, rejection_in(response))
        url = f"{self._run.access.scheme}://{request.node}/"
        took_s = time.monotonic() - request.due_s
        reporting.fire(self._run.environment, route, took_s, code, request.node, {}, response, url)

    def _bounds_of(self, users: Mapping[str, float]) -> list[float]:
        read_share = self._run.plan.read_share
        if read_share is not None:
            return [read_share, 1]
        weights = dict.fromkeys(plain.OPERATIONS, 0.0)
        for name, count in users.items():
            operations = plain.operations_of(self._run.environment.user_classes_by_name[name])
            for operation in operations:
                weights[operation] += count / len(operations)
        *bounds, total = accumulate(weights.values())
        return [bound / total for bound in bounds]

    def _encode(self, request: RoutedRequest, key: str) -> None:
        kind = request.operation, request.node, request.is_forwarded
        before, after = self._templates.get(kind) or self._templates.setdefault(kind, self._template(*kind))
        request.data = before + key.encode() + after

    def _template(self, operation: str, node: str, is_forwarded: bool) -> tuple[bytes, bytes]:
        """Encode a request, and split it around its key. All keys have the same length."""
        run = self._run
        key = records.key(0)
        command = {"cmd": operation, "key": key}
        command |= {"get": {"level": self._level}, "set": {"val": run.value}, "delete": {}}[operation]
        encoder = RequestEncoder(node, run.access.json_headers, is_tls=run.access.tls is not None)
        data = encoder.encode(METHOD, forwarded("/") if is_forwarded else "/", msgspec.json.encode(command))
        before, _, after = data.rpartition(key.encode())
        return before, after

    def _poll(self) -> None:
        hub = gevent.get_hub()
        with hub.loop.io(self._loop.fileno(), _READABLE) as readable:
            while True:
                hub.wait(readable)
                self._loop.poll()

    def _keep_current(self) -> None:
        """Until killed, count the results, and follow what the page's Edit has changed."""
        run = self._run
        while True:
            gevent.sleep(BATCH_S)
            self.flush()
            self._loop.open_max = max(USERS_MAX, runner_of(run.environment).user_count)
            if run.options.dkv_level != self._level:
                self._level = run.options.dkv_level
                self._templates.clear()
            self._greenlets.spawn(run.renew_routes)

    def _dial(self, node: str) -> None:
        try:
            connected = connect(node, self._run.options.dkv_timeout, self._run.access.tls)
        except OSError as error:
            self._loop.end_dial(node, error)
        else:
            self._loop.end_dial(node, connected)

    def _open_ahead(self, users: float) -> None:
        dialling = Pool(HANDSHAKING_USERS_MAX)
        unreachable: set[str] = set()

        def open_one(node: str) -> None:
            access = self._run.access
            with closing(Connection(node, access.tls, access.json_headers, self._run.options.dkv_timeout)) as opened:
                opened.exchange("GET", OPENING_PATH, b"")
                if connected := opened.detach():
                    self._loop.add(node, connected)
                else:
                    unreachable.add(node)

        try:
            for node, share in self._router.shares_ahead().items():
                for _ in range(math.ceil(share * users) - self._loop.connections(node)):
                    if node not in unreachable:
                        dialling.spawn(RAISED.guarded(open_one), node)
            dialling.join()
        finally:
            dialling.kill()
