"""Every error reaches the callers of both clients with all fields that the node has sent."""

import asyncio
from contextlib import asynccontextmanager

import pytest
from aiohttp import ClientSession, web

from dkv import errors
from dkv.client import AsyncClient, Client, Retry
from dkv.client.requests.advice import WAIT_LONGER
from dkv.kv.features import USUAL
from dkv.protocol.error_body import FIELDS
from tests.dkv.api.conftest import start_edge  # noqa: F401 - a fixture
from tests.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.asyncio]

SET, GET = {"cmd": "set", "key": "k", "val": "v"}, {"cmd": "get", "key": "k"}
PROVOKED = [
    (None, "POST /", {**SET, "id": "used"}, {}),
    (None, "POST /", {**SET, "key": "bytes", "val": "/w==", "encoding": "base64"}, {}),
    (None, "PUT /v1/locks/l?id=a&ttl=600", None, {}),
    ("BAD_REQUEST", "GET /v1/kv/bytes", None, {}),
    ("FORBIDDEN", "POST /", SET, {"Origin": "https://other.example"}),
    ("ROUTE_NOT_FOUND", "GET /nothing", None, {}),
    ("KEY_NOT_FOUND", "GET /v1/kv/nothing", None, {}),
    ("METHOD_NOT_ALLOWED", "DELETE /", None, {}),
    ("CAS_MISMATCH", "POST /", {**SET, "cas": 0}, {}),
    ("CAS_MISMATCH", "POST /", [GET, {**SET, "cas": 0}], {}),
    ("TXN_FAILED", "POST /v1/txn", {"compare": [{"key": "k", "revision": 0}], "then": [SET]}, {}),
    ("NOT_AN_INTEGER", "POST /", {"cmd": "incr", "key": "k"}, {}),
    ("OUT_OF_RANGE", "POST /", {"cmd": "incr", "key": "n", "max": 0}, {}),
    ("WAIT_TIMEOUT", "GET /v1/wait/nothing?timeout=0", None, {}),
    ("LOCKED", "PUT /v1/locks/l?id=b&ttl=1", None, {}),
    ("LOCK_LOST", "PUT /v1/locks/l?id=b&ttl=1&token=1", None, {}),
    ("MEMBERSHIP_REFUSED", "POST /leave", None, {}),
    ("MARK_EXPIRED", "POST /", {**SET, "id": "new"}, {"X-DKV-Mark": "0"}),
    ("PRECONDITION_FAILED", "PUT /v1/kv/k", "v", {"If-None-Match": "*"}),
    ("TOO_LARGE", "POST /", {**SET, "key": "k" * 5000}, {}),
    ("WRONG_CLUSTER", "POST /", SET, {"X-DKV-Cluster": "other", "X-DKV-Cluster-Strict": "1"}),
    ("MISDIRECTED", "POST /", SET, {"Keep-Alive": "pipeline, group=7"}),
    ("ID_REUSED", "POST /", {**SET, "val": "w", "id": "used"}, {}),
    ("TIMEOUT", "GET /v1/kv/k", None, {"X-DKV-Min-Index": "1000000", "X-DKV-Timeout": "10ms"}),
    (None, "POST /", [GET, {**SET, "val": "w"}], {"Idempotency-Key": "twice"}),
    ("ANSWER_LOST", "POST /", [GET, {**SET, "val": "w"}], {"Idempotency-Key": "twice"}),
]
"""What a healthy node refuses. The other codes need a broken one, so a store is told to raise each of them."""


@asynccontextmanager
async def answering(status, body):
    """A server that gives this reply to any call, also one that no client's call could provoke."""

    async def answer(request):
        return web.json_response(body, status=status)

    runner = web.ServerRunner(web.Server(answer))
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    try:
        yield f"127.0.0.1:{runner.addresses[0][1]}"
    finally:
        await runner.cleanup()


async def check_clients(status, body):
    def blocking():
        with Client(address, **options) as client:
            client.transfer()

    async def awaiting():
        async with AsyncClient(address, **options) as client:
            await client.transfer()

    options = {"retry": Retry(max_attempts=1), "timeout": 60}
    async with answering(status, body) as address:
        raised = await asyncio.gather(asyncio.to_thread(blocking), awaiting(), return_exceptions=True)
    for each in raised:
        assert each.outcome == body["outcome"]
        error = each.__cause__ if isinstance(each, errors.UnknownOutcome) else each
        assert (type(error), error.status) == (errors.BY_CODE[body["code"]], status)
        got = {"error": error.message, "code": error.code, "outcome": error.outcome, "retryable": error.retryable}
        got |= {"leader": error.leader and {"id": error.leader.id, "rest": error.leader.rest}}
        got |= {"retry_after_s": error.retry_after_s, "request_id": error.request_id, **error.details}
        in_python = body["error"].replace("Ask with wait=SECONDS to be given it in turn.", WAIT_LONGER)
        assert got == {"leader": None, "retry_after_s": None, **body, "error": in_python}


async def test_errors_from_a_running_node_reach_both_clients_with_all_their_fields(start):
    node = start("n1")
    eventually(lambda: node.ask("GET", "/status").json["feature_level"], USUAL)
    for code, line, body, headers in PROVOKED:
        async with (
            ClientSession(f"http://{node.ready['rest']}") as session,
            session.request(*line.split(), json=body, headers=headers) as reply,
        ):
            answer = await reply.json()
        assert (None if reply.status == 200 else answer["code"]) == code, answer
        if code:
            await check_clients(reply.status, answer)


async def test_every_error_code_reaches_both_clients_with_all_its_fields(start_edge):  # noqa: F811
    samples = {int: 7, float: 1.5, str: "text"}
    async with start_edge() as edge:
        for kind in filter(lambda each: each.status, errors.BY_CODE.values()):
            error = edge.store.fail = kind("Why.", leader=errors.LeaderHint("n2", edge.rest), retry_after_s=0.25)
            error.details = {name: samples.get(each, {"a": "b"}) for name, each in kind.fields.items()}
            answer = await edge.ask("POST", "/v1/unlock/l")
            assert answer.body.items() >= {"code": kind.code, **error.details}.items()
            assert kind.fields.items() <= FIELDS.items(), "a field has one type in all errors"
            await check_clients(answer.status, answer.body)
