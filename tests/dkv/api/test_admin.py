"""The operations API."""

import shlex
from typing import Any

import pytest

from dkv.directory import JoinRequest
from dkv.errors import LeaderHint, MembershipRefused, NotLeader

pytestmark = pytest.mark.asyncio

JOINER = {"identity": "n4.0a0b0c0d", "name": "n4", "rest": "h:1", "raft": "h:2", "version": "0.1.0"}


async def test_admin_get_endpoints_return_200_with_the_expected_bodies(start_edge: Any) -> None:
    async with start_edge() as edge:
        expected = {
            "/livez": {"status": "ok"},
            "/readyz": {"status": "ok"},
            "/readyz?verbose": {"status": "ok", "checks": {"leader": "ok", "disk": "ok"}},
            "/status": {"id": "n1", "role": "leader"},
            "/nodes": {"members": ["n1"]},
            "/leader": {"id": "n1", "rest": "127.0.0.1:1"},
            "/hashkv": {"index": 3, "digest": "ab"},
        }
        for target, body in expected.items():
            answer = await edge.ask("GET", target)
            assert (answer.status, answer.body) == (200, body)
            assert answer.headers["X-DKV-Node"] == "n1"
        greeting = await edge.ask("GET", "/")
        assert "POST /" in greeting.body["endpoints"]


async def test_the_root_page_suggests_a_working_curl_command_for_the_requested_host(start_edge: Any) -> None:
    """Its data is what a node understands, and curl follows a follower's redirect."""
    async with start_edge() as edge:
        for host, url in (
            (f"localhost:{edge.port}", f"http://localhost:{edge.port}/"),
            ("[::1]:30001", "http://[::1]:30001/"),
            ("x;touch$IFS'y'", "http://x;touch$IFS'y'/"),
        ):
            curl, options, address, flag, data = shlex.split((await edge.ask("GET", "/", Host=host)).body["try"])
            assert (curl, options, address, flag) == ("curl", "-sSL", url, "-d")
            assert (await edge.ask("POST", "/", data.encode())).body["val"] == "b"


async def test_a_node_without_a_leader_is_live_but_not_ready(start_edge: Any) -> None:
    async with start_edge() as edge:
        edge.operations.checks = {"leader": "no leader is known.", "disk": "ok"}
        edge.operations.known_leader = None
        edge.store.leader = None
        assert (await edge.ask("GET", "/livez")).status == 200
        ready = await edge.ask("GET", "/readyz")
        leader = await edge.ask("GET", "/leader")
    assert (ready.status, ready.body["code"]) == (503, "NOT_READY")
    assert ready.body["checks"] == {"leader": "no leader is known.", "disk": "ok"}
    assert ready.body["error"].endswith("no leader is known.")
    assert ".." not in ready.body["error"]
    assert (leader.status, leader.body["code"]) == (503, "NO_LEADER")
    assert "X-DKV-Leader" not in leader.headers


async def test_each_membership_endpoint_calls_the_matching_cluster_operation(start_edge: Any) -> None:
    async with start_edge() as edge:
        assert (await edge.ask("POST", "/leader", {"target": "n2"})).body == {"id": "n2", "rest": "127.0.0.1:2"}
        assert (await edge.ask("POST", "/leader", {"target": None})).status == 200
        assert (await edge.ask("POST", "/leader")).status == 200
        joined = await edge.ask("POST", "/join", JOINER)
        assert joined.body["founder"] == "n1.00000000"
        assert joined.body["leader"] == "n1.00000000"
        assert (await edge.ask("POST", "/leave")).body == {"left": True}
        assert (await edge.ask("DELETE", "/nodes/n3")).body == {"node": "n3", "removed": True}
        assert edge.operations.calls == [
            ("transfer", "n2"),
            ("transfer", None),
            ("transfer", None),
            ("join", JoinRequest(**JOINER)),
            ("leave",),
            ("remove", "n3"),
        ]


@pytest.mark.parametrize(
    ("method", "target", "body"),
    [
        ("POST", "/leader", b"n2"),
        ("POST", "/leader", b'{"target": 2}'),
        ("POST", "/leader", b'{"node": "n2"}'),
        ("POST", "/join", b""),
        ("POST", "/join", b'{"name": "n4"}'),
        ("POST", "/join", b'\xff{"name": "n4"}'),
        ("DELETE", "/nodes/", None),
    ],
)
async def test_a_malformed_admin_request_gets_400_and_runs_no_operation(
    start_edge: Any, method: str, target: str, body: bytes | None
) -> None:
    async with start_edge() as edge:
        answer = await edge.ask(method, target, body)
        assert (answer.status, answer.body["code"]) == (400, "BAD_REQUEST")
        assert not edge.operations.calls


async def test_errors_of_membership_operations_map_to_their_http_status(start_edge: Any) -> None:
    async with start_edge() as edge:
        edge.operations.fail = NotLeader("m", leader=LeaderHint("n2", "127.0.0.1:2"))
        join = await edge.ask("POST", "/join", JOINER)
        edge.operations.fail = MembershipRefused("The last voter cannot leave.")
        leave = await edge.ask("POST", "/leave")
    assert (join.status, join.headers["Location"]) == (307, "http://127.0.0.1:2/join")
    assert (leave.status, leave.body["code"], leave.body["outcome"]) == (409, "MEMBERSHIP_REFUSED", "not_applied")


async def test_http_metrics_are_labelled_by_route_and_never_contain_keys(start_edge: Any) -> None:
    async with start_edge() as edge:
        await edge.ask("PUT", "/v1/kv/secret", "1")
        await edge.ask("GET", "/v1/kv/other")
        await edge.ask("PROPFIND", "/pot/of/tea")
        text = await edge.ask("GET", "/metrics")
        open_metrics = await edge.ask("GET", "/metrics", Accept="application/openmetrics-text; version=1.0.0")
    lines = text.body.decode().splitlines()
    assert 'dkv_http_requests_total{code="200",method="PUT",route="/v1/kv/{key}"} 1.0' in lines
    assert 'dkv_http_requests_total{code="404",method="GET",route="/v1/kv/{key}"} 1.0' in lines
    assert 'dkv_http_requests_total{code="404",method="OTHER",route="unmatched"} 1.0' in lines
    assert "secret" not in text.body.decode()
    assert text.headers["Content-Type"].startswith("text/plain")
    assert open_metrics.headers["Content-Type"].startswith("application/openmetrics-text")
    assert open_metrics.body.endswith(b"# EOF\n")


@pytest.mark.parametrize(("later", "status"), [({"leader": "ok"}, 200), ({"leader": "none", "disk": "full"}, 503)])
async def test_readyz_with_the_wait_parameter_keeps_polling_only_while_no_leader_is_known(start_edge, later, status):
    async def readiness(deadline):
        return results.pop(0)

    results = [{"leader": "none", "read": "not tried"}] * 3 + [later]
    async with start_edge() as edge:
        edge.operations.readiness = readiness
        assert (await edge.ask("GET", "/readyz")).status == 503
        assert ((await edge.ask("GET", "/readyz?wait=60")).status, results) == (status, [])
