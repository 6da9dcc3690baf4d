"""Both clients through the same scenarios, against scripted nodes on real sockets."""

from collections.abc import Callable
from datetime import timedelta
from decimal import Decimal
from enum import StrEnum
from http import HTTPStatus
from typing import Any

import pytest

from dkv.client import (
    Answer as Row,
)
from dkv.client import (
    BadRequest,
    CasMismatch,
    DkvError,
    Event,
    IdReused,
    InternalError,
    MembershipRefused,
    NoLeader,
    NotLeader,
    Outcome,
    Retry,
    Timeout,
    UnknownOutcome,
    Unreachable,
)
from dkv.client.locking.locks import Terms

Connect = Callable[..., Any]

PATIENT_S = 20.0
"""No scenario that uses it waits for it."""

SHORT_S = 0.4
"""Scenarios that are about the deadline."""


def answer(node: Any, status: int, code: str, outcome: str = "not_applied", **more: Any) -> Any:
    """A refusal in the node's words."""
    body = {"error": f"It says {code}.", "code": code, "outcome": outcome, "retryable": False, "request_id": "r1"}
    headers = more.pop("headers", {})
    return type(node.script[0])(status, {**body, **more}, headers)


def ok(node: Any, body: Any = None, **more: Any) -> Any:
    return type(node.script[0])(200, body or {"val": "v", "revision": 7, "found": True}, **more)


def busy(node: Any, code: str = "NO_LEADER", status: int = 503, **headers: str) -> Any:
    return answer(node, status, code, retryable=True, headers=headers)


def test_get_set_and_delete_send_the_expected_commands_over_one_connection(node: Any, connect: Connect) -> None:
    client = connect(node.address, timeout=PATIENT_S)
    assert client("get", "k\n/é") == "v"
    assert client("get_row", "k", "none").revision == 7
    assert client("set", "k", "v", cas=0, ttl=1.5) == 7
    assert client("delete", "k", cas=7) is True
    commands = [seen.command for seen in node.seen]
    ids = [commands[2].pop("id"), commands[3].pop("id")]
    assert len(set(ids)) == 2
    assert commands == [
        {"cmd": "get", "key": "k\n/é", "level": "linearizable"},
        {"cmd": "get", "key": "k", "level": "none"},
        {"cmd": "set", "key": "k", "val": "v", "cas": 0, "ttl": 1.5},
        {"cmd": "delete", "key": "k", "cas": 7},
    ]
    assert {(seen.method, seen.path) for seen in node.seen} == {("POST", "/")}
    assert node.connections == 2, "the calls keep one connection, and the request for a mark has another"


def test_a_missing_key_gives_none_for_get_and_false_for_delete(node: Any, connect: Connect) -> None:
    node.script = [answer(node, 404, "KEY_NOT_FOUND")]
    client = connect(node.address, timeout=PATIENT_S)
    assert client("get", "k") is None
    assert client("get_row", "k") is None
    assert client("delete", "k") is False


@pytest.mark.parametrize(
    ("status", "code", "kind"),
    [(409, "CAS_MISMATCH", CasMismatch), (422, "ID_REUSED", IdReused), (500, "INTERNAL", UnknownOutcome)],
)
def test_each_error_code_raises_its_own_exception_type_without_a_retry(
    node: Any, connect: Connect, status: int, code: str, kind: type[DkvError]
) -> None:
    node.script = [answer(node, status, code, "unknown" if status == 500 else "not_applied")]
    with pytest.raises(kind) as caught:
        connect(node.address, timeout=PATIENT_S)("set", "k", "v")
    assert caught.value.node == node.address
    assert caught.value.outcome == ("unknown" if status == 500 else "not_applied")
    assert len(node.seen) == 1


def test_a_call_tries_another_node_if_the_connection_is_refused(node: Any, dead_address: str, connect: Connect) -> None:
    client = connect(dead_address, node.address, timeout=PATIENT_S)
    for _ in range(4):
        assert client("set", "k", "v", idempotent=False) == 7
        assert client("get", "k") == "v"
    assert len(node.seen) == 8


