"""One user: draws a key, chooses a node, follows that key's leader, and tells how it ended.

A node's death is a failure with a code and a node that is left alone for a second, never an exception.
"""

from __future__ import annotations

import json
import random
import time
from itertools import count
from typing import Any

from locust import FastHttpUser, tag
from locust.exception import CatchResponseError, StopUser

from dkv import slots
from dkv.client.arguments import credentials
from dkv.client.core import HOPS_MAX
from dkv.client.nodes import Nodes
from dkv.errors import LeaderHint
from dkv_harness.bench.load.replies import document, failure
from dkv_harness.bench.load.run import SEED

PAGE = 100
"""Keys of a page."""

_numbers = count()


class KvUser(FastHttpUser):
    """Operations on keys; subclasses are mixes of them."""

    abstract = True
    max_redirects = 0  # followed here, so that the leader is remembered and a dead one forgotten

    def __init__(self, environment: Any) -> None:
        self.run_of = environment.dkv
        self.network_timeout = self.connection_timeout = self.run_of.options.dkv_timeout
        worker = getattr(environment.runner, "worker_index", 0)
        self.rng = random.Random(f"{SEED} {worker} {next(_numbers)}")  # each process counts its users from 0
        access = self.run_of.access
        self._headers = {"Content-Type": "application/json", **credentials(access.token)}
        if access.tls is not None:
            self.insecure = False  # Locust would believe any certificate.
            self.ssl_context_factory = lambda **_: access.tls
        if self.run_of.foreign:
            self._store = self.run_of.foreign.client(self.rng, self.network_timeout)
            self.host = f"http://{self.run_of.foreign.nodes[0].address}"  # Locust insists on a URL.
        super().__init__(environment)

    def on_start(self) -> None:
        """Without nodes there is nothing to do; the run has reported why."""
        if not self.run_of.has_nodes:
            raise StopUser

    def on_stop(self) -> None:
        """Close the connections to a foreign system."""
        if self.run_of.foreign:
            self.run_of.foreign.wait(self._store.close())

    def wait_time(self) -> float:
        """Seconds between two requests."""
        return float(self.run_of.options.dkv_think_time)

    @tag("get", "read")
    def get(self) -> None:
        """Read a key, at any node unless the level needs the leader."""
        level = self.run_of.options.dkv_level
        self._do({"cmd": "get", "key": self._key(), "level": level}, at_leader=level in ("weak", "strong"))

    @tag("set", "write")
    def set(self) -> None:
        """Write a key."""
        self._do({"cmd": "set", "key": self._key(), "val": self.run_of.value}, at_leader=True)

    @tag("delete", "write")
    def delete(self) -> None:
        """Delete a key."""
        self._do({"cmd": "delete", "key": self._key()}, at_leader=True)

    @tag("scan", "read")
    def scan(self) -> None:
        """Read a page of keys, at any node unless the level needs the leader."""
        level = self.run_of.options.dkv_level
        path = f"/v1/kv?prefix=load:&after={self._key()}&limit={PAGE}&level={level}"
        self._ask("scan", "GET", path, None, at_leader=level in ("weak", "strong"), mutates=False)

    @tag("txn", "write")
    def txn(self) -> None:
        """Write two keys if the first of them is there, else the first alone."""
        first, second = self._key(), self._key()
        both = [first] if first == second else [first, second]
        sets = [{"cmd": "set", "key": key, "val": self.run_of.value} for key in both]
        document = {"compare": [{"key": first, "exists": True}], "then": sets, "else": sets[:1]}
        self._ask("txn", "POST", "/v1/txn", document, at_leader=True, mutates=True, key=first)

    def _key(self) -> str:
        return f"load:{self.run_of.zipf.draw(self.rng):08d}"

    def _do(self, command: dict[str, Any], *, at_leader: bool) -> bool:
        if self.run_of.foreign:
            return self._do_by_adapter(command)
        name = command["cmd"]
        return self._ask(name, "POST", "/", command, at_leader=at_leader, mutates=name != "get", key=command["key"])

    def _do_by_adapter(self, command: dict[str, Any]) -> bool:
        began_s = time.perf_counter()
        code = self.run_of.foreign.do(self._store, command)
        self.environment.events.request.fire(
            request_type="KV",
            name=f"kv:{command['cmd']}",
            response_time=(time.perf_counter() - began_s) * 1e3,
            response_length=0,
            exception=None if code is None else CatchResponseError(code),
            context={},
        )
        return code is None

    def _ask(
        self,
        name: str,
        method: str,
        path: str,
        document: Any,
        *,
        at_leader: bool,
        mutates: bool,
        key: str | None = None,
    ) -> bool:
        """Whether it succeeded. ``name``: as Locust counts it, behind ``kv:``. ``key`` decides where it goes."""
        nodes = self.run_of.nodes
        self.run_of.renew_routes()
        node = nodes.choose(time.monotonic(), at_leader=at_leader, slot=nodes.slot(key))
        response = self._send(node, name, method, path, document)
        for _ in range(HOPS_MAX):
            if response.status_code != 307 or not (leader := self._redirected(node, response, key)):
                break
            first_ms = response.request_meta["response_time"]
            node, response = leader, self._send(leader, name, method, path, document)
            response.request_meta["response_time"] += first_ms
        with response:
            error = response.request_meta["exception"]
            code = failure(response.status_code, response.content, error, mutates=mutates)
            self._learn(node, response.status_code, code, at_leader, nodes.slot(key))
            if code is None:
                response.success()
            else:
                response.failure(code)
        return code is None

    def _send(self, node: str, name: str, method: str, path: str, document: Any) -> Any:
        """Reported to Locust only when it is entered as a context."""
        response = self.client.request(
            method,
            f"{self.run_of.access.scheme}://{node}{path}",
            name=f"kv:{name}",
            data=None if document is None else json.dumps(document),
            headers=self._headers,
            catch_response=True,
        )
        if response.headers is not None:
            self.run_of.nodes.routes.heard(node, response.headers.get(slots.HEADER, ""))
        return response

    def _redirected(self, node: str, response: Any, key: str | None) -> str | None:
        nodes: Nodes = self.run_of.nodes
        nodes.disowned(node, nodes.slot(key))
        leader = document(response.content).get("leader") or {}
        return nodes.learn(LeaderHint(str(leader.get("id", "")), str(leader.get("rest", ""))), nodes.slot(key))

    def _learn(self, node: str, status: int, code: str | None, at_leader: bool, slot: int | None) -> None:
        nodes = self.run_of.nodes
        if code is None:
            nodes.answered(node, at_leader=at_leader, slot=slot)
            self.run_of.timeline.shares.answered(node, time.time())
            return
        nodes.disowned(node, slot)
        if status == 0:
            nodes.shun(node, time.monotonic())
