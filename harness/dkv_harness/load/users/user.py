"""``KvUser`` is the base class of dkv's Locust users. It draws a key, sends the operation, and reports the outcome.

A dead node never causes an exception. The request is reported as a failure with an error code, and the node is avoided
until it is ready again. "At a given rate" means an open loop, in which ``Pacer`` decides when each user sends.
"""

import random
import sys
import time
from itertools import count
from typing import Any, NamedTuple
from urllib.parse import quote

import msgspec
from gevent import getcurrent, sleep
from locust import FastHttpUser, tag
from locust.env import Environment
from locust.exception import StopUser

from dkv_harness.generators.responses import Response
from dkv_harness.load.clients import asyncio_loop, records
from dkv_harness.load.clients.pool import Pool
from dkv_harness.load.clients.redirects import forwarded
from dkv_harness.load.clients.replies import (
    Answer,
    failure,
    found_nothing,
    needs_base64,
    rejection_in,
    value_in,
)
from dkv_harness.load.clients.routing import LEADERS_LEVELS, RoutedRequest
from dkv_harness.load.counters import reporting
from dkv_harness.load.counters.calls import CALLS
from dkv_harness.load.pacing.pacer import Pacer
from dkv_harness.load.patches.http_clients import PacedEvent
from dkv_harness.load.run import SEED, run_of
from dkv_harness.results.request_log import Route
from dkv_harness.runtime.shared_clock import CLOCK
from dkv_harness.workloads import ycsb

PAGE = 100
"""The number of keys that one scan reads."""
HOLD_S = 0.1
"""The interval at which an idle user checks whether it may send again.

Users must not send while a finished test is waiting for the answers to its last requests.
"""
_EXAMPLES = ("kv_mixed", "kv_read", "kv_write", "kv_wide", "kv_watch")

_numbers = count()
_encode = msgspec.json.Encoder().encode


class Turn(NamedTuple):
    """A place in the schedule that a task has already waited for. ``began_s`` is by ``perf_counter``."""

    began_s: float
    is_rmw: bool = False
    """Whether a get and a set share it. They are then reported as one read-modify-write."""


class Ended(NamedTuple):
    """How an operation has ended."""

    has_succeeded: bool
    reply: Answer | Response

    def value(self, operation: str) -> Any:
        """Return the operation's result. A raw reply is decoded only now, which takes time."""
        return self.reply.value if isinstance(self.reply, Answer) else value_in(self.reply, operation)