def test_an_unreachable_cluster_raises_unreachable_with_outcome_not_applied(
    dead_address: str, connect: Connect
) -> None:
    client = connect(dead_address, timeout=PATIENT_S, retry=Retry(max_attempts=3))
    with pytest.raises(Unreachable, match="nothing was sent") as caught:
        client("set", "k", "v", idempotent=False)
    assert caught.value.outcome is Outcome.NOT_APPLIED
    assert caught.value.node == dead_address


@pytest.mark.parametrize("cut_to", [0, 12, 60, 75], ids=["before", "status line", "headers", "body"])
def test_a_reset_during_the_reply_is_retried_only_for_reads_and_idempotent_writes(
    node: Any, connect: Connect, cut_to: int
) -> None:
    client = connect(node.address, timeout=PATIENT_S)
    node.script = [ok(node, cut_to=cut_to), ok(node)]
    assert client("get", "k") == "v"
    node.script = [ok(node, cut_to=cut_to), ok(node)]
    assert client("set", "k", "v") == 7
    assert node.seen[-1].command == node.seen[-2].command, "the same id"
    node.script = [ok(node, cut_to=cut_to), ok(node)]
    before = len(node.seen)
    with pytest.raises(UnknownOutcome, match="may have taken effect"):
        client("set", "k", "v", idempotent=False)
    assert len(node.seen) == before + 1


def test_a_call_succeeds_after_the_node_closed_the_idle_connection(node: Any, connect: Connect) -> None:
    client = connect(node.address, timeout=PATIENT_S)
    for method, args in (("get", ("k",)), ("set", ("k", "v"))):
        node.script = [ok(node, close=True), ok(node)]
        assert client(method, *args)
        assert client(method, *args)


def test_a_truncated_reply_gives_an_unknown_outcome_even_if_its_json_is_complete(node: Any, connect: Connect) -> None:
    body = b'{"val": "v", "revision": 7, "found": true}' + b" " * 50
    node.script = [type(node.script[0])(200, body, cut_to=len(body))]
    with pytest.raises(UnknownOutcome):
        connect(node.address, timeout=PATIENT_S)("set", "k", "v", idempotent=False)


@pytest.mark.slow
def test_calls_succeed_through_another_node_if_one_node_does_not_answer(
    node: Any, other_node: Any, connect: Connect
) -> None:
    client = connect(node.address, other_node.address, timeout=4.0)
    node.script = [ok(node, silent=True)]
    for _ in range(3):
        assert client("get", "k") == "v"
    assert client("set", "k", "v") == 7


@pytest.mark.slow
def test_at_the_deadline_a_read_raises_timeout_and_a_write_raises_unknown_outcome(node: Any, connect: Connect) -> None:
    node.script = [ok(node, silent=True)]
    client = connect(node.address, timeout=SHORT_S)
    with pytest.raises(Timeout) as read:
        client("get", "k")
    assert read.value.outcome is Outcome.NOT_APPLIED
    for idempotent in (True, False):
        with pytest.raises(UnknownOutcome) as write:
            client("set", "k", "v", idempotent=idempotent)
        assert write.value.outcome is Outcome.UNKNOWN
        assert write.value.node == node.address


def test_the_client_follows_a_leader_hint_or_location_header_and_remembers_the_leader(
    node: Any, other_node: Any, connect: Connect
) -> None:
    hint = answer(node, 307, "NOT_LEADER", leader={"id": "n2", "rest": other_node.address}, retryable=True)
    bare = type(node.script[0])(307, b"", {"Location": f"http://{other_node.address}/?x=1"})
    for redirect in (hint, bare):
        node.script = [redirect]
        client = connect(node.address, timeout=PATIENT_S)
        before = len(node.seen)
        assert client("set", "k", "v", idempotent=False) == 7
        assert client("set", "k", "v", idempotent=False) == 7
        assert len(node.seen) == before + 1, "the leader is remembered"


