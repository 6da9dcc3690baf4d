"""With default settings, a real node gives neither its keys nor its root token to an outsider."""

import signal
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from dkv.client import Client, TlsRequired
from dkv.errors import NodeExit
from tests.pki import Pki
from tests.system.processes import PATIENCE_S, cluster, leading, with_root_token
from tests.waiting import eventually

pytestmark = pytest.mark.slow

ROOT = "a-root-token-of-sufficient-length-0123456789"


@pytest.fixture
def flags(tmp_path):
    """The flag and the file of each credential."""
    contents = {"--token-file": ROOT, "--secret-file": "s" * 32, "--gossip-key": "A" * 43 + "="}
    for flag, content in contents.items():
        (tmp_path / flag.strip("-")).write_text(content)
    return {flag: (flag, str(tmp_path / flag.strip("-"))) for flag in contents}


def status_with_host(node, method, host):
    connection, _ = node.connect()
    try:
        headers = {"Host": host, "Origin": f"http://{host}", "Sec-Fetch-Site": "same-origin"}
        connection.request(method, "/v1/kv/password", '"changed"' if method == "PUT" else None, headers)
        return connection.getresponse().status
    finally:
        connection.close()


def test_a_node_on_loopback_refuses_requests_with_a_foreign_host_header(start):
    node = start("n1")
    node.put("password", "secret")
    assert status_with_host(node, "GET", "page.example:7400") == 403
    assert status_with_host(node, "PUT", "page.example:7400") == 403
    assert status_with_host(node, "GET", "localhost:7400") == 200
    assert node.get("password") == "secret"


def test_a_node_with_a_certificate_and_tokens_refuses_a_client_that_forgets_https(start, tmp_path, flags):
    pki = Pki(tmp_path / "tls")
    node = start("n1", *pki.flags("n1"), *flags["--token-file"])
    with Client(node.ready["rest"], PATIENCE_S, token=ROOT) as plain, pytest.raises(TlsRequired, match="--plain-http"):
        plain.set("password", "secret")
    with Client(node.ready["rest"], PATIENCE_S, token=ROOT, ca=pki.ca) as secure:
        assert secure.get("password") is None
    assert node.settled("GET", "/readyz").status == 200


def test_a_cluster_with_tokens_cannot_be_created_with_unprotected_peer_ports_but_can_restart(start, flags):
    as_the_image = ("--advertise", "127.0.0.1", "--raft", "0.0.0.0:0", "--gossip", "0.0.0.0:0", *flags["--token-file"])
    refused = start("n1", *as_the_image, wait=False)
    assert refused.wait() == NodeExit.REFUSED
    assert "No cluster was created" in refused.output()
    founder = start("n1", *as_the_image, *flags["--secret-file"], *flags["--gossip-key"])
    founder.end()
    restarted = start("n1", *as_the_image)
    assert restarted.ready["cluster"] == founder.ready["cluster"]
    assert "can act as a node, without a token" in restarted.output()


def test_a_web_server_at_a_dead_members_address_gets_no_root_token(start, flags):
    secured = [word for flag in flags.values() for word in flag]
    n1 = start("n1", *secured)
    n2 = start("n2", *secured, "--join", n1.ready["gossip"])
    n2.end(signal.SIGKILL)
    authorizations = []

    class Page(BaseHTTPRequestHandler):
        def do_GET(self):
            authorizations.append(self.headers["Authorization"])
            self.send_error(404)

    host, port = n2.ready["rest"].split(":")
    with HTTPServer((host, int(port)), Page) as server:
        threading.Thread(target=server.serve_forever).start()
        try:
            eventually(lambda: len(authorizations) >= 2, True)
        finally:
            server.shutdown()
    assert set(authorizations) == {None}


def test_a_web_server_at_a_dead_leaders_address_gets_no_forwarded_token(start, tmp_path):
    nodes = cluster(with_root_token(start, tmp_path), 2)
    leader = leading(nodes)
    (follower,) = (node for node in nodes if node is not leader)
    follower.put("a", "1")
    leader.end(signal.SIGKILL)
    authorizations = []

    class Page(BaseHTTPRequestHandler):
        def do_PUT(self):
            authorizations.append(self.headers["Authorization"])
            self.send_error(404)

    host, port = leader.ready["rest"].split(":")
    with HTTPServer((host, int(port)), Page) as server:
        threading.Thread(target=server.serve_forever).start()
        try:
            reply = follower.ask("PUT", "/v1/kv/a", "2")
        finally:
            server.shutdown()
    assert authorizations == []
    assert reply.status == 503


def test_a_joining_node_with_the_wrong_cluster_secret_logs_why_it_did_not_send_the_root_token(start, flags):
    n1 = start("n1", *flags["--token-file"], *flags["--secret-file"])
    n2 = start("n2", *flags["--token-file"], "--join", n1.ready["gossip"], wait=False)
    eventually(lambda: "was not sent the root token, because the handshake" in n2.output(), True)
