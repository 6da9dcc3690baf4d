"""TLS between clients and a node's edge, on real sockets."""

import asyncio
import os
import socket
import ssl
from contextlib import aclosing
from functools import partial
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from dkv.api.admission.limits import Limits
from dkv.api.forwarding.peer_calls import Egress, PeerCalls, TokenWithheld
from dkv.api.forwarding.relays import Relay, last_id
from dkv.api.guard import Policy
from dkv.client import AsyncClient, Client, Retry, TlsRequired, Unreachable
from dkv.client.transport.trust import newest, tls_for
from dkv.errors import LeaderHint, NotLeader, NotReady
from dkv.runtime import tls
from dkv.runtime.certificates import Certificates
from dkv.runtime.clock import MonotonicClock
from tests.dkv.api.conftest import FakeStore
from tests.dkv.api.root_tokens import ROOTS, policy
from tests.dkv.api.watching import Watched
from tests.pki import Foreign, Pki, bundle
from tests.waiting import until

pytestmark = pytest.mark.asyncio
STRICT = Policy(allows_plain_http=False)
ONCE = Retry(max_attempts=1)


async def unverified(rest, deadline):
    return "it has passed no handshake"


@pytest.fixture
def pki(tmp_path, monkeypatch):
    monkeypatch.setattr("dkv.client.requests.steps.CONNECT_TIMEOUT_S", 30)
    return Pki(tmp_path)


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
@pytest.mark.slow
async def test_values_of_all_sizes_can_be_set_read_and_watched_over_tls(start_edge, inside, pki, version):
    context = pki.trusting()
    context.maximum_version = version
    async with (
        start_edge(Watched(inside), certificates=pki.of("n1"), policy=STRICT) as edge,
        AsyncClient(edge.rest, 60, ca=context) as client,
        client.watch() as events,
    ):
        assert events.token, "a watch has its place before its first event"
        for size in (0, 8000, 8192, 40_000, 500_000):
            value = os.urandom(size).hex()
            await client.set("a", value)
            assert await client.get("a") == (await anext(events)).val == value


async def test_plain_http_gets_tls_required_except_on_health_probes(start_edge, pki):
    async with start_edge(certificates=pki.of("n1"), policy=STRICT) as edge, AsyncClient(edge.rest, 60) as client:
        with pytest.raises(TlsRequired, match="ca="):
            await client.set("a", "v")
        assert (await edge.ask("GET", "/livez")).status == 200
        reader, writer = await asyncio.open_connection("127.0.0.1", edge.port)
        writer.write(b"GET https://n1/status HTTP/1.0\r\n\r\n")
        assert b"TLS_REQUIRED" in await reader.read()
        writer.close()


async def test_redirects_keep_the_scheme_and_forwarding_is_encrypted(start_edge, pki):
    own = pki.of("n2")
    async with start_edge(certificates=pki.of("n1"), policy=STRICT) as leader:
        store = FakeStore("n2", fail=NotLeader("No.", leader=LeaderHint("n1", leader.rest)))
        async with start_edge(store, certificates=own, egress=Egress(certificates=own)) as edge:
            for scheme in ("http", "https"):
                url = f"{scheme}://{edge.rest}/v1/kv/a"
                async with edge.session.put(url, json="v", ssl=pki.trusting(), allow_redirects=False) as reply:
                    assert reply.headers["Location"] == f"{scheme}://{leader.rest}/v1/kv/a"
            assert (await edge.ask("PUT", "/v1/kv/a?forward=1", "v")).status == 200


@pytest.mark.parametrize(
    ("how", "found", "told"),
    [
        ("expired", "has expired", "our certificate has expired"),
        ("a day ahead", "not valid yet", "not valid yet by its clock"),
        ("another authority's", "trusted CA", "does not trust the CA"),
    ],
)
@pytest.mark.slow
async def test_client_and_node_both_report_why_a_tls_handshake_failed(start_edge, pki, caplog, how, found, told):
    certificates = pki.spoiled("n1", how)
    async with start_edge(certificates=certificates) as edge, AsyncClient(edge.rest, 60, retry=ONCE, ca=pki.ca) as aio:
        with Client(edge.rest, 60, retry=ONCE, ca=pki.ca) as client, pytest.raises(Unreachable, match=found):
            await asyncio.to_thread(client.set, "a", "v")
        with pytest.raises(Unreachable, match=found):
            await aio.set("a", "v")
        await until(lambda: certificates.refusals >= 2)
    assert told in caplog.text
    assert edge.store.writes == []