def test_a_redirect_loop_raises_not_leader_after_the_maximum_number_of_attempts(
    node: Any, other_node: Any, connect: Connect
) -> None:
    for one, two in ((node, other_node), (other_node, node)):
        one.script = [answer(one, 307, "NOT_LEADER", leader={"id": "x", "rest": two.address}, retryable=True)]
    client = connect(node.address, timeout=PATIENT_S, retry=Retry(max_attempts=9))
    with pytest.raises(NotLeader) as caught:
        client("set", "k", "v", idempotent=False)
    assert caught.value.outcome is Outcome.NOT_APPLIED
    assert len(node.seen) + len(other_node.seen) == 9


def test_a_busy_node_is_avoided_for_the_duration_of_its_retry_after(
    node: Any, other_node: Any, connect: Connect
) -> None:
    node.script = [busy(node, "BUSY", 429, **{"Retry-After": "30"})]
    client = connect(node.address, other_node.address, timeout=PATIENT_S)
    for _ in range(6):
        assert client("get", "k") == "v"
    assert len(node.seen) <= 1, "it asked to be left alone"


def test_retry_after_is_honoured_and_bounded(node: Any, connect: Connect) -> None:
    times: list[float] = []
    node.script = [busy(node, "OVERLOADED", **{"Retry-After": "0.2"}), ok(node)]
    client = connect(node.address, timeout=PATIENT_S, history=lambda event: times.append(event.time_s))
    assert client("set", "k", "v") == 7
    assert times[1] - times[0] >= 0.2
    node.script = [busy(node, **{"Retry-After": "3600"})]
    with pytest.raises(NoLeader) as caught:
        client("set", "k", "v")
    assert (caught.value.retry_after_s, caught.value.outcome) == (3600.0, Outcome.NOT_APPLIED)


@pytest.mark.parametrize("body", [b"", b"<html>", b"\xff\xfe", b"[]", b'{"val": 7}', b'{"status": "ok"}', b"null"])
def test_an_invalid_reply_raises_internal_error_for_reads_and_unknown_outcome_for_writes(
    node: Any, connect: Connect, body: bytes
) -> None:
    node.script = [type(node.script[0])(200, body)]
    client = connect(node.address, timeout=PATIENT_S, retry=Retry(max_attempts=2))
    with pytest.raises(InternalError, match="is this the address"):
        client("get", "k")
    with pytest.raises(UnknownOutcome):
        client("set", "k", "v")
    assert len(node.seen) == 4


def test_a_write_to_a_server_that_does_not_speak_http_has_an_unknown_outcome(node: Any, connect: Connect) -> None:
    class Stranger(type(node.script[0])):  # type: ignore[misc]
        def encode(self) -> bytes:
            return b"SSH-2.0-OpenSSH\r\n\r\n" * 50

    node.script = [Stranger(close=True)]
    client = connect(node.address, timeout=PATIENT_S, retry=Retry(max_attempts=2))
    with pytest.raises(DkvError) as read:
        client("get", "k")
    assert read.value.outcome is Outcome.NOT_APPLIED
    with pytest.raises(UnknownOutcome):
        client("set", "k", "v", idempotent=False)


def test_a_batch_sends_ids_for_its_writes_and_requires_one_reply_per_command(node: Any, connect: Connect) -> None:
    commands = [{"cmd": "set", "key": "a", "val": "1"}, {"cmd": "get", "key": "b"}, {"cmd": "delete", "key": "c"}]
    node.script = [
        ok(
            node,
            [
                {"val": "1", "revision": 9, "found": False},
                {"val": None, "revision": 0, "found": False},
                {"val": None, "revision": 9, "found": True},
            ],
        )
    ]
    client = connect(node.address, timeout=PATIENT_S)
    assert client("batch", commands) == [Row("1", 9, False), Row(None, 0, False), Row(None, 9, True)]
    sent = node.seen[0].command
    assert sent[1] == {"cmd": "get", "key": "b"}
    assert sent[0]["id"] + sent[2]["id"] == sent[0]["id"][:-2] + "-0" + sent[0]["id"][:-2] + "-2"
    node.script = [ok(node, [{"val": "1", "revision": 9, "found": False}])]
    with pytest.raises(UnknownOutcome, match="1 replies for 3 commands"):
        client("batch", commands, idempotent=False)


