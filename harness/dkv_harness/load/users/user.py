"""``KvUser`` is the base class of dkv's Locust users. It draws a key, sends the operation, and reports the outcome.

A dead node never causes an exception. The request is reported as a failure with an error code, and the node is avoided
until it is ready again. "At a given rate" means an open loop, in which ``Pacer`` decides when each user sends.
"""

from __future__ import annotations

import random
import sys
import time
from contextlib import suppress
from itertools import count
from typing import Any
from urllib.parse import quote

import msgspec
from gevent import getcurrent, sleep
from locust import FastHttpUser, tag
from locust.env import Environment
from locust.exception import CatchResponseError, StopUser

from dkv.client.kernel.choice import HOPS_MAX
from dkv.client.kernel.nodes import parse_address
from dkv.client.requests.arguments import credentials
from dkv.errors import LeaderHint
from dkv.protocol import invitations
from dkv_harness.load.clients import asyncio_loop, records
from dkv_harness.load.clients.pool import Pool
from dkv_harness.load.clients.redirects import forwarded
from dkv_harness.load.clients.replies import (
    NO_FILES,
    Answer,
    Response,
    document,
    failure,
    found_nothing,
    message_of,
    rejection_in,
    value_in,
)
from dkv_harness.load.counters.calls import CALLS
from dkv_harness.load.options import flags
from dkv_harness.load.pacing.pacer import Pacer
from dkv_harness.load.patches.http_clients import PacedEvent
from dkv_harness.load.run import SEED, run_of
from dkv_harness.results.request_log import Route
from dkv_harness.runtime.shared_clock import CLOCK
from dkv_harness.workloads import ycsb

PAGE = 100
"""The number of keys that one scan reads."""
SPARE_CONNECTIONS = 2
"""The factor by which each node's number of connections exceeds an even share, if the load is balanced over all nodes.

The surplus is needed because some nodes answer more slowly than others.
"""
HOLD_S = 0.1
"""The interval at which an idle user checks whether it may send again.

Users must not send while a finished test is waiting for the answers to its last requests.
"""
_EXAMPLES = ("kv_mixed", "kv_read", "kv_write", "kv_wide", "kv_watch")

_INVITED = {invitations.HEADER.lower(): "1"}

_numbers = count()
_encode = msgspec.json.Encoder().encode


