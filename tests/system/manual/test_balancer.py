"""The manual's load balancers in front of real nodes: stops, health checks, TLS, and the client's address."""

import json
import re
import shutil
import signal
import subprocess
import time
from contextlib import closing
from http.client import HTTPConnection
from urllib.error import HTTPError
from urllib.parse import urlsplit
from urllib.request import Request, urlopen

import pytest

from dkv.api.admission.limits import Limits
from dkv.client import Client, TooLarge
from tests.pki import Foreign, Pki
from tests.system import nginx
from tests.system.haproxy import EXAMPLE, PROGRAM, haproxy
from tests.system.processes import PATIENCE_S, cluster, leading
from tests.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.skipif(PROGRAM is None, reason="needs HAProxy (Debian: haproxy)")]


def serving(url):
    """The nodes that answer a round of reads, or the error of a read or a write."""
    names = set()
    try:
        for _ in range(3):
            urlopen(Request(f"{url}/v1/kv/k", b'"v"', method="PUT"), timeout=PATIENCE_S).close()
        for _ in range(6):
            with urlopen(f"{url}/v1/kv/k", timeout=PATIENCE_S) as reply:
                names.add(reply.headers["X-DKV-Node"])
    except HTTPError as error:
        with error:  # It is an open response, which warns if it is collected.
            return str(error)
    except OSError as error:
        return str(error)
    return names


def test_a_leader_keeps_serving_during_its_shutdown_delay_until_a_second_signal(start, tmp_path):
    nodes = cluster(start, 3, "--on-follower", "forward", "--shutdown-delay", "600")
    with haproxy(tmp_path, [node.ready["rest"] for node in nodes]) as url:
        eventually(lambda: serving(url), {"n1", "n2", "n3"})
        stopping = leading(nodes)
        stopping.child.send_signal(signal.SIGTERM)
        eventually(lambda: serving(url), {"n1", "n2", "n3"} - {stopping.name})
        assert stopping.put("late", "v").headers["Connection"] == "close"
        assert stopping.end() == 0


def test_haproxy_still_forwards_requests_when_all_nodes_fail_the_health_check(start, tmp_path):
    addresses = [start("n1").ready["rest"]] * 3
    with haproxy(tmp_path, addresses, edit=lambda text: text.replace("/readyz?", "/missing?")) as url:
        eventually(lambda: "'nodes' has no server" in (tmp_path / "haproxy.log").read_text(), True)
        eventually(lambda: serving(url), {"n1"})


def test_a_node_exits_by_itself_after_its_shutdown_delay(start):
    node = start("n1", "--shutdown-delay", "0.2")
    assert node.end() == 0
    assert "stopping in 0.2 s" in node.output()


def test_haproxy_connects_even_if_the_clients_host_header_is_not_in_the_nodes_certificate(start, tmp_path):
    def with_default_of_3_3(text):
        return text.replace("default-server ssl ", "default-server ssl sni req.hdr(host) ")  # A later sni replaces it.

    pki = Pki(tmp_path / "pki")
    addresses = [start("n1", *pki.flags("n1")).ready["rest"]] * 3
    with haproxy(tmp_path, addresses, pki, with_default_of_3_3) as url:
        request = Request(f"{url}/livez", headers={"Host": "dkv.example"})
        with urlopen(request, timeout=PATIENCE_S, context=pki.trusting()) as reply:
            assert reply.status == 200


def plain_nginx(directory, nodes):
    if nginx.PROGRAM is None:
        pytest.skip("needs nginx")
    return nginx.nginx(directory, nodes, None, "")


@pytest.mark.parametrize("proxy", [haproxy, plain_nginx])
def test_a_refused_request_is_logged_with_the_client_address_sent_by_a_trusted_load_balancer(start, tmp_path, proxy):
    (tmp_path / "token").write_text("t" * 32)
    node = start("n1", "--token-file", str(tmp_path / "token"), "--trusted-proxies", "127.0.0.1")
    with proxy(tmp_path, [node.ready["rest"]] * 3) as url:
        connection = HTTPConnection("127.0.0.1", urlsplit(url).port, PATIENCE_S, source_address=("127.0.0.77", 0))
        with closing(connection):
            connection.request("GET", "/v1/kv/k", headers={"X-Forwarded-For": "192.0.2.1"})
            assert connection.getresponse().status == 401
    eventually(lambda: '"client":"127.0.0.1","forwarded_for":"127.0.0.77"' in node.output(), True)


@pytest.mark.parametrize("proxy", [haproxy, plain_nginx])
def test_a_load_balancer_does_not_hold_back_the_events_of_a_watch(start, tmp_path, proxy):
    """The kernel holds back data that is sent with ``MSG_MORE`` for 200 ms, so one faster event shows that none is."""
    node, delays_s = start("n1"), []
    with proxy(tmp_path, [node.ready["rest"]] * 3) as url:
        eventually(lambda: serving(url), {"n1"})
        with Client(url, PATIENCE_S) as client, client.watch("flag") as events:
            for _ in range(5):
                time.sleep(0.25)
                node.put("flag", "on")
                written_at = time.monotonic()
                next(events)
                delays_s.append(time.monotonic() - written_at)
    assert min(delays_s) < 0.1


def test_nginx_limits_a_body_as_a_node_does(start, tmp_path):
    with plain_nginx(tmp_path, [start("n1").ready["rest"]] * 3) as url:
        limit = Limits().body_bytes_max
        with urlopen(Request(f"{url}/v1/kv/k", b'"v"'.ljust(limit), method="PUT"), timeout=PATIENCE_S) as reply:
            assert reply.status == 200
        with closing(HTTPConnection(urlsplit(url).netloc, timeout=PATIENCE_S)) as connection:
            connection.request("PUT", "/v1/kv/k", headers={"Content-Length": str(limit + 1)})  # No body follows.
            assert json.load(connection.getresponse())["code"] == "TOO_LARGE"
        with Client(url, PATIENCE_S) as client, pytest.raises(TooLarge):
            client.set("k", "v" * limit)


def secured_nginx(directory, nodes, pki):
    if nginx.PROGRAM is None:
        pytest.skip("needs nginx")
    return nginx.nginx(directory, nodes, pki, "", has_secured_nodes=True)


@pytest.mark.skipif(shutil.which("openssl") is None, reason="needs openssl")
@pytest.mark.parametrize(("proxy", "example"), [(haproxy, "haproxy.cfg"), (secured_nginx, "nginx-tls.conf")])
def test_with_the_examples_file_for_an_intermediate_ca_a_proxy_trusts_only_that_ca(start, tmp_path, proxy, example):
    def status_through_proxy(pki):
        copying = re.search("openssl .*", EXAMPLE.with_name(example).read_text())[0]
        subprocess.run(copying.replace("/etc/dkv/", "").split(), cwd=pki.directory, check=True)
        context = pki.trusting()
        pki.ca = pki.directory / "proxy-ca.pem"
        with proxy(tmp_path, addresses, pki) as url:
            try:
                reply = urlopen(f"{url}/livez", timeout=PATIENCE_S, context=context)
            except HTTPError as error:
                reply = error
            with reply:
                return reply.status

    root = Foreign("company")
    own = Pki(tmp_path / "own", root)
    addresses = [start("n1", *own.flags("n1")).ready["rest"]] * 3
    assert status_through_proxy(own) == 200
    assert status_through_proxy(Pki(tmp_path / "other", root)) in (502, 503)