def test_a_partly_failed_batch_returns_the_error_in_place_of_the_failed_command(node: Any, connect: Connect) -> None:
    failed = {"error": "No.", "code": "CAS_MISMATCH", "outcome": "not_applied", "revision": 4}
    replies = [{"val": "1", "revision": 9, "found": False}, failed]
    node.script = [answer(node, 409, "CAS_MISMATCH", "unknown", failed=1, replies=replies)]
    sets = [{"cmd": "set", "key": "a", "val": "1"}, {"cmd": "set", "key": "b", "val": "2", "cas": 3}]
    first, second = connect(node.address, timeout=PATIENT_S)("batch", sets)
    assert first == Row("1", 9, False)
    assert isinstance(second, CasMismatch)
    assert second.outcome is Outcome.NOT_APPLIED
    assert second.details["revision"] == 4


def test_cluster_management_methods_send_the_expected_http_requests(
    node: Any, other_node: Any, connect: Connect
) -> None:
    client = connect(node.address, timeout=PATIENT_S)
    for method, args, request in (
        ("status", (), "GET /status"),
        ("nodes", (), "GET /nodes"),
        ("leader", (), "GET /leader"),
        ("remove", ("n/4",), "DELETE /nodes/n%2F4"),
        ("transfer", ("n2",), "POST /leader"),
    ):
        assert client(method, *args)["found"] is True
        assert f"{node.seen[-1].method} {node.seen[-1].path}" == request
    assert client("hashkv", other_node.address)["revision"] == 7
    assert client("status", f"http://{other_node.address}/")["revision"] == 7
    assert [seen.path for seen in other_node.seen] == ["/hashkv", "/status"]
    node.script = [ok(node, {"members": [{"name": "n4", "rest": other_node.address}], "voters": []})]
    client("leave", "n4")
    assert (other_node.seen[-1].method, other_node.seen[-1].path) == ("POST", "/leave")
    with pytest.raises(MembershipRefused, match="No node is called 'n9'"):
        client("leave", "n9")


def test_remove_and_transfer_are_not_resent_after_a_lost_reply(node: Any, connect: Connect) -> None:
    client = connect(node.address, timeout=PATIENT_S)
    client("status")  # a kept-alive connection, which tempts HTTP libraries to send a DELETE again
    for method in ("remove", "transfer"):
        node.script = [ok(node, cut_to=0), ok(node)]
        before = len(node.seen)
        with pytest.raises(UnknownOutcome):
            client(method, "n4")
        assert len(node.seen) == before + 1


def test_reads_in_session_mode_require_at_least_the_highest_log_index_seen_so_far(node: Any, connect: Connect) -> None:
    client = connect(node.address, timeout=PATIENT_S, level="none", session=True)
    client("get", "k")
    node.script = [ok(node, headers={"X-DKV-Index": "12"})]
    client("set", "k", "v")
    node.script = [ok(node, headers={"X-DKV-Index": "10"})]
    client("get", "k")
    client("get", "k")
    sent = [seen.headers.get("x-dkv-min-index") for seen in node.seen]
    assert sent == [None, None, "12", "12"]


