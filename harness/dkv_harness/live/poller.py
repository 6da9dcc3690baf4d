"""A ``Poller`` caches the latest replies of one node's process for ``Monitor``, and refreshes them when they are old.

Its requests run in a thread, so that a node that hangs does not delay the polling of other nodes.
"""

import asyncio
from collections.abc import Callable, Mapping
from concurrent.futures import Executor
from contextlib import suppress
from typing import Any

import msgspec
import psutil

from dkv_harness.cluster.access.exchange import (
    ANONYMOUS,
    Credentials,
    KeptConnections,
    Reply,
    Unanswered,
    body_of,
    exchange,
)
from dkv_harness.cluster.access.observe import digest_of, status_of
from dkv_harness.cluster.processes.node_process import watch
from dkv_harness.live import meters
from dkv_harness.live.meters import Meters
from dkv_harness.survey import shards
from dkv_harness.survey.status import Digest, NodeStatus
from dkv_harness.survey.survey import Answers

ANSWER_S = 1.0
DUE_S = {"/status": 0.0, "/faults": 0.4, shards.PATH: 0.4, "/nodes": 1.9, "/hashkv": 1.9}
"""For each HTTP path that is polled, the age in seconds at which its cached reply is fetched again.

Each of these requests costs a node well below 1 ms. ``/metrics`` is not listed: it costs 4 ms, and is fetched once
every ``meters.ROUND_S``. The age for ``/faults`` is so low that every regular poll fetches it. Until the monitor learns
of cut links, it would show an isolated leader as the cluster's leader.
"""
STATUS_AGE_MAX_S = 1.5
"""How long a node that has stopped answering is still shown with its last status.

This keeps slow replies on a busy machine from looking like a failure.
"""

AskStatus = Callable[[str], NodeStatus | None]
"""A blocking function that takes a node's name, and asks that node for its status through an adapter."""


class Poller:
    """Polls one node's process, and caches its replies.

    ``node`` is the supervisor's record of the node. ``on_end`` is called when the process exits. For a system other
    than dkv, only the status is polled, by calling ``ask_status``. The attribute ``faults`` holds the latest reply of
    the node's fault injection port, and ``view`` holds its latest reply to ``/nodes``.
    """

    def __init__(
        self,
        node: dict[str, Any],
        on_end: Callable[[], None],
        credentials: Credentials,
        ask_status: AskStatus | None = None,
    ) -> None:
        self.ask_status = ask_status
        self.pid: int | None = node["pid"]
        self.view: Any = None
        self.table: shards.Table | None = None
        self.meters: Meters | None = None
        self.digest: Digest | None = None
        self.faults: Mapping[str, Any] = {}
        self.usage: tuple[int, float] | None = None
        """The resident memory in bytes, and the processor use in per cent of one core."""
        self._status: NodeStatus | None = None
        self._heard_s = 0.0
        self._asked_s: dict[str, float] = {}
        self._node = node
        self._credentials = credentials
        self._kept = KeptConnections()
        self._process: psutil.Process | None = None
        self._answer: asyncio.Future[None] | None = None
        self._on_end = on_end
        self._unwatch = None if self.pid is None else watch(self.pid, self._on_process_end)
        """The function that stops watching the process, or None once the process has ended."""

    def answers(self, now_s: float) -> Answers:
        """Return what the node has last answered."""
        return Answers(self._fresh_status(now_s), self.digest, self.view, self.table, self.usage)

    def _fresh_status(self, now_s: float) -> NodeStatus | None:
        """Return the last status, unless it is too old or the process has ended."""
        if self._status is None or self._unwatch is None or (age_s := now_s - self._heard_s) >= STATUS_AGE_MAX_S:
            return None
        return msgspec.structs.replace(self._status, leader_contact_s=(self._status.leader_contact_s or 0.0) + age_s)

    def ask(self, pool: Executor, now_s: float) -> asyncio.Future[None] | None:
        """Start the requests that are due, and return their future. Return None while the previous ones still run."""
        if self._answer is not None and not self._answer.done():
            return None
        self._answer = asyncio.get_running_loop().run_in_executor(pool, self._ask, now_s)
        return self._answer

    def close(self) -> None:
        """Close the connections, without waiting for a node that does not answer."""
        self._stop_watching()
        self._kept.close()

    def _on_process_end(self) -> None:
        self._stop_watching()
        self._on_end()

    def _stop_watching(self) -> None:
        if self._unwatch is not None:
            self._unwatch()
            self._unwatch = None

    def _ask(self, now_s: float) -> None:
        due = [path for path, age_s in DUE_S.items() if now_s - self._asked_s.get(path, 0.0) >= age_s]
        if meters.round_of(now_s) != meters.round_of(self._asked_s.get("/metrics", 0.0)):
            due.append("/metrics")
        self._asked_s.update(dict.fromkeys(due, now_s))
        if self.ask_status is None:
            self._get(self._node["rest"], [path for path in due if path != "/faults"], self._credentials, now_s)
        elif (status := self.ask_status(self._node["name"])) is not None:
            self._status = status
            self._heard_s = now_s
        if self._node["fault"] and "/faults" in due:
            self._get(self._node["fault"], ["/faults"], ANONYMOUS, now_s)
        if "/metrics" in due:
            self._measure_usage()

    def _get(self, address: str, paths: list[str], credentials: Credentials, now_s: float) -> None:
        """Fetch the paths in turn, and stop at the first that gets no answer."""
        with suppress(Unanswered):
            for path in paths:
                reply = exchange(address, "GET", path, timeout_s=ANSWER_S, credentials=credentials, kept=self._kept)
                if reply.status == 200:
                    self._take(path, reply, now_s)

    def _take(self, path: str, reply: Reply, now_s: float) -> None:
        if path == "/status":
            self._status = status_of(reply, pid=self.pid)
            self._heard_s = now_s
        elif path == "/hashkv":
            self.digest = digest_of(reply)
        elif path == "/metrics":
            with suppress(ValueError, LookupError):  # Another process may have got the node's port.
                self.meters = meters.read(reply.raw.decode(), now_s)
        elif path == shards.PATH:
            self.table = shards.table_of(reply.body)
        elif path == "/nodes":
            self.view = reply.body
        else:
            self.faults = body_of(reply)

    def _measure_usage(self) -> None:
        """Measure the process's memory, and its processor use since the last call."""
        try:
            if self._process is None:
                self._process = psutil.Process(self.pid)
                self._process.cpu_percent()
                return
            self.usage = self._process.memory_info().rss, self._process.cpu_percent()
        except psutil.Error:
            self.usage = None
