"""The listening post at one node's process: what it said last, and when it is to be asked again."""

from __future__ import annotations

import asyncio
import http.client
import json
import threading
from collections.abc import Callable, Iterable
from concurrent.futures import Executor
from contextlib import suppress
from typing import Any

import msgspec
import psutil

from dkv_harness.cluster import shards
from dkv_harness.cluster.awake_clock import is_heard
from dkv_harness.cluster.exchange import ANONYMOUS, BODY_BYTES_MAX, Credentials
from dkv_harness.cluster.process import watch
from dkv_harness.live import meters
from dkv_harness.live.looks import Digest, Report
from dkv_harness.live.meters import Meters

# One node's line: GET requests one after the other on a connection that is kept, in a thread that may wait.
#
# A node that stands still keeps its own thread waiting, and nobody else.


PATIENCE_S = 1.0
"""For each answer."""


class Line:
    """To ``host:port``. ``get`` is for one thread at a time; ``close`` for any, and never waits."""

    def __init__(self, address: str, credentials: Credentials = ANONYMOUS) -> None:
        self._connection = credentials.connection(address, PATIENCE_S)
        self._headers = credentials.headers
        self._busy = threading.Lock()
        self._over = False

    def get(self, paths: Iterable[str]) -> dict[str, bytes]:
        """Path → body, of those answered with 200. After the first silence nothing more is asked."""
        found = {}
        with self._busy:
            try:
                for path in paths:
                    self._connection.request("GET", path, headers=self._headers)
                    if not is_heard(self._connection.sock, PATIENCE_S):
                        raise TimeoutError
                    response = self._connection.getresponse()
                    body = response.read(BODY_BYTES_MAX)
                    if response.status == 200:
                        found[path] = body
            except (OSError, http.client.HTTPException):
                self._connection.close()
        if self._over:
            self.close()
        return found

    def close(self) -> None:
        """Hang up; whoever is still listening does it when they are through."""
        self._over = True
        if self._busy.acquire(blocking=False):
            self._connection.close()
            self._busy.release()


DUE_S = {"/status": 0.0, "/faults": 0.9, shards.PATH: 0.4, "/nodes": 1.9, "/hashkv": 1.9, "/metrics": 1.9}
"""Path → how old its last answer may get. A scrape costs a node 4 ms, the others well below one."""
STANDS_S = 1.5
"""How long a node that has stopped answering is taken at its last word: a busy machine is no failure."""


class Poller:
    """``node``: the supervisor's facts. ``links``: what it does to its links. ``on_end``: hears that it has ended."""

    def __init__(self, node: dict[str, Any], on_end: Callable[[], None], credentials: Credentials) -> None:
        self.pid: int | None = node["pid"]
        self.view: Any = None
        self.table: shards.Table | None = None
        self.meters: Meters | None = None
        self.digest: Digest | None = None
        self.links: dict[str, Any] = {}
        self.memory_bytes: int | None = None
        self.cpu_percent: float | None = None
        self._report: Report | None = None
        self._heard_s = 0.0
        self._asked_s: dict[str, float] = {}
        self._rest = Line(node["rest"], credentials)
        self._fault = Line(node["fault"]) if node["fault"] else None
        self._process: psutil.Process | None = None
        self._answer: asyncio.Future[None] | None = None
        self._on_end = on_end
        self._unwatch = None if self.pid is None else watch(self.pid, self._hear_end)
        """None: the process has ended."""

    def report(self, now_s: float) -> Report | None:
        """What it says of itself; None if that is too long ago, or the word of another process on its port."""
        if self._report is None or self._unwatch is None or self._report.pid != self.pid:
            return None
        if (age_s := now_s - self._heard_s) >= STANDS_S:
            return None
        return msgspec.structs.replace(self._report, leader_contact_s=self._report.leader_contact_s + age_s)

    def ask(self, pool: Executor, now_s: float) -> asyncio.Future[None] | None:
        """Begin to ask for all that is due; None while it has not answered the last time."""
        if self._answer is not None and not self._answer.done():
            return None
        self._answer = asyncio.get_running_loop().run_in_executor(pool, self._ask, now_s)
        return self._answer

    def close(self) -> None:
        """Hang up."""
        self._stop_watching()
        self._rest.close()
        if self._fault is not None:
            self._fault.close()

    def _hear_end(self) -> None:
        self._stop_watching()
        self._on_end()

    def _stop_watching(self) -> None:
        if self._unwatch is not None:
            self._unwatch()
            self._unwatch = None

    def _ask(self, now_s: float) -> None:
        due = [path for path, age_s in DUE_S.items() if now_s - self._asked_s.get(path, 0.0) >= age_s]
        self._asked_s.update(dict.fromkeys(due, now_s))
        found = self._rest.get(path for path in due if path != "/faults")
        if self._fault is not None and "/faults" in due:
            found |= self._fault.get(["/faults"])
        if "/metrics" in due:
            self._weigh()
        for path, body in found.items():
            with suppress(ValueError, LookupError):  # of a stranger on the node's port: no word of ours
                self._take(path, body, now_s)

    def _take(self, path: str, body: bytes, now_s: float) -> None:
        if path == "/status":
            report, self._heard_s = msgspec.json.decode(body, type=Report), now_s
            clock_s = None if report.wall_ms is None else report.wall_ms / 1000 - now_s
            self._report = msgspec.structs.replace(report, clock_s=clock_s)
        elif path == "/hashkv":
            self.digest = msgspec.json.decode(body, type=Digest)
        elif path == "/metrics":
            self.meters = meters.read(body.decode(), now_s)
        elif path == shards.PATH:
            self.table = msgspec.json.decode(body, type=shards.Table)
        elif path == "/nodes":
            self.view = json.loads(body)
        else:
            self.links = json.loads(body)["links"]

    def _weigh(self) -> None:
        """Memory, and the processor's share since the last time."""
        try:
            if self._process is None:
                self._process = psutil.Process(self.pid)
                self._process.cpu_percent()
                return
            self.memory_bytes, self.cpu_percent = self._process.memory_info().rss, self._process.cpu_percent()
        except psutil.Error:
            self.memory_bytes = self.cpu_percent = None