def test_the_history_callback_receives_jepsen_style_events_in_order(node: Any, connect: Connect) -> None:
    events: list[Event] = []
    ticks = iter(range(10_000))
    client = connect(
        node.address,
        timeout=10_000,
        retry=Retry(max_attempts=1),
        history=events.append,
        process=3,
        clock=lambda: float(next(ticks)),
    )
    client("set", "k", "1", cas=4)
    client("get", "k")
    node.script = [answer(node, 404, "KEY_NOT_FOUND")]
    client("get", "k")
    client("delete", "k")
    node.script = [answer(node, 409, "CAS_MISMATCH")]
    with pytest.raises(CasMismatch):
        client("set", "k", "2", cas=1)
    node.script = [ok(node, cut_to=0)]
    with pytest.raises(UnknownOutcome):
        client("set", "k", "3")
    with pytest.raises(Unreachable):
        client("get", "k")
    client.client.process = 4
    with pytest.raises(UnknownOutcome):
        client("delete", "k")
    assert [(event.f, event.type, event.value, event.revision, event.error) for event in events] == [
        ("set", "invoke", "1", 0, None),
        ("set", "ok", "1", 7, None),
        ("get", "invoke", None, 0, None),
        ("get", "ok", "v", 7, None),
        ("get", "invoke", None, 0, None),
        ("get", "ok", None, 0, None),
        ("delete", "invoke", None, 0, None),
        ("delete", "ok", False, 0, None),
        ("set", "invoke", "2", 0, None),
        ("set", "fail", "2", 0, "CAS_MISMATCH"),
        ("set", "invoke", "3", 0, None),
        ("set", "info", "3", 0, "UNKNOWN_OUTCOME"),
        ("get", "invoke", None, 0, None),
        ("get", "fail", None, 0, "UNREACHABLE"),
        ("delete", "invoke", None, 0, None),
        ("delete", "info", None, 0, "UNKNOWN_OUTCOME"),
    ]
    assert [event.process for event in events] == [3] * 14 + [4] * 2
    assert [event.time_s for event in events] == sorted(event.time_s for event in events)
    assert {event.key for event in events} == {"k"}
    assert [event.cas for event in events[:3]] == [4, 4, None]
    assert {event.node for event in events if event.type != "invoke"} == {node.address}


def test_node_removal_and_leader_transfer_do_not_use_the_clients_default_timeout(node: Any, connect: Connect) -> None:
    client = connect(node.address, timeout=PATIENT_S)
    client("remove", "n4")
    client("transfer", timeout=10.0)
    told = [float(seen.headers["x-dkv-timeout"]) for seen in node.seen]
    assert PATIENT_S < told[0] <= 30
    assert told[1] <= 10


NAN, INF = float("nan"), float("inf")


@pytest.mark.parametrize(
    ("method", "args", "more"),
    [
        *(("set", ("k", value), {}) for value in (7, 1.5, None, True, ["v"])),
        *((method, args, {}) for method, args in (("get", (b"k",)), ("set", (7, "v")), ("delete", (None,)))),
        *(("set", ("k", "v"), {"cas": cas}) for cas in (True, -1, 1.0, NAN, "7", b"7", 10**30)),
        *(("set", ("k", "v"), {"ttl": ttl}) for ttl in (True, 0, -1, NAN, INF, 10**400, "5", timedelta(0), 1e300)),
        *(("get", ("k",), {"level": level}) for level in (b"none", 3)),
        *(("transfer", ("n2",), {"timeout": timeout}) for timeout in (0, -1, NAN, INF, "5", 10**400)),
        ("remove", (b"n4",), {}),
        ("delete", ("k",), {"cas": "1"}),
        ("batch", ([{"cmd": "set", "key": "k", "val": 7}],), {}),
        ("batch", ([{"cmd": "set", "key": "k"}],), {}),
        ("batch", ([{"cmd": "get", "key": b"k"}],), {}),
        ("batch", ([{"cmd": "set", "key": "k", "val": "v", "ttl": NAN}],), {}),
        ("batch", ([{"cmd": "set", "key": "k", "val": "v", "new": object()}],), {}),
        ("batch", ({"cmd": "set", "key": "k", "val": "v"},), {}),
    ],
)
def test_arguments_that_json_would_alter_are_refused_before_anything_is_sent(
    node: Any, connect: Connect, method: str, args: tuple[Any, ...], more: dict[str, Any]
) -> None:
    client = connect(node.address, timeout=PATIENT_S)
    for kind in (TypeError, ValueError, BadRequest):
        with pytest.raises(kind) as caught:
            client(method, *args, **more)
        assert (caught.value.code, caught.value.outcome) == ("BAD_REQUEST", "not_applied")
    assert node.seen == []


