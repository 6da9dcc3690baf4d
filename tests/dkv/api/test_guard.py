"""Tokens, and a client's hold on its cluster, on every route and both ways through HTTP."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from dkv.api.admission.limits import Limits
from dkv.api.confirming import CONFIRM_S
from dkv.api.forwarding.peer_calls import Egress
from dkv.api.guard import Policy
from dkv.api.handling import OnFollower
from dkv.api.openapi.operations import OPERATIONS
from dkv.client import AsyncClient, Unauthorized, WrongCluster
from dkv.client.kernel.retry import Retry
from dkv.errors import BadRequest, LeaderHint, NoLeader, NotLeader, Timeout
from dkv.kv import features
from dkv.kv.commands import Command, Op
from dkv.kv.state_machine import KeyValue
from dkv.node.met_tokens import MetTokens
from dkv.node.root_tokens import RootTokens
from dkv.protocol.auth import hash_of
from dkv.store.contract import View
from tests.dkv.api.conftest import FakeStore
from tests.dkv.api.followers import standing_clock
from tests.dkv.api.root_tokens import ROOT, ROOTS, policy, shop
from tests.dkv.api.watching import Watched, listening
from tests.waiting import until

pytestmark = pytest.mark.asyncio
PROBES = {"GET /livez", "GET /readyz", "GET /metrics"}
PAGES = {"GET /docs", "GET /openapi.json"}


async def places_with(status, edge, **headers):
    answers = {
        place: await edge.ask(*place.replace("{", "").replace("}", "").split(), **headers) for place in OPERATIONS
    }
    return {place for place, answer in answers.items() if answer.status == status}


@pytest.mark.parametrize("header", [None, "Bearer", "Bearer wrong", f"Basic {ROOTS[0]}", "Bearer é"])
@pytest.mark.parametrize("guards_probes", [False, True])
async def test_every_route_requires_a_token_except_documentation_pages_and_public_health_checks(
    start_edge, header, guards_probes
):
    async with start_edge(policy=policy(guards_probes=guards_probes)) as edge:
        refused = await places_with(401, edge, **({"Authorization": header} if header else {}))
        assert set(OPERATIONS) - refused == (PAGES if guards_probes else PAGES | PROBES)
        assert edge.store.writes == edge.operations.calls == []
        assert (await edge.ask("GET", "/v1/kv/a")).headers["WWW-Authenticate"].startswith("Bearer")


async def test_the_unauthorized_error_names_the_python_clients_token_argument(start_edge):
    async with start_edge(policy=policy()) as edge, AsyncClient(edge.rest, 60) as client:
        with pytest.raises(Unauthorized, match="Python client token="):
            await client.get("a")


async def test_cluster_management_routes_require_an_admin_token(start_edge):
    async with start_edge(policy=policy()) as edge:
        edge.server.serve_watches(
            Mock(**dict.fromkeys(("begin.side_effect", "read_key.side_effect"), BadRequest("Let in.")))
        )
        made = await edge.ask("PUT", "/v1/tokens/all", {"write": [""]}, **ROOT)
        assert await places_with(403, edge, Authorization=f"bearer {made.body['token']}") == {
            *("POST /join", "POST /leave", "POST /leader", "DELETE /nodes/{name}", "GET /v1/backup"),
            *("PATCH /v1/shards", "POST /v1/shards/moves", "POST /v1/unlock/{lock}", "GET /v1/top"),
            *(place for place in OPERATIONS if "/v1/tokens" in place or "/v1/history/" in place),
        }


def requests_for(key):
    """→ those that read it, and those that write it."""
    get, put = {"cmd": "get", "key": key}, {"cmd": "set", "key": key, "val": "v"}
    fine = {"cmd": "set", "key": "w/fine", "val": "v"}
    reads = [
        *(("GET", f"/v1/kv/{key}?level={level}") for level in ("linearizable", "none", "weak", "strong")),
        ("HEAD", f"/v1/kv/{key}"),
        ("POST", "/", get),
        ("POST", "/", [{"cmd": "get", "key": "r/"}, get]),
        ("POST", "/", [fine, get]),
        ("GET", f"/v1/kv?prefix={key}"),
        ("GET", f"/v1/kv?prefix={key}&snapshot"),
        ("GET", f"/v1/du?prefix={key}"),
        ("POST", "/v1/txn", {"compare": [{"key": key, "exists": False}], "then": [fine]}),
        ("POST", "/v1/txn", {"then": [fine], "else": [get]}),
        ("GET", f"/v1/locks/{key}"),
        ("GET", f"/v1/locks?prefix={key}"),
    ]
    writes = [
        ("PUT", f"/v1/kv/{key}", "v"),
        ("PATCH", f"/v1/kv/{key}?ttl=5"),
        ("DELETE", f"/v1/kv/{key}"),
        ("POST", "/", [fine, put]),
        ("POST", "/", {"cmd": "incr", "key": f"{key}n"}),
        ("PUT", f"/v1/kv/{key}?keep_ttl", "v"),
        ("DELETE", f"/v1/kv?prefix={key}"),
        ("POST", "/v1/txn", {"then": [put]}),
        ("POST", "/v1/txn", {"then": [fine], "else": [put]}),
        ("PUT", f"/v1/locks/{key}?id=me&ttl=5"),
        ("POST", "/v1/locks", {"renew": [{"name": key, "id": "me", "ttl": 5, "token": 1}]}),
        ("DELETE", f"/v1/locks/{key}?id=me"),
    ]
    return reads, writes


@pytest.mark.parametrize(("key", "may"), [("w/a", (1, 1)), ("r/a", (1, 0)), ("w", (0, 0)), ("x/w/", (0, 0))])
async def test_token_prefix_rights_are_enforced_on_every_route_that_accesses_a_key(start_edge, key, may):
    async with start_edge(policy=policy()) as edge:
        headers = {**await shop(edge), "Connection": "close"}  # Each request begins in the lane.
        for requests, allowed in zip(requests_for(key), may, strict=True):
            for request in requests:
                written = len(edge.store.writes)
                status = (await edge.ask(*request, **headers)).status
                assert status in ((200, 404) if allowed else (403,)), request
                assert allowed or len(edge.store.writes) == written


def requests_with_several(keys):
    """→ those that read all the keys, and those that write them all, with an item for each."""
    fine = [{"cmd": "set", "key": "w/fine", "val": "1"}]

    def commands(name, **more):
        return [{"cmd": name, "key": key, **more} for key in keys]

    def in_each_list(items):
        return [("/", items), ("/v1/txn", {"then": items}), ("/v1/txn", {"then": fine, "else": items})]

    compares = [{"key": key, "exists": False} for key in keys]
    reads = [*in_each_list(commands("get")), ("/v1/txn", {"compare": compares, "then": fine, "else": fine})]
    writes = [("/v1/locks", {"renew": [{"name": key, "id": "me", "ttl": 5, "token": 1} for key in keys]})]
    writes.append(("/", commands("incr")))
    for items in (commands("set", val="1"), commands("set", val="1", ttl=5), commands("delete")):
        writes += in_each_list(items)
    return reads, writes


@pytest.mark.parametrize("place", range(3))
async def test_rights_are_checked_for_every_item_of_a_request(start_edge, place):
    async with start_edge(policy=policy()) as edge:
        headers = {**await shop(edge), "Connection": "close"}
        for key, may in (("w/a", (True, True)), ("r/a", (True, False)), ("x", (False, False))):
            keys = ["w/1", "w/2"]
            keys.insert(place, key)
            for requests, is_allowed in zip(requests_with_several(keys), may, strict=True):
                for path, body in requests:
                    written = len(edge.store.writes)
                    answer = await edge.ask("POST", path, body, **headers)
                    assert answer.status == (200 if is_allowed else 403), (body, answer.body)
                    assert is_allowed or len(edge.store.writes) == written, body


async def test_a_scan_cursor_from_another_caller_gives_no_access_to_forbidden_keys(start_edge):
    async with start_edge(policy=policy()) as edge:
        headers = await shop(edge)
        await edge.ask("POST", "/", [{"cmd": "set", "key": key, "val": ""} for key in ("r/1", "r/2", "x")], **ROOT)
        for prefix, status in (("r/", 200), ("", 403)):
            page = await edge.ask("GET", f"/v1/kv?prefix={prefix}&limit=1", **ROOT)
            assert (await edge.ask("GET", f"/v1/kv?token={page.body['next']}", **headers)).status == status


async def test_a_token_is_stored_only_as_a_hash_and_can_be_changed_and_revoked(start_edge, caplog):
    async with start_edge(policy=policy()) as edge:
        headers = await shop(edge)
        token = headers["Authorization"].split()[1]
        assert hash_of(token) in str(edge.store.writes)
        assert (await edge.ask("PUT", "/v1/tokens/shop", {}, **ROOT)).status == 409
        assert (await edge.ask("PUT", "/v1/tokens/twin", {"sha256": hash_of(token)}, **ROOT)).status == 400
        await edge.ask("PATCH", "/v1/tokens/shop", {"write": ["x"]}, **ROOT)
        assert [(await edge.ask("PUT", f"/v1/kv/{key}", "v", **headers)).status for key in ("x", "w/")] == [200, 403]
        listed = (await edge.ask("GET", "/v1/tokens", **ROOT)).body["tokens"]
        assert listed == [
            {"name": "shop", "read": [], "write": ["x"], "admin": False, "fingerprint": hash_of(token)[:8]}
        ]
        assert [(await edge.ask("DELETE", "/v1/tokens/shop", **ROOT)).status for _ in range(2)] == [200, 404]
        refused = await edge.ask("PUT", "/v1/kv/x", "v", **headers)
        assert (refused.status, refused.body["outcome"], refused.body["retryable"]) == (401, "not_applied", False)
        assert refused.body["error"] in caplog.text
        assert token not in caplog.text + str(edge.store.writes)


@pytest.mark.parametrize(
    ("name", "body"),
    [
        ("root", {}),
        ("a/b", {}),
        ("", {}),
        ("a", {"read": "r/"}),
        ("a", {"reed": []}),
        ("a", {"read": ["\0"]}),
        ("a", b""),
    ],
)
async def test_an_invalid_token_name_or_definition_gets_400(start_edge, name, body):
    async with start_edge(policy=policy()) as edge:
        assert (await edge.ask("PUT", f"/v1/tokens/{name}", body, **ROOT)).status == 400


@pytest.mark.parametrize("open_policy", [Policy(), policy(allows_anonymous=True)])
async def test_an_anonymous_caller_cannot_create_a_token_on_an_open_cluster(start_edge, open_policy):
    async with start_edge(policy=open_policy) as edge:
        assert (await edge.ask("PUT", "/v1/kv/a", "v")).status == 200
        assert (await edge.ask("PUT", "/v1/tokens/mine", {"admin": True})).status == 403


async def test_a_node_without_a_token_file_still_requires_a_token_once_tokens_exist(start_edge):
    async with start_edge(policy=policy()) as edge, start_edge(edge.store) as forgotten:
        await shop(edge)
        assert (await forgotten.ask("GET", "/v1/kv/a")).status == 401


@pytest.mark.parametrize("path", ["/v1/kv/r/a", "/v1/kv?prefix=r/", "/v1/locks/r/a", "/v1/tokens"])
@pytest.mark.parametrize("was_revoked", [False, True])
async def test_a_lagging_node_catches_up_before_it_accepts_or_refuses_an_access_token(start_edge, path, was_revoked):
    async with start_edge(policy=policy()) as leader, start_edge(policy=policy()) as behind:
        token = (await leader.ask("PUT", "/v1/tokens/a", {"admin": True}, **ROOT)).body["token"]
        states = [KeyValue(), leader.store.machine]
        behind.store.machine, behind.store.gate = states[was_revoked], asyncio.Event()
        asked = asyncio.ensure_future(behind.ask("GET", path, Authorization=f"Bearer {token}"))
        await behind.store.entered.wait()
        behind.store.machine = states[not was_revoked]
        behind.store.gate.set()
        assert (await asked).status in ((401,) if was_revoked else (200, 404))


@pytest.mark.asyncio
async def test_a_delayed_request_without_a_token_learns_nothing_of_the_members(start_edge):
    async with start_edge(policy=policy()) as edge:
        refused = await edge.ask("PUT", "/v1/kv/a", "v", Keep_Alive="delay=0.01")
        served = await edge.ask("PUT", "/v1/kv/a", "v", Keep_Alive="delay=0.01", **ROOT)
    assert (refused.status, "X-DKV-Members" in refused.headers) == (401, False)
    assert (served.status, "X-DKV-Members" in served.headers) == (200, True)


def policy_of_file(token, store):
    """The policy of a node that has just read ``token`` from its token file."""
    tokens = RootTokens(MetTokens())
    tokens.listed = (token,)
    tokens.attach(store.system, lambda: store.index, tuple, lambda content: None)
    return Policy(
        root_tokens=tokens.current, unconfirmed=tokens.unconfirmed, confirm=tokens.confirm, has_token_file=True
    )


@pytest.mark.parametrize("asked", [("PUT", "/v1/kv/a", "v"), ("PUT", "/v1/locks/a?id=a&ttl=9"), ("GET", "/v1/tokens")])
@pytest.mark.parametrize("is_root", [False, True])
async def test_a_lagging_node_catches_up_before_the_token_in_its_file_may_write_or_manage(start_edge, asked, is_root):
    async with start_edge(policy=policy()) as leader:
        token = (await leader.ask("PUT", "/v1/tokens/web", {"read": ["r/"]}, **ROOT)).body["token"]
    token = ROOTS[0] if is_root else token
    store = FakeStore(gate=asyncio.Event())
    async with start_edge(store, policy=policy_of_file(token, store)) as behind:
        answer = asyncio.ensure_future(behind.ask(*asked, Authorization=f"Bearer {token}"))
        await store.entered.wait()
        store.machine, store.index = leader.store.machine, leader.store.index
        store.gate.set()
        assert (await answer).status == (200 if is_root else 403)


FOR_THE_LEADER = [
    *requests_for("a")[1],
    ("PUT", "/v1/tokens/a", {}),
    ("PATCH", "/v1/tokens/a", {"admin": True}),
    ("DELETE", "/v1/tokens/a"),
    ("POST", "/v1/unlock/a"),
    ("POST", "/leader"),
    ("DELETE", "/nodes/n3"),
    ("PATCH", "/v1/shards", {"groups": 2}),
    ("POST", "/v1/shards/moves", {"group": 2, "leader": "n3"}),
]


def lagging_store(leader=None):
    """A store whose reads time out. It follows the edge ``leader``, or leads if there is none."""
    store = FakeStore("n2", fail=leader and NotLeader("No.", leader=LeaderHint("n1", leader.rest)))
    store.read = AsyncMock(side_effect=Timeout("Too late."))
    return store


@pytest.mark.parametrize(("token", "status"), [(ROOTS[0], 200), ("a-token-that-only-this-file-has", 401)])
async def test_a_lagging_follower_leaves_an_unconfirmed_token_to_the_leader(start_edge, token, status):
    headers = {"Authorization": f"Bearer {token}"}
    async with start_edge(policy=policy()) as leader:
        store = lagging_store(leader)
        async with start_edge(store, policy=policy_of_file(token, store)) as follower:
            for request in FOR_THE_LEADER:
                answer = await follower.ask(*request, **headers)
                assert (answer.status, answer.headers["X-DKV-Node"]) == (status, "n1"), request
                assert (await follower.ask(*request, **headers, X_DKV_Keeps_Token="1")).status == 307, request
            assert store.writes == store.read.mock_calls == follower.operations.calls == []


@pytest.mark.parametrize("leads", [False, True])
async def test_a_node_that_cannot_confirm_a_token_neither_acts_nor_passes_on_a_request_about_itself(start_edge, leads):
    async with start_edge(policy=policy()) as leader:
        store = lagging_store(None if leads else leader)
        async with start_edge(store, policy=policy_of_file(ROOTS[0], store), clock=standing_clock()) as edge:
            for request in [("POST", "/leave"), *FOR_THE_LEADER * leads]:
                answer = await edge.ask(*request, **ROOT)
                assert (answer.status, answer.body["outcome"]) == (503, "not_applied"), request
            assert {call.kwargs["deadline"] for call in store.read.mock_calls} == {standing_clock().now() + CONFIRM_S}
            assert store.writes == edge.operations.calls == leader.operations.calls == []


@pytest.mark.parametrize("path", ["/v1/backup", "/v1/tokens"])
async def test_an_admins_read_has_its_whole_timeout_for_confirming_the_token(start_edge, path):
    store = lagging_store()
    async with start_edge(store, policy=policy_of_file(ROOTS[0], store), clock=standing_clock()) as edge:
        answer = await edge.ask("GET", path, **ROOT, X_DKV_Timeout="20")
        assert (answer.status, answer.body["outcome"]) == (503, "not_applied")
        assert store.read.call_args.kwargs["deadline"] > standing_clock().now() + 19
        assert edge.operations.calls == []


@pytest.mark.parametrize("asked", [("POST", "/", {"cmd": "incr", "key": "a"}), ("DELETE", "/nodes/n3")])
async def test_a_forwarded_request_of_an_unconfirmed_token_has_an_unknown_outcome_if_its_reply_is_lost(
    start_edge, asked
):
    received = []

    async def hang_up(reader, writer):
        received.append(await reader.readuntil(b"\r\n\r\n"))
        writer.close()

    async with await asyncio.start_server(hang_up, "127.0.0.1", 0) as server:
        store = lagging_store(SimpleNamespace(rest=f"127.0.0.1:{server.sockets[0].getsockname()[1]}"))
        async with start_edge(store, policy=policy_of_file(ROOTS[0], store)) as follower:
            assert (await follower.ask(*asked, **ROOT)).body["outcome"] == "unknown"
    assert len(received) == 1


async def test_a_lagging_follower_passes_changes_of_tokens_on_without_a_read(start_edge):
    async with start_edge(policy=policy()) as leader, start_edge(lagging_store(leader), policy=policy()) as follower:
        for method in ("PUT", "PATCH"):
            assert (await follower.ask(method, "/v1/tokens/a", {"read": [method]}, **ROOT)).status == 200


@pytest.mark.parametrize("path", ["/v1/tokens", "/v1/backup"])
async def test_an_old_admins_token_in_the_file_is_shown_nothing_once_the_node_learns_of_its_revocation(
    start_edge, path
):
    token = "b" * 20
    async with start_edge(policy=policy()) as leader:
        await leader.ask("PUT", "/v1/tokens/boss", {"admin": True, "sha256": hash_of(token)}, **ROOT)
    store = FakeStore(machine=leader.store.machine, index=leader.store.index)
    own = policy_of_file(token, store)
    own.confirm([token])
    backup = Mock()

    async def revoke(*arguments, **options):
        store.machine = KeyValue()
        return backup

    async with start_edge(store, policy=own) as edge:
        store.read = edge.operations.backup = revoke
        assert (await edge.ask("GET", path, Authorization=f"Bearer {token}")).status == 401
    assert backup.close.called == (path == "/v1/backup")


async def test_a_request_is_forwarded_with_its_token_only_to_a_verified_node(start_edge):
    verify = AsyncMock(return_value="the handshake failed")
    async with start_edge() as leader, start_edge(lagging_store(leader), egress=Egress(verify=verify)) as follower:
        refused = await follower.ask("PUT", "/v1/kv/a?forward=1", "v", **ROOT)
        assert (refused.status, refused.body["outcome"]) == (503, "not_applied")
        assert "the handshake failed" in refused.body["error"]
        assert leader.store.writes == []
        assert (await follower.ask("PUT", "/v1/kv/a?forward=1", "v")).status == 200
        verify.return_value = ""
        assert (await follower.ask("PUT", "/v1/kv/a?forward=1", "v", **ROOT)).status == 200


async def test_without_a_leader_a_new_root_token_reads_and_its_writes_may_be_retried(start_edge):
    store = FakeStore(leader=None)
    async with start_edge(store, policy=policy_of_file(ROOTS[0], store)) as edge:
        assert (await edge.ask("GET", "/v1/kv/a?level=none", **ROOT)).status == 404
        assert (await edge.ask("POST", "/?level=none", {"cmd": "get", "key": "a"}, **ROOT)).status in (200, 404)
        assert (await edge.ask("PUT", "/v1/kv/a", "v", **ROOT)).body["retryable"]
        assert [read["level"] for read in store.reads] == ["none", "none"]
        assert store.writes == []


@pytest.mark.parametrize(("has_tokens", "status"), [(False, 200), (True, 503)])
async def test_without_a_leader_of_group_one_a_new_root_token_writes_if_no_token_is_stored(
    start_edge, monkeypatch, has_tokens, status
):
    store = FakeStore(leader=None)
    if has_tokens:
        async with start_edge(policy=policy()) as leader:
            await leader.ask("PUT", "/v1/tokens/web", {"read": ["r/"]}, **ROOT)
        store.machine, store.index = leader.store.machine, leader.store.index
    monkeypatch.setattr(store, "view", lambda: View("n1", None, 7, store.index, shards=1))
    async with start_edge(store, policy=policy_of_file(ROOTS[0], store)) as edge:
        assert (await edge.ask("PUT", "/v1/kv/a", "v", **ROOT)).status == status


@pytest.mark.parametrize("path", ["/", "/v1/txn"])
async def test_a_queued_write_gets_401_if_its_token_is_revoked_while_it_waits(start_edge, path):
    sets = [{"cmd": "set", "key": "w/a", "val": "v" * 1_000_000}]
    async with start_edge(policy=policy(), clock=standing_clock()) as edge:
        headers, bulk = await shop(edge), edge.server._admission.bulk
        gate = edge.store.gate = asyncio.Event()
        asked = asyncio.gather(
            *(edge.ask("POST", path, sets if path == "/" else {"then": sets}, **headers) for _ in range(3))
        )
        await until(lambda: bulk.work.waiting)
        edge.store.gate = None
        await edge.ask("DELETE", "/v1/tokens/shop", **ROOT)
        gate.set()
        assert sorted(each.status for each in await asked) == [200, 200, 401]


@pytest.mark.parametrize(("rights", "status"), [(None, 401), ({"write": ["other/"]}, 403)])
async def test_a_lock_is_not_granted_to_a_waiter_that_has_lost_its_rights(start_edge, rights, status):
    async with start_edge(policy=policy()) as edge:
        headers, machine = await shop(edge), edge.store.machine
        await edge.ask("PUT", "/v1/locks/w/job?id=a&ttl=600", **ROOT)
        waiter = asyncio.create_task(edge.ask("PUT", "/v1/locks/w/job?id=b&ttl=600&wait=60", **headers))
        await until(lambda: machine.locks.get("w/job", machine.clock_ms).waiting)
        await edge.ask("PATCH" if rights else "DELETE", "/v1/tokens/shop", rights, **ROOT)
        await edge.ask("DELETE", "/v1/locks/w/job?id=a", **ROOT)
        assert (await waiter).status == status
        assert (await edge.ask("GET", "/v1/locks/w/job", **ROOT)).body["holder"] is None


@pytest.mark.parametrize(("is_revoked", "status"), [(False, b"200"), (True, b"401")])
async def test_an_admin_request_is_refused_if_its_token_is_revoked_before_the_body_arrives(
    start_edge, is_revoked, status
):
    async with start_edge(policy=policy()) as edge:
        await edge.ask("PUT", "/v1/tokens/boss", {"admin": True, "sha256": hash_of("b" * 20)}, **ROOT)
        reader, writer = await asyncio.open_connection(*edge.rest.split(":"))
        head = b"PUT /v1/tokens/next HTTP/1.1\r\nHost: a\r\nContent-Length: 15\r\nExpect: 100-continue\r\n"
        writer.write(head + b"Authorization: Bearer " + b"b" * 20 + b"\r\n\r\n")
        assert b" 100 " in await reader.readuntil(b"\r\n\r\n")
        if is_revoked:
            await edge.ask("DELETE", "/v1/tokens/boss", **ROOT)
        writer.write(b'{"admin": true}')
        line = await reader.readline()
        writer.close()
        assert line.split()[1] == status


async def test_a_node_without_a_leader_answers_an_unknown_token_with_503_instead_of_401(start_edge):
    async with start_edge(FakeStore(fail=NoLeader("Alone.")), policy=policy()) as edge:
        assert (await edge.ask("GET", "/v1/kv/a", Authorization="Bearer new")).status == 503
        assert (await edge.ask("GET", "/status", **ROOT)).status == 200


async def test_a_follower_forwards_for_clients_that_would_drop_the_token_on_a_redirect(start_edge):
    async with start_edge(policy=policy()) as leader:
        elsewhere = NotLeader("No.", leader=LeaderHint("n1", leader.rest))
        async with start_edge(FakeStore("n2", fail=elsewhere), policy=policy()) as follower:
            for request in requests_for("a")[1]:
                answer = await follower.ask(*request, **ROOT)
                assert (answer.status, answer.headers["X-DKV-Node"]) == (200, "n1"), request
                assert (await follower.ask(*request, **ROOT, X_DKV_Keeps_Token="1")).status == 307
            await follower.ask("PUT", "/v1/locks/a?id=me&ttl=5&wait=50", **ROOT)
            assert leader.store.deadlines[-1] - (follower.store.deadlines[-1] - Limits().request_timeout_s) > 50
            leader.store.fail = NotLeader("No more.", leader=LeaderHint("n2", follower.rest))
            assert (await follower.ask("PUT", "/v1/kv/a", "v", **ROOT)).body["code"] == "NO_LEADER"


async def test_a_follower_in_forward_mode_forwards_even_for_clients_that_can_follow_redirects(start_edge):
    async with start_edge(policy=policy()) as leader:
        store = FakeStore("n2", fail=NotLeader("No.", leader=LeaderHint("n1", leader.rest)))
        async with start_edge(store, policy=policy(), on_follower=OnFollower.FORWARD) as follower:
            for request in (*requests_for("a")[1], ("PUT", "/v1/tokens/a", {})):
                assert (await follower.ask(*request, **ROOT, X_DKV_Keeps_Token="1")).status == 200, request


@pytest.mark.parametrize(("change", "code"), [("DELETE", b"UNAUTHORIZED"), ("PATCH", b"FORBIDDEN")])
async def test_a_watch_ends_when_its_token_is_revoked_or_loses_the_read_right(start_edge, inside, change, code):
    watched = Watched(inside)
    async with start_edge(watched, policy=policy()) as edge:
        headers = await shop(edge)
        assert (await edge.ask("GET", "/v1/watch", **headers)).status == 403
        async with listening(edge, "?prefix=r/", **headers) as one, listening(edge, "?prefix=r/", **ROOT) as other:
            await watched.set("r/before")
            await one.hear(1)
            await edge.ask(change, "/v1/tokens/shop", {}, **ROOT)
            await watched.set("r/after")
            assert await other.hear(2) == ["r/before", "r/after"]
            assert await one.hear(2) == ["r/before"]
            assert code in one.all


@pytest.mark.parametrize("former", ["c1", "c3; origin=c1"])
async def test_a_client_with_addresses_of_two_clusters_reads_and_writes_only_one_cluster(start_edge, former):
    async with (
        start_edge(FakeStore(cluster=former)) as old,
        start_edge(FakeStore(cluster="c2; origin=c1")) as new,
        AsyncClient([old.rest, new.rest], timeout=60, retry=Retry(max_attempts=4)) as client,
    ):
        for number in range(6):
            await client.set("a", str(number))
            assert await client.get("a") == str(number)
        used, other = (old, new) if old.store.writes else (new, old)
        used.store.fail = NoLeader("Gone.", retry_after_s=0)
        with pytest.raises((WrongCluster, NoLeader)):
            await client.set("a", "elsewhere")
        assert other.store.writes == []
        assert [read for read in other.store.reads if read["keys"]] == [], "a ping, which reads no key, may go there"
        assert await client.status(other.rest)


@pytest.mark.parametrize(
    ("cluster", "strict", "status"), [("c1", "1", 200), ("c2", "1", 421), ("c2", "0", 200), ("c2", None, 200)]
)
async def test_a_cluster_id_mismatch_is_refused_only_with_the_strict_header(start_edge, cluster, strict, status):
    headers = {"X_DKV_Cluster": cluster} | ({"X_DKV_Cluster_Strict": strict} if strict else {})
    async with start_edge() as edge:
        assert (await edge.ask("PUT", "/v1/kv/a", "1", **headers)).status == status
        assert bool(edge.store.writes) == (status == 200)


async def test_a_client_keeps_working_after_its_cluster_is_recreated_with_a_new_id(start_edge):
    async with start_edge() as edge, AsyncClient(edge.rest, timeout=60) as client:
        await client.set("a", "1")
        edge.store.cluster = "c2"
        assert await client.set("a", "2")


WRITES = {
    "put": lambda key: ("PUT", f"/v1/kv/{key}", "v"),
    "delete": lambda key: ("DELETE", f"/v1/kv/{key}"),
    "batch": lambda key: ("POST", "/", [{"cmd": "set", "key": key, "val": "v"}]),
    "prefix": lambda key: ("DELETE", f"/v1/kv?prefix={key}"),
    "transaction": lambda key: ("POST", "/v1/txn", {"then": [{"cmd": "set", "key": key, "val": "v"}]}),
    "lock": lambda key: ("PUT", f"/v1/locks/{key}?id=me&ttl=5"),
    "unlock": lambda key: ("DELETE", f"/v1/locks/{key}?id=me"),
}


async def reach(edge, level):
    await edge.store.write([Command(Op.SET, features.KEY, str(level))], deadline=0)


@pytest.mark.parametrize("write", WRITES.values(), ids=WRITES)
async def test_idempotency_keys_are_scoped_per_token_and_shared_by_all_root_tokens(start_edge, write):
    async with start_edge(policy=policy()) as edge:
        await reach(edge, features.SCOPED_IDS)
        team, other_root = await shop(edge), {"Authorization": f"Bearer {ROOTS[1]}"}

        async def is_reused(key, token):
            answer = await edge.ask(*write(key), Idempotency_Key="order-17", **token)
            assert answer.status == 200 or "The id 'order-17" in str(answer.body)
            return answer.status != 200

        assert [await is_reused("w/1", ROOT), await is_reused("w/2", team)] == [False, False]
        assert [await is_reused("w/3", other_root), await is_reused("w/3", team)] == [True, True]


async def test_an_idempotency_key_still_deduplicates_after_the_upgrade_to_separate_keys_per_token(start_edge):
    async with start_edge(policy=policy()) as edge:
        await reach(edge, features.JOURNAL)
        team = {**await shop(edge), "Idempotency_Key": "order-17"}
        first = await edge.ask("PUT", "/v1/kv/w/a", "1", **team)
        assert edge.store.writes[-1][0].id == "order-17", "older members could not read another form"
        await reach(edge, features.SCOPED_IDS)
        assert (await edge.ask("PUT", "/v1/kv/w/a", "1", **team)).body == first.body
        assert (await edge.ask("PUT", "/v1/kv/b", "2", Idempotency_Key="order-17", **ROOT)).status == 200


@pytest.mark.parametrize("write", WRITES.values(), ids=WRITES)
async def test_every_write_route_refuses_an_idempotency_key_over_128_characters(start_edge, write):
    async with start_edge() as edge:
        answer = await edge.ask(*write("a"), Idempotency_Key="i" * 129)
    assert (answer.status, edge.store.writes) == (400, [])
