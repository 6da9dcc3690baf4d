"""Each route and parameter of the OpenAPI document is used by a chaos run, or is listed here with a reason.

A *use* is a route, or a route and one of its parameters. Those of owners and scripts are taken from their requests.
"""

import re
from itertools import islice
from unittest.mock import MagicMock
from urllib.parse import parse_qs, urlsplit

import pytest
from dkv_harness.workloads.owners.caller import NOT_SENT
from dkv_harness.workloads.owners.drawing import Drawing
from dkv_harness.workloads.owners.model.timeline import Timeline
from dkv_harness.workloads.owners.reader import Reader
from dkv_harness.workloads.owners.scripts import keys, locks
from dkv_harness.workloads.owners.scripts.script import Script
from dkv_harness.workloads.owners.wire import Response, request_for
from dkv_harness.workloads.owners.workload import SCRIPTS

from dkv.api.openapi.operations import OPERATIONS
from dkv.client.requests.protocol import Request
from tests.harness.workloads.owners.sessions import session_with

IDS = "Idempotency-Key X-DKV-Mark"
BY_CLIENTS = {
    "GET /v1/watch": (
        "prefix key from Last-Event-ID X-DKV-Ping X-DKV-More",
        "owners' watchers, and the check of a restore",
    ),
    "POST /v1/unlock/{lock}": (f"token now {IDS}", "scripts.locks.revocation"),
    "GET /v1/tokens": ("", "scripts.tokens"),
    "PUT /v1/tokens/{token}": (IDS, "scripts.tokens"),
    "PATCH /v1/tokens/{token}": (IDS, "scripts.tokens"),
    "DELETE /v1/tokens/{token}": (IDS, "scripts.tokens"),
    "GET /v1/history": ("prefix token", "the workload history"),
    "PUT /v1/history/rules": ("prefix keep", "the workload history"),
    "GET /v1/backup": ("", "the run's backups"),
    "GET /status": ("", "the checks of Raft's invariants"),
    "GET /hashkv": ("", "the check of digests"),
    "GET /nodes": ("", "the check of gossip"),
    "GET /v1/shards": ("", "the checks of a sharded run"),
    "PATCH /v1/shards": ("", "the fault add-group"),
    "POST /v1/shards/moves": ("", "the faults that move"),
    "POST /leader": ("", "the fault transfer"),
    "POST /leave": ("", "the fault leave"),
    "DELETE /nodes/{name}": ("", "the fault remove"),
}
"""The uses that go through dkv's client or the testbed's own requests: the parameters, and who sends them."""
UNUSED = {
    "it is the same text whatever happens": ["GET /", "GET /docs", "GET /openapi.json", "POST / ping", "GET /livez"],
    "it is one node's view or estimate, for which no answer is wrong under faults": [
        *("GET /leader", "GET /metrics", "GET /v1/shards figures"),
        *("GET /v1/top", "GET /v1/top time"),
        *("GET /v1/du", "GET /v1/du prefix", "GET /v1/du group", "GET /v1/du history", "GET /v1/du token"),
        *("GET /readyz", "GET /readyz groups", "GET /readyz slow", "GET /readyz verbose", "GET /readyz wait"),
    ],
    "chaos checks the whole history, so it neither filters nor removes any": [
        *("GET /v1/history key", "GET /v1/history keys", "GET /v1/history limit", "GET /v1/history since"),
        *("GET /v1/history/rules", "DELETE /v1/history/rules", "DELETE /v1/history/rules prefix"),
        *("POST /v1/history/purge", "POST /v1/history/purge key", "POST /v1/history/purge prefix"),
    ],
    "the testbed's nodes join by gossip": ["POST /join"],
    "locks are only read linearizably": ["GET /v1/locks X-DKV-Min-Index", "GET /v1/locks/{lock} X-DKV-Min-Index"],
}
ON_ALL_ROUTES = {"X-DKV-Timeout"}
"""It changes when an answer comes, and not what is right. Owners and rough callers send it with some writes."""


def uses_of(route: str, parameters) -> set[str]:
    return {route, *(f"{route} {name}" for name in parameters if name not in ON_ALL_ROUTES)}


def uses_in(request: Request) -> set[str]:
    target = urlsplit(request.path)
    path = re.sub(r"^(/v1/(kv|wait))/.+", r"\1/{key}", target.path)
    path = re.sub(r"^/v1/locks/.+", "/v1/locks/{lock}", path)
    return uses_of(f"{request.method} {path}", [*parse_qs(target.query), *request.headers])


async def requests_of_owners_and_scripts() -> list[Request]:
    """Let them work on a node that agrees to everything, and judge nothing."""
    requests = []
    body = {"items": [], "next": "more", "count": 0, "revision": 0, "token": 1, "renewed": [None, None]}

    def agree(request: Request) -> Response:
        requests.append(request)
        return NOT_SENT if urlsplit(request.path).path == "/" else Response(200, body)

    session = session_with(agree)
    session.shared.tally.expect = lambda *_: None
    timeline = Timeline(session.shared.tally)
    drawing = Drawing(session.rng, timeline, session.prefix)
    reader = Reader(session, timeline, drawing)
    for write in islice(drawing.writes(), 2000):
        agree(session.shared.caller.identified(request_for(session.rng, write)))
    for _ in range(200):
        await reader.read_any()
        await reader.wait()
    script = Script(session, MagicMock(fencing_token=0))
    script.rely_on_time = lambda *_: None
    for steps in (locks.queue, locks.listing, keys.conditional_headers, keys.silent_transaction):
        assert any(steps in row for row in SCRIPTS)
        await steps(script)
    return requests


@pytest.mark.asyncio
async def test_each_api_route_and_parameter_is_used_by_chaos_runs_or_listed_with_a_reason() -> None:
    documented = set()
    for route, operation in OPERATIONS.items():
        documented |= uses_of(route, [*operation.parameters, *operation.headers])
    listed = set().union(*UNUSED.values())
    for route, (parameters, _) in BY_CLIENTS.items():
        listed |= uses_of(route, parameters.split())
    sent = set().union(*map(uses_in, await requests_of_owners_and_scripts()))
    assert documented - sent == listed