@pytest.mark.parametrize("plain_peers", [False, True])
@pytest.mark.slow
async def test_peer_calls_fall_back_to_plain_http_only_if_plain_peers_is_set(start_edge, pki, plain_peers):
    clock = MonotonicClock()
    calls = PeerCalls(clock, Egress(certificates=pki.of("n2", plain_peers=plain_peers)), unverified)
    async with start_edge() as plain, start_edge(certificates=pki.spoiled("n1", "expired")) as expired:
        asked = (calls.call(edge.rest, "GET", "/livez", None, clock.now() + 30) for edge in (plain, expired))
        first, second = await asyncio.gather(*asked, return_exceptions=True)
        await calls.close()
    assert first == {"status": "ok"} if plain_peers else "speaks no TLS" in str(first)
    assert "has expired" in str(second)


@pytest.mark.parametrize("tls_is", ["required", "optional", "off"])
async def test_a_node_sends_the_root_token_to_an_unverified_peer_only_if_tls_is_mandatory(start_edge, pki, tls_is):
    clock = MonotonicClock()
    certificates = None if tls_is == "off" else pki.of("n2", plain_peers=tls_is == "optional")
    egress = Egress(certificates=certificates, root_tokens=lambda: ROOTS)
    calls = PeerCalls(clock, egress, unverified)
    async with start_edge(certificates=pki.of("n1"), policy=policy()) as node:
        assert await calls.call(node.rest, "GET", "/livez", None, clock.now() + 30) == {"status": "ok"}
        status = calls.call(node.rest, "GET", "/status", None, clock.now() + 30)
        if tls_is == "required":
            assert await status
        else:
            with pytest.raises(TokenWithheld, match="because it has passed no handshake"):
                await status
        await calls.close()


@pytest.mark.parametrize("sent", [b"", b"\x16\x03\x01", b"\x16" + bytes(100)])
async def test_a_connection_with_an_incomplete_tls_handshake_is_closed_after_the_timeout(start_edge, pki, sent):
    async with start_edge(certificates=pki.of("n1"), limits=Limits(keepalive_timeout_s=0.1)) as edge:
        reader, writer = await asyncio.open_connection("127.0.0.1", edge.port)
        writer.write(sent)
        assert b"HTTP" not in await asyncio.wait_for(reader.read(), 30)
        writer.close()


@pytest.mark.skipif(not hasattr(socket, "TCP_INFO"), reason="needs Linux")
@pytest.mark.parametrize("is_second_hello", [False, True])
async def test_a_node_answers_no_hello_whose_client_has_hung_up(start_edge, pki, caplog, is_second_hello):
    certificates, loop = pki.of("n1"), asyncio.get_running_loop()
    if is_second_hello:  # No client offers a key for this curve at first, so the node asks for another hello.
        certificates.contexts.serving.set_ecdh_curve("secp521r1")
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = pki.trusting().wrap_bio(incoming, outgoing, server_hostname="127.0.0.1")

    def say_hello():
        with pytest.raises(ssl.SSLWantReadError):
            client.do_handshake()
        sock.sendall(outgoing.read())

    async with start_edge(certificates=certificates) as edge:
        with socket.create_connection(("127.0.0.1", edge.port)) as sock:
            sock.setblocking(False)
            say_hello()
            if is_second_hello:
                incoming.write(retry := await loop.sock_recv(sock, 4096))
                assert tls.RETRY_REQUEST in retry
                say_hello()
            sock.shutdown(socket.SHUT_WR)
            assert await loop.sock_recv(sock, 4096) == b""
    assert "hung up before its hello was answered" in caplog.text


async def test_slow_handshakes_run_one_per_event_loop_pass_and_alternate_between_hosts(monkeypatch):
    monkeypatch.setattr(tls.time, "thread_time", lambda: float(len(done)))
    pacer, done = tls.Pacer(), []
    for host in "aaaab":
        pacer.add(lambda host=host: done.append(host), host)
    for count in range(1, 6):
        await asyncio.sleep(0)
        assert "".join(done) == "abaaa"[:count]


@pytest.mark.parametrize(("others_s", "rest_s"), [(9000, 3000), (200, 300)])
async def test_the_pause_between_tls_handshakes_depends_on_the_cpu_time_used_by_other_work(
    monkeypatch, others_s, rest_s
):
    monkeypatch.setattr(tls.time, "thread_time", lambda: others_s + 1000.0 * len(done))
    pacer, done, rests_s = tls.Pacer(0.25), [], []
    pacer.add(lambda: done.append(1))
    await asyncio.sleep(0)
    with monkeypatch.context() as patch:
        patch.setattr(tls.asyncio, "get_running_loop", lambda: Mock(call_later=lambda s, _: rests_s.append(s)))
        pacer.add(lambda: done.append(2))
    assert (done, rests_s) == ([1], [pytest.approx(rest_s, abs=100)])