class KvUser(FastHttpUser):
    """A Locust user with a task for each key-value operation. Subclasses choose the mix of tasks.

    For speed, the operations use their own connections. ``self.client`` is Locust's, for a subclass's own requests.
    Invariant: the user holds no state of a call, because a task may make several at once.
    """

    abstract = True
    max_redirects = 0  # ``_send_raw`` follows redirects, so that it can track the leader.
    takes_workload = True
    """Whether ``--dkv-workload`` and ``--dkv-read-share`` replace this class's tasks."""

    def __init_subclass__(cls, **options: Any) -> None:
        """Give a subclass in ``loadtests/`` the module name of the class with the same name in ``dkv_users``.

        That lets one test load both files. Locust refuses two user classes with the same name unless they appear to
        come from the same file.
        """
        super().__init_subclass__(**options)
        packaged = sys.modules.get("dkv_harness.load.dkv_users")
        if packaged and cls.__module__.rpartition(".")[2] in _EXAMPLES and hasattr(packaged, cls.__name__):
            cls.__module__ = packaged.__name__

    def __init__(self, environment: Environment) -> None:
        self.run_of = run = run_of(environment)
        self.network_timeout = self.connection_timeout = run.options.dkv_timeout
        worker = getattr(environment.runner, "worker_index", 0)
        self.rng = random.Random(f"{SEED} {worker} {next(_numbers)}")  # each process numbers its users from 0
        access = run.access
        self._headers = access.json_headers
        self._connections: Pool | None = None
        is_raw = not (self.proxy_host or run.python_client or run.foreign or run.light)
        is_before_load = run.pacer is not None and run.pacer.is_paused
        self._connects_ahead = is_raw and (access.tls is not None or is_before_load)
        if run.python_client:
            self._connects_ahead = is_before_load
        self._node_router = run.router()
        if access.tls is not None:
            self.insecure = False  # By default Locust accepts any certificate.
            self.ssl_context_factory = lambda **_: access.tls
        self.host = run.cluster.url if run.has_nodes else environment.host or "http://localhost"  # Locust needs a URL.
        if run.foreign:
            self._store = run.foreign.client(self.rng, self.network_timeout)
        if run.records and self.takes_workload:
            self.tasks = [KvUser.ycsb]
        if run.plan.read_share is not None and self.takes_workload:
            self.tasks = [KvUser.get_or_set]
        super().__init__(environment)
        self._unpaced_request = self.client.request
        if run.pacer:
            PacedEvent(self.client, self._wait_until_due)

    def start(self, group: Any) -> Any:
        """Start the user, and close its connections when it ends, even if a subclass overrides ``on_stop``."""
        greenlet = super().start(group)
        greenlet.link(self._close_connections)
        return greenlet

    def _close_connections(self, _: object) -> None:
        if self._connections:
            self._connections.leave()

    def on_start(self) -> None:
        """Stop this user if no cluster was found. ``Run`` has already reported why."""
        if not self.run_of.has_nodes:
            raise StopUser

    def on_stop(self) -> None:
        """Close the adapter's connections, if the system under test is not dkv."""
        if self.run_of.foreign:
            asyncio_loop.wait(self._store.close())

    def wait_time(self) -> float:
        """Return the seconds to wait between two tasks: the think time, or 0 if the pacer decides."""
        return 0.0 if self.run_of.pacer else float(self.run_of.options.dkv_think_time)

    def take_turn(self) -> Turn:
        """Wait until this user's next operation is due, which is at once in a closed loop.

        Each operation does that by itself, unless it is given the result.
        """
        began_s = self._wait_until_due()
        has_waited = CALLS.wait_for_allowance(self.greenlet)
        return Turn(time.perf_counter() if has_waited else began_s)

    def _wait_until_due(self) -> float:
        pacer = self.run_of.pacer
        if pacer is None:
            while self.run_of.awaits_answers:
                sleep(HOLD_S)
            return time.perf_counter()
        if self._connects_ahead:
            self._connects_ahead = False
            with pacer.connecting():
                self._connect_ahead(pacer)
        return pacer.wait_until_due(type(self).__name__)

    def _connect_ahead(self, pacer: Pacer) -> None:
        run = self.run_of
        if run.python_client:
            run.python_client.open_ahead(run.options.dkv_level)
        elif run.access.tls:
            with pacer.handshakes():
                self._open_own_share()
        else:
            self._open_own_share()

    def _open_own_share(self) -> None:
        """Before the load starts, open this user's part of the connections in the shared pool."""
        pool = self._connections or self._join_pool()
        for node, share in self._node_router.shares_ahead().items():
            pool.open_ahead(node, share)

    @tag("get", "read")  # type: ignore[type-var]  # Locust ignores what a task returns.
    def get(self, key: str | None = None, *, name: str = "") -> str | bytes | None:
        """Read ``key`` and return its value, or None if it is missing or the request fails.

        Without ``key``, read a randomly chosen key and return None. ``name`` replaces ``kv:get`` in the tables.
        """
        ended = self._get(self._key() if key is None else key, name)
        return None if key is None else ended.value("get")

    @tag("set", "write")  # type: ignore[type-var]
    def set(
        self,
        key: str | None = None,
        value: str | None = None,
        *,
        ttl: float | None = None,
        cas: int | None = None,
        name: str = "",
    ) -> int | None:
        """Write ``key`` and return its new revision, or None if ``cas`` does not match or the request fails.

        Without ``key``, write a randomly chosen key and return None. Without ``value``, write ``--dkv-value-size``.
        """
        command = self._set_command(self._key() if key is None else key, value)
        if ttl is not None or cas is not None:
            command |= self._only_for_dkv(ttl=ttl, cas=cas)
        ended = self._do(command, at_leader=True, row=name)
        return None if key is None else ended.value("set")

    def incr(self, key: str, by: int = 1, *, ttl: float | None = None, name: str = "") -> int | None:
        """Add to the counter ``key`` and return the sum, or None if the request fails. A new key gets the ``ttl``."""
        command = {"cmd": "incr", "key": key, **self._only_for_dkv(by=by, ttl=ttl)}
        total: int | None = self._do(command, at_leader=True, row=name).value("incr")
        return total

    @tag("delete", "write")
    def delete(self, key: str | None = None, *, cas: int | None = None, name: str = "") -> None:
        """Delete ``key``, or a randomly chosen key."""
        command = {"cmd": "delete", "key": self._key() if key is None else key}
        if cas is not None:
            command |= self._only_for_dkv(cas=cas)
        self._do(command, at_leader=True, row=name)

    @tag("scan", "read")
    def scan(self, prefix: str | None = None, *, name: str = "") -> None:
        """Read the first page of the keys under ``prefix``, or a page that begins after a randomly chosen key."""
        if prefix is None:
            self._scan(self._key(), PAGE, row=name)
        else:
            self._scan("", PAGE, prefix, name)

    @tag("txn", "write")
    def txn(self) -> None:
        """Run a transaction that writes two keys if the first exists, and otherwise only the first."""
        first = self._key()
        second = self._key()
        both = [first] if first == second else [first, second]
        sets = [{"cmd": "set", "key": key, "val": self.run_of.value} for key in both]
        document = {"compare": [{"key": first, "exists": True}], "then": sets, "else": sets[:1]}
        if self.run_of.python_client:
            self._do_by_client({"cmd": "txn", **document})
        else:
            self._send_raw("txn", "POST", "/v1/txn", document, at_leader=True, mutates=True, key=first)

    def get_or_set(self) -> None:
        """Run a get or a set, chosen at random in the proportion that ``--dkv-read-share`` gives."""
        read_share = self.run_of.plan.read_share
        assert read_share is not None, "the task of --dkv-read-share runs without that flag"
        if self.rng.random() < read_share:
            self._get(self._key())
        else:
            self._set(self._key())

    def ycsb(self) -> None:
        """Run one operation of ``--dkv-workload``."""
        known = self.run_of.records
        assert known is not None, "the YCSB task runs without --dkv-workload"
        match known.workload.operation(self.rng):
            case ycsb.Operation.READ:
                self._get(known.chosen(self.rng))
            case ycsb.Operation.UPDATE:
                self._set(known.chosen(self.rng))
            case ycsb.Operation.INSERT:
                if self._set(known.name(number := known.new())).has_succeeded:
                    known.inserted(number)
            case ycsb.Operation.SCAN:
                self._scan(records.before(known.chosen(self.rng)), ycsb.scan_keys(self.rng))
            case ycsb.Operation.READ_MODIFY_WRITE:
                self._read_modify_write(known.chosen(self.rng))

    def _read_modify_write(self, key: str) -> None:
        """Read a key and, if that succeeds, write it. As in YCSB, this is paced and reported as one operation."""
        turn = Turn(self.take_turn().began_s, is_rmw=True)
        if self._get(key, turn=turn).has_succeeded:
            self._set(key, turn)

    def _key(self) -> str:
        return records.key(self.run_of.zipf.draw(self.rng))

    def _only_for_dkv(self, **fields: float | None) -> dict[str, Any]:
        """Return the fields that are not None. Raises ValueError for another system, whose adapter would drop them."""
        if self.run_of.foreign:
            raise ValueError("incr, ttl and cas work only with dkv: another system has a plain get, set and delete")
        return {name: value for name, value in fields.items() if value is not None}

    def _get(self, key: str, row: str = "", turn: Turn | None = None) -> Ended:
        level = self.run_of.options.dkv_level
        command = {"cmd": "get", "key": key, "level": level}
        return self._do(command, at_leader=level in LEADERS_LEVELS, row=row, turn=turn)

    def _set(self, key: str, turn: Turn | None = None) -> Ended:
        return self._do(self._set_command(key), at_leader=True, turn=turn)

    def _set_command(self, key: str, value: str | None = None) -> dict[str, Any]:
        return {"cmd": "set", "key": key, "val": self.run_of.value if value is None else value}

    def _scan(self, after: str, keys: int, prefix: str = records.PREFIX, row: str = "") -> None:
        level = self.run_of.options.dkv_level
        if self.run_of.python_client:
            self._do_by_client({"cmd": "scan", "prefix": prefix, "after": after, "limit": keys, "level": level}, row)
            return
        quoted = prefix if prefix is records.PREFIX else quote(prefix)
        path = f"/v1/kv?prefix={quoted}&after={after}&limit={keys}&level={level}"
        self._send_raw("scan", "GET", path, None, at_leader=level in LEADERS_LEVELS, mutates=False, row=row)

    def _do(self, command: dict[str, Any], *, at_leader: bool, row: str = "", turn: Turn | None = None) -> Ended:
        """Run an operation. ``row`` is the user's name for it, if any."""
        if self.run_of.foreign or self.run_of.python_client:
            return self._do_by_client(command, row, turn)
        name = command["cmd"]
        key = command["key"]
        return self._send_raw(
            name, "POST", "/", command, at_leader=at_leader, mutates=name != "get", key=key, row=row, turn=turn
        )

    def _do_by_client(self, command: dict[str, Any], row: str = "", turn: Turn | None = None) -> Ended:
        """Run an operation through a client that picks nodes and retries by itself: dkv's, or another system's."""
        run = self.run_of
        turn = turn or self.take_turn()
        answer = Answer()

        def on_empty() -> None:
            if not row:
                run.ledger.window.empty[command["cmd"]] += 1

        def on_read(value: Any) -> None:
            answer.value = value
            if value is None:
                on_empty()

        route = self._open_call("KV", command["cmd"], row, turn)
        try:
            if run.foreign:
                code = run.foreign.do(self._store, command, on_read)
            else:
                assert run.python_client is not None, "the run has neither an adapter nor a Python client"
                code = run.python_client.do(command, on_empty, answer)
        except BaseException as error:
            CALLS.close(error)
            raise
        if code is not None:
            run.ledger.note_rejection(route, code, answer.rejection)
        self._fire_request(route, command["cmd"], turn, code, answer.node)
        return Ended(code is None, answer)

    def _send_raw(
        self,
        name: str,
        method: str,
        path: str,
        document: Any,
        *,
        at_leader: bool,
        mutates: bool,
        key: str | None = None,
        row: str = "",
        turn: Turn | None = None,
    ) -> Ended:
        """Send a raw HTTP request, and follow its redirects.

        Locust counts it as ``row``, or else as ``kv:<name>``. The hash slot of ``key`` is used to choose the node.
        """
        run = self.run_of
        if run.foreign:
            raise ValueError(f"{name} works only with dkv: a KvUser of another system has get, set and delete")
        body = b"" if document is None else _encode(document)
        run.renew_routes()
        turn = turn or self.take_turn()
        request = self._node_router.begin(name, key, at_leader)
        route = self._open_call(method, name, row, turn)
        try:
            response = self._send_and_follow(request, method, path, body, mutates)
            if name == "get" and needs_base64(response):
                body = _encode({**document, "encoding": "base64"})
                response = self._send_and_follow(request, method, path, body, mutates)
        except BaseException as error:
            CALLS.close(error)
            raise
        code = failure(response.status_code, response.content, response.error, mutates=mutates)
        self._node_router.end(request, response, code)
        if code is None:
            run.ledger.timeline.shares.answered(request.node, CLOCK.now_s())
        else:
            run.ledger.note_rejection(route, code, rejection_in(response))
        if code is None and not (mutates or row) and found_nothing(response):
            run.ledger.window.empty[name] += 1
        self._fire_request(
            route, name, turn, code, request.node, response, f"{run.access.scheme}://{request.node}{path}"
        )
        return Ended(code is None, response)

    def _send_and_follow(self, request: RoutedRequest, method: str, path: str, body: bytes, mutates: bool) -> Response:
        """Send a request and follow its redirects, of which ``Router`` limits the number. Return the last response."""
        while True:
            target = forwarded(path) if request.is_forwarded else path
            if self.proxy_host:
                response = self._send_by_client(request.node, method, target, body)
            else:
                pool = self._connections or self._join_pool()
                response = pool.exchange(request.node, method, target, body, may_repeat=not mutates)
            if not self._node_router.follow(request, response):
                return response

    def _join_pool(self) -> Pool:
        """Get this user's connection pool, and register the user with it.

        This happens only at the first request, because the pool depends on the headers, which ``on_start`` may still
        change.
        """
        headers = {**(self.default_headers or {}), **self._headers}
        self._connections = self.run_of.pool_for(headers, self.network_timeout)
        self._connections.join()
        return self._connections

    def _send_by_client(self, node: str, method: str, path: str, body: bytes) -> Response:
        """Send a request through Locust's own HTTP client, which supports proxies.

        The caller reports the request to Locust, so the client must not report it too. Passing ``catch_response``
        without a ``with`` block prevents that.
        """
        url = f"{self.run_of.access.scheme}://{node}{path}"
        got = self._unpaced_request(method, url, data=body.decode() or None, headers=self._headers, catch_response=True)
        if not got.status_code:
            return Response.failed(got.request_meta["exception"])
        headers = {name.lower(): value for name, value in (got.headers or {}).items()}
        return Response.of(got.status_code, bytes(got.content or b""), headers)

    def _open_call(self, method: str, name: str, row: str, turn: Turn) -> Route:
        """Note a request as open until it is reported, and return the name and the method under which it counts."""
        if row:  # Only its method tells whether such a request is a read.
            method = "GET" if name in ("get", "scan") else "POST"
        else:
            row = "kv:rmw" if turn.is_rmw else f"kv:{name}"
        CALLS.open[getcurrent()] = turn.began_s, method, row
        return row, method

    def _fire_request(
        self,
        route: Route,
        name: str,
        turn: Turn,
        code: str | None,
        node: str,
        response: Response | None = None,
        url: str = "",
    ) -> None:
        """Report a request to Locust, unless it is the first half of a read-modify-write."""
        if not (turn.is_rmw and name == "get" and code is None):
            took_s = time.perf_counter() - turn.began_s
            reporting.fire(self.environment, route, took_s, code, node, self.context(), response, url)