def test_ttls_and_timeouts_accept_a_timedelta(node: Any, connect: Connect) -> None:
    client, ttl = connect(node.address, timeout=timedelta(seconds=PATIENT_S)), timedelta(days=1, milliseconds=500)
    node.script = [ok(node, {"val": "1", "revision": 7, "found": True})]
    client("set", "k", "v", ttl=ttl)
    client("renew", "k", ttl)
    client("incr", "k", ttl=ttl)
    assert [seen.command["ttl"] for seen in node.seen] == [86_400.5] * 3
    assert client("wait", "k", timeout=timedelta(0)).revision == 7
    assert client("transfer", timeout=timedelta(minutes=1))["revision"] == 7
    assert Terms.of("jobs", ttl, timedelta(0), "me") == Terms("jobs", 86_400.5, 0.0, "me")


def test_an_argument_error_quotes_the_value_unless_it_looks_like_a_secret(node: Any, connect: Connect) -> None:
    with pytest.raises(BadRequest, match="ttl is '5m';"):
        connect(node.address)("set", "k", "v", ttl="5m")
    with pytest.raises(BadRequest, match="token is of type str;"):
        connect(node.address)("unlock", "jobs", token="sixteen-letters!")
    with pytest.raises(BadRequest, match="timeout is of type str;"):
        connect(node.address, timeout="sixteen-letters!")("get", "k")


class Colour(StrEnum):
    RED = "red"


class Quoted(str):
    def __str__(self) -> str:
        return f"'{super().__str__()}'"


def test_enums_str_subclasses_and_decimals_are_sent_as_plain_strings_and_numbers(node: Any, connect: Connect) -> None:
    client = connect(node.address, timeout=PATIENT_S)
    client("set", Colour.RED, Quoted("v"), cas=HTTPStatus.OK, ttl=Decimal("1.5"))
    node.script = [ok(node, [{"val": "v", "revision": 7, "found": True}])]
    client("batch", iter([{"cmd": "get", "key": Quoted("k")}]))
    sent = node.seen[0].command
    assert {name: sent[name] for name in ("key", "val", "cas", "ttl")} == {
        "key": "red",
        "val": "v",
        "cas": 200,
        "ttl": 1.5,
    }
    assert node.seen[1].command[0]["key"] == "k"


@pytest.mark.parametrize("timeout", [0, -1, NAN, INF, "5", None, True])
def test_the_client_timeout_must_be_a_finite_positive_number(connect: Connect, timeout: Any) -> None:
    with pytest.raises(ValueError, match=r"timeout is .* above 0"):
        connect("127.0.0.1:1", timeout=timeout)


def test_a_lone_surrogate_is_refused_before_anything_is_sent(node: Any, connect: Connect) -> None:
    with pytest.raises(DkvError, match="lone surrogate"):
        connect(node.address, timeout=PATIENT_S)("set", "k", "\ud800")
    assert node.seen == []


@pytest.mark.parametrize("nodes", [[], ["127.0.0.1"], ["ftp://a:1"], ["a b:1"], ["a:x"], ["http://a:1/v1/kv"]])
def test_bad_addresses_are_refused(connect: Connect, nodes: list[str]) -> None:
    with pytest.raises(ValueError, match=r"127\.0\.0\.1:30001"):
        connect(*nodes)


def test_moving_a_replica_names_its_group_and_both_nodes_and_returns_the_reply(node: Any, connect: Connect) -> None:
    node.script = [ok(node, {"group": 2, "hosts": ["n2", "n4"]})]
    client = connect(node.address, timeout=PATIENT_S)
    assert client("move_replica", 2, "n1", "n4") == {"group": 2, "hosts": ["n2", "n4"]}
    [seen] = node.seen
    assert (seen.method, seen.path, seen.command) == (
        "POST",
        "/v1/shards/moves",
        {"group": 2, "from": "n1", "to": "n4"},
    )


def test_calls_are_recorded_under_the_process_number_that_the_client_has_then(node: Any, connect: Connect) -> None:
    events: list[Event] = []
    face = connect(node.address, timeout=PATIENT_S, history=events.append, process=3)
    face("get", "k")
    assert face.client.process == 3
    face.client.process += 5
    face("get", "k")
    assert face.client.process == 8
    assert [event.process for event in events] == [3, 3, 8, 8]