@pytest.mark.parametrize(("others_s", "steps"), [(0.001, 1), (0.04, 4), (5, 7)])
async def test_a_busy_event_loop_runs_more_tls_handshakes_per_iteration_than_an_idle_loop(monkeypatch, others_s, steps):
    monkeypatch.setattr(tls.time, "thread_time", lambda: others_s + 0.003 * len(done))
    pacer, done = tls.Pacer(), []
    for _ in range(8):
        pacer.add(lambda: done.append(None))
    await asyncio.sleep(0)
    assert len(done) == steps


async def test_tls_handshake_steps_run_in_order_and_only_a_few_per_event_loop_iteration(monkeypatch):
    monkeypatch.setattr(tls.time, "thread_time", float)
    pacer, done, seen = tls.Pacer(), [], []
    for number in range(3 * tls.STEPS_PER_PASS):
        pacer.add(lambda number=number: done.append(number))
    for _ in range(3):
        await asyncio.sleep(0)
        seen.append(len(done) / tls.STEPS_PER_PASS)
    assert (seen, done) == ([1, 2, 3], sorted(done))


async def test_clients_and_peers_accept_an_intermediate_ca_as_the_only_trust_anchor(start_edge, pki, tmp_path):
    mid, clock = Foreign("mid", Foreign("root")), MonotonicClock()
    leaf, ca = mid.leaf("n1"), bundle(tmp_path / "mid.pem", mid)
    (tmp_path / "key.pem").write_bytes(leaf.key_pem)
    certificates = Certificates(bundle(tmp_path / "chain.pem", leaf, mid), tmp_path / "key.pem", ca, "n1")
    calls = PeerCalls(clock, Egress(certificates=certificates), unverified)
    async with start_edge(certificates=certificates, policy=STRICT) as edge, AsyncClient(edge.rest, 60, ca=ca) as aio:
        await aio.set("a", "v")
        with Client(edge.rest, 60, ca=ca) as client:
            assert await asyncio.to_thread(client.get, "a") == "v"
        assert await calls.call(edge.rest, "GET", "/livez", None, clock.now() + 30) == {"status": "ok"}
        await calls.close()


@pytest.mark.slow
async def test_a_running_client_reloads_a_changed_ca_file(start_edge, inside, pki, tmp_path, monkeypatch):
    other, file = Pki(tmp_path / "other"), tmp_path / "trusted.pem"
    file.write_bytes(other.ca.read_bytes())
    async with start_edge(Watched(inside), certificates=pki.of("n1"), policy=STRICT) as edge:
        monkeypatch.chdir(tmp_path)
        as_of_a_command = tls_for([], file.name)
        aio, watcher = (AsyncClient(edge.rest, 60, retry=ONCE, ca=file.name) for _ in range(2))
        monkeypatch.chdir(other.directory)
        with Client(edge.rest, 60, retry=ONCE, ca=as_of_a_command) as client:
            for content in (other.ca.read_bytes(), pki.ca.read_bytes()[:200]):
                file.write_bytes(content)
                for call in (aio.get, partial(asyncio.to_thread, client.get)):
                    with pytest.raises(Unreachable, match=r"trusted CA.*ca="):
                        await call("a")
            file.write_bytes(pki.ca.read_bytes())
            async with aio, watcher, watcher.watch() as events:
                await aio.set("a", "v")
                assert await asyncio.to_thread(client.get, "a") == (await anext(events)).val == "v"
    assert newest(as_of_a_command).get_ca_certs() == pki.trusting().get_ca_certs(), "the old authority is gone"


async def test_tls_verification_accepts_a_host_name_with_a_trailing_dot(start_edge, pki, monkeypatch):
    resolve = socket.getaddrinfo
    monkeypatch.setattr(socket, "getaddrinfo", lambda host, *more, **named: resolve("127.0.0.1", *more, **named))
    async with start_edge(certificates=pki.of("n1")) as edge, AsyncClient(f"n1.:{edge.port}", 60, ca=pki.ca) as aio:
        await aio.set("a", "v")
        with Client(f"n1.:{edge.port}", 60, ca=pki.ca) as client:
            assert await asyncio.to_thread(client.get, "a") == "v"


@pytest.mark.parametrize(("has_tls", "plain_peers"), [(True, False), (False, True), (False, False)])
@pytest.mark.slow
async def test_a_watch_relayed_to_a_peer_uses_plain_http_only_if_plain_peers_is_set(
    start_edge, inside, pki, has_tls, plain_peers
):
    egress = Egress(certificates=pki.of("n2", plain_peers=plain_peers))
    async with start_edge(Watched(inside), certificates=pki.of("n1") if has_tls else None) as edge:
        exchange = SimpleNamespace(headers={}, header={}.get, forwarded_for=str)
        relay = Relay(egress, LeaderHint("n1", edge.rest), "/v1/watch", exchange, "n2")
        async with aclosing(relay.blocks()) as blocks:
            if has_tls or plain_peers:
                assert last_id(await anext(blocks))
            else:
                with pytest.raises(NotReady, match="speaks no TLS"):
                    await anext(blocks)
