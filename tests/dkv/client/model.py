"""A client's kernel against a model of a cluster, in virtual time. ``Run`` does what both clients' shells do."""

import heapq
import json
import math
import random
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from typing import Any

from dkv.client.kernel.core import Operation
from dkv.client.kernel.nodes import Nodes
from dkv.client.kernel.probes import Probe, Probes
from dkv.client.kernel.retry import Retry
from dkv.client.requests.calls import Call
from dkv.client.requests.protocol import ERRORS, Reply
from dkv.client.requests.steps import Done, Failed, Failure, Raise, Send, Step

A, B, C = NODES = ("127.0.0.1:1", "127.0.0.1:2", "127.0.0.1:3")
SILENT = Failed(Failure.SILENT, "timed out")


def reply(body: Any, status: int = 200, *, term: int = 1, leader: str | None = A, mark: int = 1000) -> Reply:
    headers = {"x-dkv-term": str(term), "x-dkv-mark": str(mark)} | ({"x-dkv-leader": leader} if leader else {})
    return Reply(status, headers, json.dumps(body).encode())


def refusal(code: str, hint: str | None = None, **more: Any) -> tuple[dict[str, Any], int]:
    """The body and the status for ``reply``."""
    body = {"error": f"{code}.", "code": code, "outcome": ERRORS[code].default_outcome, **more}
    return body | ({"leader": {"id": hint, "rest": hint}} if hint else {}), ERRORS[code].status


@dataclass
class Trace:
    """One call, and what became of it."""

    call: Call[Any]
    operation: Operation[Any]
    began_at: float
    open: list[Send] = field(default_factory=list)
    end: Done[Any] | Raise | None = None
    took_s: float = math.inf
    steps: int = 0


Serve = Callable[[Send, Trace | None, Callable[[Reply | Failed], None]], None]
"""Gets each request, its call (None for a probe), and the function that delivers the outcome."""


class Run:
    def __init__(self, serve: Serve, seed: int = 0, addresses: tuple[str, ...] = NODES) -> None:
        self.serve, self.rng, self.now = serve, random.Random(seed), 0.0
        self.nodes = Nodes(addresses, self.rng)
        self.nodes.marks.hear({"x-dkv-mark": "1000"}, 0.0)
        self.probes = Probes(self.nodes)
        self.traces: list[Trace] = []
        self.sent: list[Send] = []
        self._events: list[tuple[float, int, Callable[[], None]]] = []
        self._order = count()

    def after(self, seconds: float, action: Callable[[], None]) -> None:
        if seconds < math.inf:
            heapq.heappush(self._events, (self.now + seconds, next(self._order), action))

    def until(self, is_done: Callable[[], bool]) -> None:
        while self._events and not is_done():
            self.now, _, action = heapq.heappop(self._events)
            action()

    def finish(self) -> None:
        self.until(lambda: False)
        assert all(trace.end is not None for trace in self.traces), "a call never ended"

    def call(self, call: Call[Any], timeout_s: float = 5.0, retry: Retry | None = None) -> None:
        deadline = self.now + timeout_s
        operation = Operation(call, self.nodes, retry or Retry(), self.rng, deadline=deadline, probes=self.probes)
        self.traces.append(trace := Trace(call, operation, self.now))
        self._take(trace, operation.start(self.now))

    def _take(self, trace: Trace, step: Step[Any]) -> None:
        trace.steps += 1
        assert trace.steps < 20_000, "a call spins"
        self._send_probes()
        if isinstance(step, Done | Raise):
            trace.end, trace.took_s = step, self.now - trace.began_at
            trace.operation.close()
            return
        if isinstance(step, Send):
            self._send(step, trace, partial(self._advance, trace, step))
            trace.open.append(step)
        wake_s = step.wake_s if isinstance(step, Send) else min(step.seconds, step.wake_s)
        self.after(wake_s + 1e-9, partial(self._wake, trace, trace.steps))

    def _send_probes(self) -> None:
        for probe in self.probes.take():
            self._send(probe.send, None, partial(self._report, probe))

    def _report(self, probe: Probe, outcome: Reply | Failed) -> None:
        probe.report(outcome, self.now)
        self._send_probes()

    def _send(self, send: Send, trace: Trace | None, report: Callable[[Reply | Failed], None]) -> None:
        pending = [report]

        def deliver(outcome: Reply | Failed) -> None:
            if pending:
                pending.pop()(outcome)

        self.sent.append(send)
        self.after(send.timeout_s, partial(deliver, SILENT))
        self.serve(send, trace, deliver)

    def _advance(self, trace: Trace, send: Send, outcome: Reply | Failed) -> None:
        if trace.end is None:
            trace.open = [each for each in trace.open if each is not send]
            self._take(trace, trace.operation.advance(outcome, self.now, send))

    def _wake(self, trace: Trace, steps: int) -> None:
        if trace.steps == steps:
            self._take(trace, trace.operation.wake(self.now))


class Cluster:
    """Three nodes under 300 sets and 300 gets a second. A node answers after its ``delay_s``, and refuses as a released
    one does, with a ``retry_after_s`` of a second."""

    def __init__(self, seed: int, addresses: tuple[str, ...] = NODES) -> None:
        self.run = Run(self._serve, seed, addresses)
        self.term, self.leader = 1, A
        self.delay_s = dict.fromkeys(NODES, 0.002)
        self.refusals: dict[str, str] = {}
        self.invites = False

    def elect(self, leader: str | None) -> None:
        self.term, self.leader = self.term + (leader is not None), leader

    def _serve(self, send: Send, trace: Trace | None, deliver: Callable[[Reply | Failed], None]) -> None:
        delay_s = self.delay_s[send.node] * self.run.rng.uniform(0.5, 1.5)
        self.run.after(delay_s, partial(self._answer, send, trace, deliver))

    def _answer(self, send: Send, trace: Trace | None, deliver: Callable[[Reply | Failed], None]) -> None:
        answer: tuple[Any, int] = {"val": "v", "revision": 7}, 200
        if send.node in self.refusals or self.leader is None:
            answer = refusal(self.refusals.get(send.node, "NO_LEADER"), retry_after_s=1.0)
        elif send.request.path == "/leader":
            answer = {"id": self.leader, "rest": self.leader}, 200
        elif send.request.path == "/nodes":
            answer = {"members": [{"rest": node, "voter": True} for node in NODES]}, 200
        elif trace is not None and trace.call.at_leader and send.node != self.leader:
            answer = refusal("NOT_LEADER", self.leader)
        elif self.delay_s[self.leader] == math.inf:  # A linearizable read waits for the leader.
            self.run.after(0.01, partial(self._answer, send, trace, deliver))
            return
        told = reply(*answer, term=self.term, leader=self.leader)
        if self.invites and send.node == self.leader:
            told.headers["x-dkv-read-here"] = "1"
        deliver(told)
