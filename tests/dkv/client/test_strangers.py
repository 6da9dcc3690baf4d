"""A client stays with its cluster, and follows only one that was wiped. These strangers check no header."""

import asyncio
from functools import partial

import pytest

from dkv.client import AsyncClient, Client, Retry, UnknownOutcome, Unreachable
from dkv.client.kernel.foreign_nodes import PING_PATH
from dkv.client.requests import calls
from dkv.client.requests.steps import Done, Failed, Failure
from tests.dkv.client.conftest import Answer
from tests.dkv.client.model import NODES, A, B, C, Run, reply

VALUE = {"val": "v", "revision": 7}
REFUSES = Failed(Failure.NOT_SENT, "refused", is_refused=True)
SWITCHED_OFF = Failed(Failure.NOT_SENT, "timed out")
PAUSED = None


def bound(found, seed=0):
    """A client of the cluster "own", which was given A and B and has learnt C. ``found`` is what each address does."""

    def serve(send, trace, deliver):
        outcome = found[NODES.index(send.node)]
        if isinstance(outcome, str):
            label, outcome = outcome, reply({**VALUE, "val": outcome}, mark=1000 if outcome == "own" else 5)
            outcome.headers["x-dkv-cluster"] = label
        if outcome is not PAUSED:
            run.after(0.001, partial(deliver, outcome))

    run = Run(serve, seed, (A, B))
    run.nodes.bind_cluster({"x-dkv-cluster": "own"})
    run.nodes.admit(C)
    return run


@pytest.mark.parametrize(
    ("found", "served_by"),
    [
        (("own", "own", "new"), "own"),
        (("new", "own", "own"), "own"),
        (("new", "new", "own"), "own"),
        (("new", "new", "new"), "new"),
        (("new", REFUSES, REFUSES), "new"),
        (("new", "new", "third"), "new"),
        ((REFUSES, REFUSES, "new"), None),
        (("new", "third", REFUSES), None),
        (("new", PAUSED, REFUSES), None),
        (("new", "new", PAUSED), None),
        (("new", SWITCHED_OFF, REFUSES), None),
        (("new; origin=own",) * 3, None),
    ],
)
def test_a_client_switches_to_a_different_cluster_only_if_the_original_cluster_was_wiped(found, served_by):
    for seed in range(4):
        run = bound(found, seed)
        for number in range(12):
            run.after(number // 3 * 2, partial(run.call, calls.get("k", "linearizable")))
        run.finish()
        assert {trace.end.value.val if isinstance(trace.end, Done) else None for trace in run.traces} == {served_by}
        assert (run.nodes.cluster, run.nodes.marks.newest) == (("new", 5) if served_by == "new" else ("own", 1000))


def test_a_write_that_a_proxy_routed_to_a_foreign_cluster_has_an_unknown_outcome():
    run = bound(("own", "own", "new"))
    run.nodes.leader = C
    run.call(calls.put("k", "v", cas=None, ttl_s=None, id="one"))
    run.finish()
    assert isinstance(run.traces[0].end.error, UnknownOutcome)


def test_a_client_warns_once_when_it_changes_to_a_new_cluster(connect, node, caplog):
    client = connect(node.address, timeout=60)
    for cluster in ("old", "old", "new", "new"):
        node.script = [Answer(body=VALUE, headers={"X-DKV-Cluster": cluster})]
        assert client("get", "k") == "v"
    (message,) = caplog.messages
    assert "now uses cluster 'new', which has taken over the addresses of 'old'" in message


def blocking_set(address, count=1):
    with Client(address, timeout=60, retry=Retry(1)) as client:
        client._session.nodes.cluster = "own"
        return [client.set("k", "v") for _ in range(count)]


def async_set(address, count=1):
    async def work():
        async with AsyncClient(address, timeout=60, retry=Retry(1)) as client:
            client._session.nodes.cluster = "own"
            return [await client.set("k", "v") for _ in range(count)]

    return asyncio.run(work())


@pytest.mark.parametrize("write", [blocking_set, async_set])
@pytest.mark.parametrize(
    ("headers", "paths"),
    [({}, [PING_PATH, "/", "/"]), ({"Connection": "close"}, [PING_PATH, "/", PING_PATH, "/"])],
    ids=["kept alive", "behind a proxy that closes"],
)
def test_a_new_connection_is_pinged_before_its_first_write(node, write, headers, paths):
    node.script = [Answer(body=VALUE, headers={"X-DKV-Cluster": "own", **headers}, close=bool(headers))]
    assert write(node.address, 2) == [7, 7]
    assert [seen.path for seen in node.seen] == paths


@pytest.mark.parametrize("write", [blocking_set, async_set])
@pytest.mark.parametrize("answer", [Answer(400, {}), Answer(cut_to=0)], ids=["in no cluster yet", "cut"])
def test_the_client_sends_no_write_if_the_ping_reply_has_no_cluster_id(node, write, answer):
    node.script = [answer]
    with pytest.raises(Unreachable):
        write(node.address)
    assert [seen.path for seen in node.seen] == [PING_PATH]


@pytest.mark.parametrize("write", [blocking_set, async_set])
def test_switching_to_a_recreated_cluster_does_not_count_as_an_attempt(node, write):
    node.script = [Answer(body=VALUE, headers={"X-DKV-Cluster": "new"})]
    assert write(node.address) == [7]
    assert [seen.headers["x-dkv-cluster"] for seen in node.seen if seen.path == "/"] == ["new"]