class KvUser(FastHttpUser):
    """A Locust user with a task for each key-value operation. Subclasses choose the mix of tasks.

    For speed, the operations use their own connections. ``self.client`` is Locust's, for a subclass's own requests.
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
        self._headers = {"Content-Type": "application/json", **credentials(access.token)}
        self._connections: Pool | None = None
        self._last_answer: Answer | Response = Answer()
        self._intended_s: float | None = None
        self._rmw_began_s: float | None = None
        """When the current read-modify-write began; None outside of one."""
        is_raw = not (self.proxy_host or run.python_client or run.foreign)
        is_before_load = run.pacer is not None and run.pacer.is_paused
        self._connects_ahead = is_raw and (access.tls is not None or is_before_load)
        if run.python_client:
            self._connects_ahead = is_before_load
        self._is_balanced = run.cluster.is_balanced
        self._follows_invitations = run.options.dkv_reads != flags.SPREAD and not self._is_balanced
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

    def take_turn(self) -> None:
        """In a test at a fixed rate, wait until this user's next operation is due.

        Calling it is optional, because each operation otherwise does this wait itself.
        """
        if self.run_of.pacer and self._intended_s is None:
            self._intended_s = self._wait_until_due()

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
        """Before the load starts, open this user's part of the connections in the shared pool.

        The pool gets one connection to the leader for each user, because all users may be waiting for the leader at
        once. It gets fewer connections to each follower.
        """
        nodes = self.run_of.nodes
        pool = self._connections or self._join_pool()
        for node in nodes.known:
            if nodes.is_excluded(node, time.monotonic()):
                continue
            if self._is_balanced:
                pool.open_ahead(node, SPARE_CONNECTIONS / len(nodes))
            else:
                pool.open_ahead(node, 1 if nodes.leader in (node, None) else 1 / len(nodes))

    @tag("get", "read")  # type: ignore[type-var]  # Locust ignores what a task returns.
    def get(self, key: str | None = None, *, name: str = "") -> str | bytes | None:
        """Read ``key`` and return its value, or None if it is missing or the request fails.

        Without ``key``, read a randomly chosen key and return None. ``name`` replaces ``kv:get`` in the tables.
        """
        self._get(self._key() if key is None else key, name)
        return None if key is None else self._last_value("get")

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
        self._do(command, at_leader=True, row=name)
        return None if key is None else self._last_value("set")

    def incr(self, key: str, by: int = 1, *, ttl: float | None = None, name: str = "") -> int | None:
        """Add to the counter ``key`` and return the sum, or None if the request fails. A new key gets the ``ttl``."""
        self._do({"cmd": "incr", "key": key, **self._only_for_dkv(by=by, ttl=ttl)}, at_leader=True, row=name)
        total: int | None = self._last_value("incr")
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
                if self._set(known.name(number := known.new())):
                    known.inserted(number)
            case ycsb.Operation.SCAN:
                self._scan(records.before(known.chosen(self.rng)), ycsb.scan_keys(self.rng))
            case ycsb.Operation.READ_MODIFY_WRITE:
                self._read_modify_write(known.chosen(self.rng))

    def _read_modify_write(self, key: str) -> None:
        """Read a key and, if that succeeds, write it. As in YCSB, this is paced and reported as one operation."""
        self._rmw_began_s = self._begin()
        try:
            if self._get(key):
                self._set(key)
        finally:
            self._rmw_began_s = None

    def _key(self) -> str:
        return records.key(self.run_of.zipf.draw(self.rng))

    def _only_for_dkv(self, **fields: float | None) -> dict[str, Any]:
        """Return the fields that are not None. Raises ValueError for another system, whose adapter would drop them."""
        if self.run_of.foreign:
            raise ValueError("incr, ttl and cas work only with dkv: another system has a plain get, set and delete")
        return {name: value for name, value in fields.items() if value is not None}

    def _last_value(self, operation: str) -> Any:
        """Return the result of this user's last operation. A raw reply is decoded only now, which takes time."""
        last = self._last_answer
        return last.value if isinstance(last, Answer) else value_in(last, operation)

    def _get(self, key: str, row: str = "") -> bool:
        level = self.run_of.options.dkv_level
        return self._do({"cmd": "get", "key": key, "level": level}, at_leader=level in ("weak", "strong"), row=row)

    def _set(self, key: str) -> bool:
        return self._do(self._set_command(key), at_leader=True)

    def _set_command(self, key: str, value: str | None = None) -> dict[str, Any]:
        return {"cmd": "set", "key": key, "val": self.run_of.value if value is None else value}

    def _scan(self, after: str, keys: int, prefix: str = records.PREFIX, row: str = "") -> bool:
        level = self.run_of.options.dkv_level
        if self.run_of.python_client:
            command = {"cmd": "scan", "prefix": prefix, "after": after, "limit": keys, "level": level}
            return self._do_by_client(command, row)
        quoted = prefix if prefix is records.PREFIX else quote(prefix)
        path = f"/v1/kv?prefix={quoted}&after={after}&limit={keys}&level={level}"
        return self._send_raw("scan", "GET", path, None, at_leader=level in ("weak", "strong"), mutates=False, row=row)

    def _begin(self) -> float:
        """Return the start time of the next operation, on the ``perf_counter`` clock.

        In a test at a fixed rate, first wait until the operation is due.
        """
        if self._rmw_began_s is not None:
            return self._rmw_began_s
        intended_s, self._intended_s = self._intended_s, None
        return self._wait_until_due() if intended_s is None else intended_s

    def _do(self, command: dict[str, Any], *, at_leader: bool, row: str = "") -> bool:
        """Run an operation, and return whether it succeeded. ``row`` is the user's name for it, if any."""
        if self.run_of.foreign or self.run_of.python_client:
            return self._do_by_client(command, row)
        name = command["cmd"]
        return self._send_raw(
            name, "POST", "/", command, at_leader=at_leader, mutates=name != "get", key=command["key"], row=row
        )

    def _do_by_client(self, command: dict[str, Any], row: str = "") -> bool:
        """Run an operation through a client that picks nodes and retries by itself: dkv's, or another system's."""
        run = self.run_of
        began_s = self._begin()
        answer = self._last_answer = Answer()

        def on_empty() -> None:
            if not row:
                run.ledger.window.empty[command["cmd"]] += 1

        def on_read(value: Any) -> None:
            answer.value = value
            if value is None:
                on_empty()

        route = self._open_call("KV", command["cmd"], row, began_s)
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
            self._note_rejection(route, code, answer.rejection)
        self._fire_request(route, command["cmd"], began_s, code, answer.node)
        return code is None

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
    ) -> bool:
        """Send a raw HTTP request, follow redirects, and return whether it succeeded.

        Locust counts it as ``row``, or else as ``kv:<name>``. The hash slot of ``key`` is used to choose the node.
        """
        run = self.run_of
        if run.foreign:
            raise ValueError(f"{name} works only with dkv: a KvUser of another system has get, set and delete")
        body = b"" if document is None else _encode(document)
        run.renew_routes()
        began_s = self._begin()
        nodes = run.nodes
        slot = nodes.slot(key)
        at_leader = at_leader and not self._is_balanced
        may_be_invited = name == "get" and self._follows_invitations
        node = nodes.choose(
            time.monotonic(),
            at_leader=at_leader,
            slot=slot,
            any_speed=True,
            may_be_invited=may_be_invited,
        )
        route = self._open_call(method, name, row, began_s)
        try:
            node, response = self._send_and_follow(node, method, path, body, mutates, key)
        except BaseException as error:
            CALLS.close(error)
            raise
        code = failure(response.status_code, response.content, response.error, mutates=mutates)
        self._last_answer = response
        if code is not None:
            self._note_rejection(route, code, rejection_in(response))
        elif not (mutates or row) and found_nothing(response):
            run.ledger.window.empty[name] += 1
        # An invitation holds for its whole time. If one reply without it ended it, each burst after a pause would go
        # to the followers, where it costs more, and so prolong itself.
        if may_be_invited and response.invites:
            nodes.hear_invitation(node, _INVITED, time.monotonic())
        self._learn(node, response.status_code, code, at_leader, nodes.slot(key) if slot is None else slot)
        self._fire_request(route, name, began_s, code, node, response, f"{run.access.scheme}://{node}{path}")
        return code is None

    def _send_and_follow(
        self, node: str, method: str, path: str, body: bytes, mutates: bool, key: str | None
    ) -> tuple[str, Response]:
        """Send a request and follow its redirects. Return the last node and its response."""
        redirects = self.run_of.redirects
        nodes = self.run_of.nodes
        is_forwarded = redirects is not None and redirects.is_forwarded(nodes.slot(key))
        response = self._send(node, method, forwarded(path) if is_forwarded else path, body, mutates)
        for _ in range(HOPS_MAX):
            if response.status_code != 307:
                break
            named = document(response.content).get("leader") or {}
            hint = LeaderHint(str(named.get("id", "")), str(named.get("rest", "")))
            if redirects and hint.rest:
                redirects.note_redirect(node, hint)
                address = redirects.address_of(hint)
                if address is None and not is_forwarded:  # If a proxy drops that parameter, the redirect is followed.
                    is_forwarded = True
                    redirects.begin_forwarding(nodes.slot(key))
                    response = self._send(node, method, forwarded(path), body, mutates)
                    continue
                hint = LeaderHint(hint.id, address or hint.rest)
            leader = self._learn_leader(node, hint, key)
            if leader is None:
                break
            node = leader
            is_forwarded = False
            response = self._send(node, method, path, body, mutates)
        return node, response

    def _learn_leader(self, node: str, hint: LeaderHint, key: str | None) -> str | None:
        """Return the address of the leader to which ``node`` has redirected a request.

        Later requests go straight to that leader, unless the test spreads its requests over all nodes.
        """
        if self._is_balanced:
            with suppress(ValueError):
                return parse_address(hint.rest)
            return None
        nodes = self.run_of.nodes
        nodes.forget_leader(node, nodes.slot(key))
        return nodes.learn(hint, nodes.slot(key))

    def _send(self, node: str, method: str, path: str, body: bytes, mutates: bool) -> Response:
        if self.proxy_host:
            response = self._send_by_client(node, method, path, body)
        else:
            response = (self._connections or self._join_pool()).exchange(
                node, method, path, body, may_repeat=not mutates
            )
        if response.shards and not self._is_balanced:
            self.run_of.nodes.routes.heard(node, response.shards)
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
            return Response(0, b"", {}, error=got.request_meta["exception"])
        headers = {name.lower(): value for name, value in (got.headers or {}).items()}
        return Response.of(got.status_code, bytes(got.content or b""), headers)

    def _learn(self, node: str, status: int, code: str | None, at_leader: bool, slot: int | None) -> None:
        nodes = self.run_of.nodes
        if code is None:
            nodes.answered(node, at_leader=at_leader, slot=slot)
            self.run_of.ledger.timeline.shares.answered(node, CLOCK.now_s())
        elif code != NO_FILES:
            nodes.forget_leader(node, slot)
            self.run_of.health.failed(node, status, code)

    def _open_call(self, method: str, name: str, row: str, began_s: float) -> Route:
        """Note a request as open until it is reported, and return the name and the method under which it counts."""
        if row:  # Only its method tells whether such a request is a read.
            method = "GET" if name in ("get", "scan") else "POST"
        else:
            row = f"kv:{name}" if self._rmw_began_s is None else "kv:rmw"
        CALLS.open[getcurrent()] = began_s, method, row
        return row, method

    def _note_rejection(self, route: Route, code: str, message: str) -> None:
        """Keep the first message for each row and code. Locust gets only the code, by which it groups the failures."""
        if message:
            self.run_of.ledger.note_message(route[1], route[0], code, lambda: message_of(message, code))

    def _fire_request(
        self,
        route: Route,
        name: str,
        began_s: float,
        code: str | None,
        node: str,
        response: Response | None = None,
        url: str = "",
    ) -> None:
        """Fire Locust's ``request`` event, with the same fields as Locust's own clients give it."""
        if self._rmw_began_s is not None and name == "get" and code is None:
            return
        took_s = time.perf_counter() - began_s
        CALLS.answered_by[getcurrent()] = node
        self.environment.events.request.fire(
            request_type=route[1],
            name=route[0],
            response_time=took_s * 1e3,
            response_length=len(response.content) if response else 0,
            exception=None if code is None else CatchResponseError(code),
            context=self.context(),
            response=response,
            start_time=time.time() - took_s,
            url=url,
        )
