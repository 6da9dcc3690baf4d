"""What each error of a client means: it certainly did not happen, it was refused by what was seen, or nobody knows."""

from unittest.mock import AsyncMock

import pytest
from dkv_harness.checker.pipelines import Step
from dkv_harness.cluster.access.exchange import ANONYMOUS
from dkv_harness.history.events import EventType
from dkv_harness.interfaces import Mismatch, NotApplied, Unknown, Version
from dkv_harness.systems import etcd as gateway
from dkv_harness.systems.clients.dkv_client import as_outcome
from dkv_harness.systems.clients.dkv_pipeline import DkvPipeliner

from dkv.client import CasMismatch, DkvError, NoLeader, Timeout, UnknownOutcome, Unreachable


def after(cause: DkvError) -> DkvError:
    """As the client raises it when a mutation may have been applied."""
    error = UnknownOutcome("It may have taken effect.")
    error.__cause__ = cause
    return error


@pytest.mark.parametrize(
    ("error", "kind", "code"),
    [
        (CasMismatch("no"), Mismatch, "CAS_MISMATCH"),
        (NoLeader("no"), NotApplied, "NO_LEADER"),
        (Unreachable("no"), NotApplied, "UNREACHABLE"),
        (UnknownOutcome("?"), Unknown, "UNKNOWN_OUTCOME"),
        (after(Timeout("?")), Unknown, "TIMEOUT"),
    ],
)
def test_each_dkv_error_is_converted_to_an_outcome_that_keeps_the_error_code_and_node(
    error: DkvError, kind: type[Exception], code: str
) -> None:
    outcome = as_outcome(error, "n2")
    assert type(outcome) is kind
    assert (outcome.code, outcome.node) == (code, "n2")


@pytest.mark.parametrize(
    ("text", "definite"),
    [
        ("etcdserver: key is not provided", True),
        ("etcdserver: duplicate key given in txn request", True),
        ("etcdserver: not capable", True),
        ("etcdserver: too many requests", True),
        ("etcdserver: request is too large", True),
        ("etcdserver: no leader", True),
        ("etcdserver: mvcc: database space exceeded", False),  # the write that goes over the quota is applied
        ("raft proposal dropped", True),
        ("rpc error: code = Unknown desc = raft proposal dropped", True),
        ("etcdserver: request timed out", False),
        ("etcdserver: request timed out, possibly due to previous leader failure", False),
        ("etcdserver: leader changed", False),
        ("etcdserver: server stopped", False),
        ("raft: stopped", False),
        ("context deadline exceeded", False),
        ("connection error: desc = transport is closing", False),
        ("", False),
    ],
)
def test_each_etcd_error_is_classified_as_a_definite_failure_or_an_unknown_outcome(text: str, definite: bool) -> None:
    assert gateway.is_definite({"error": text, "code": 14, "message": text}) == definite


def test_etcd_requests_are_encoded_as_json_with_base64_keys_and_values() -> None:
    assert gateway.range_of("a") == {"key": "YQ=="}
    assert gateway.put_request("a", "é") == {"key": "YQ==", "value": "w6k="}
    assert gateway.put_if("a", 7, "b") == {
        "compare": [{"key": "YQ==", "target": "MOD", "result": "EQUAL", "mod_revision": "7"}],
        "success": [{"requestPut": {"key": "YQ==", "value": "Yg=="}}],
    }


@pytest.mark.parametrize(
    ("reply", "expected"),
    [
        ({"header": {}}, Version(None, 0)),
        ({"kvs": [{"key": "YQ==", "mod_revision": "7", "value": "Yg=="}], "count": "1"}, Version("b", 7)),
        ({"kvs": [{"key": "YQ==", "mod_revision": "7"}]}, Version("", 7)),
    ],
)
def test_the_version_of_a_key_is_extracted_from_an_etcd_reply(reply: dict[str, object], expected: Version) -> None:
    assert gateway.version_of(reply) == expected


@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("error", "end"),
    [(NoLeader("no"), EventType.FAIL), (Unreachable("no"), EventType.FAIL), (after(Timeout("?")), EventType.INFO)],
)
async def test_a_pipelined_write_is_recorded_as_failed_only_if_it_was_certainly_not_applied(
    error: DkvError, end: EventType
) -> None:
    client = AsyncMock()
    client.set.side_effect = error
    step = Step("k", True, 7, EventType.INVOKE)
    await DkvPipeliner(client, dict, ANONYMOUS).call(step)
    client.set.assert_awaited_once_with("k", "7")
    assert step.end is end
