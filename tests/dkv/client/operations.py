"""Makes a client's operations, and plays outcomes to them."""

import json
import random
from typing import Any

from dkv.client.kernel.core import Operation
from dkv.client.kernel.nodes import Nodes
from dkv.client.kernel.retry import Retry
from dkv.client.requests import calls
from dkv.client.requests.calls import Call
from dkv.client.requests.protocol import ERRORS, Reply
from dkv.client.requests.steps import Event, Failed, Failure, Raise, Step, Wait

A, B, C = "127.0.0.1:1", "127.0.0.1:2", "127.0.0.1:3"
SAFE = calls.put("k", "v", cas=None, ttl_s=None, id="one")
LOST = Failed(Failure.LOST, "reset")


def refusal(code: str, outcome: str | None = None, leader: str | None = None, **headers: str) -> Reply:
    known = ERRORS[code]
    body: dict[str, Any] = {"error": f"{code}.", "code": code, "outcome": outcome or known.default_outcome}
    if leader:
        body["leader"] = {"id": "n", "rest": leader}
    return Reply(known.status, {n.replace("_", "-"): v for n, v in headers.items()}, json.dumps(body).encode())


def with_mark(nodes: Nodes) -> Nodes:
    nodes.marks.hear({"x-dkv-mark": "1000"}, 0.0)
    return nodes


def operation(call: Call[Any], *nodes: str, retry: Retry | None = None, timeout_s: float = 5.0) -> Operation[Any]:
    """Of a client that has a fresh mark; ``test_marks`` has the others."""
    rng = random.Random(1)
    return Operation(call, with_mark(Nodes(nodes or (A, B, C), rng)), retry or Retry(), rng, deadline=timeout_s)


def play(op: Operation[Any], *events: Event) -> list[Step[Any]]:
    """All steps; waits pass by themselves. Time moves by waiting only."""
    now, steps = 0.0, [op.start(0.0)]
    for event in events:
        if isinstance(steps[-1], Raise):
            break
        steps.append(op.advance(event, now))
        if isinstance(steps[-1], Wait):
            now += steps[-1].seconds
            steps.append(op.advance(None, now))
    return steps
