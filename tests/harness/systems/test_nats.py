"""What NATS's replies and pages mean."""

import json
from typing import Any

import pytest
from dkv_harness.systems import Mismatch, Node, Role, Status, Unknown, nats
from hypothesis import given
from hypothesis import strategies as st


@given(st.lists(st.text(min_size=1), unique=True))
def test_each_key_maps_to_a_distinct_nats_subject_token_without_wildcards(keys: list[str]) -> None:
    tokens = {nats.subject_of(key).removeprefix("store.") for key in keys}
    assert len(tokens) == len(keys)
    assert not set("".join(tokens)) & set(".*> \t\r\n")


@pytest.mark.parametrize(("code", "outcome"), [(10071, Mismatch), (10164, Unknown), (10008, Unknown), (0, Unknown)])
def test_the_nats_error_code_decides_whether_a_request_definitely_failed(code: int, outcome: type[Exception]) -> None:
    with pytest.raises(outcome):
        nats.checked({"error": {"code": 503, "err_code": code, "description": "no"}})


@pytest.mark.parametrize(
    ("group", "has_replica", "status"),
    [
        ({"state": "LEADER", "leader": "a", "term": 3}, True, Status(Role.LEADER, 3)),
        ({"state": "FOLLOWER", "leader": "a", "term": 3}, True, Status(Role.FOLLOWER, 3)),
        ({"state": "FOLLOWER", "term": 4}, True, Status(Role.CANDIDATE, 4)),
        (None, True, Status(Role.CANDIDATE)),
        (None, False, Status(Role.FOLLOWER)),
    ],
)
def test_the_status_of_a_nats_node_is_derived_from_its_raft_group(
    group: dict[str, Any] | None, has_replica: bool, status: Status
) -> None:
    assert nats.status_of({"$G": {"S-R3F": group}} if group else {}, has_replica=has_replica) == status


@pytest.mark.parametrize(
    ("release", "settings", "interval"),
    [("2.15.1", {}, "always"), ("2.15.1", {"sync_interval": 120}, 120), ("2.9.10", {}, None)],
)
def test_nats_is_configured_to_sync_every_write_if_its_release_supports_that(
    release: str, settings: dict[str, int], interval: object
) -> None:
    adapter, node = nats.Nats(["sh", "-c", f"echo v{release}"], settings), Node(1, "127.0.0.1", 1, 2, 3, "data")
    assert json.loads(adapter.files(node, [node])["nats.conf"])["jetstream"].get("sync_interval") == interval
