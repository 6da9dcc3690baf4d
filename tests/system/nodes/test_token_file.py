"""A client's token in a node's token file gains no rights, and the real root token keeps working."""

import json
import os
import signal
from urllib.request import Request, urlopen

import pytest

from dkv.node.root_tokens import LIMITED_FILE
from dkv.protocol.auth import hash_of, new_root_token
from tests.system.processes import PATIENCE_S, cluster, leading, with_root_token
from tests.system.releases import PREVIOUS, released
from tests.waiting import eventually

pytestmark = pytest.mark.slow


def ask_with(token, node, method, path, body=None):
    own, node.headers = node.headers, {"Authorization": f"Bearer {token}"}
    try:
        return node.ask(method, path, body).status
    finally:
        node.headers = own


def troubles(node):
    return [trouble["code"] for trouble in node.ask("GET", "/status").json["troubles"]]


def make_token(node, form="old", **rights):
    """Create the token ``web``. One of the old form looks like a root token, as those of dkv 0.18 do."""
    body = rights or {"read": ["config/"]}
    if form == "new":
        return node.settled("PUT", "/v1/tokens/web?forward=1", body).json["token"]
    token = new_root_token()
    assert node.settled("PUT", "/v1/tokens/web?forward=1", {**body, "sha256": hash_of(token)}).status == 200
    return token


def set_faults(node, part, faults):
    url = f"http://127.0.0.1:{node.ready['fault_port']}/faults/{part}"
    urlopen(Request(url, json.dumps(faults).encode(), method="PUT"), timeout=PATIENCE_S).close()


both_forms = pytest.mark.parametrize("form", ["old", "new"])


def test_a_node_does_not_start_in_a_shell_that_names_another_token_file(start, tmp_path, monkeypatch):
    for name in ("root", "web"):
        (tmp_path / name).write_text(name * 10)
    (tmp_path / "dkv.toml").write_text(f'token_file = "{tmp_path / "root"}"')
    monkeypatch.setenv("DKV_TOKEN_FILE", str(tmp_path / "web"))
    node = start("n1", "--config", str(tmp_path / "dkv.toml"), wait=False)
    assert node.wait() == 2
    assert "Clients read DKV_TOKEN_FILE too" in node.output()


@both_forms
def test_a_clients_token_is_never_root_even_after_its_revocation_and_a_restart(start, tmp_path, form):
    node = with_root_token(start, tmp_path)("n1")
    file = tmp_path / "root.token"
    web = make_token(node, form)
    file.write_text(f"{web}\n{file.read_text()}")
    eventually(lambda: troubles(node), ["token_not_root"])
    eventually(lambda: "has a client's access token, web, in its token file" in node.output(), True)
    assert [ask_with(web, node, "GET", path) for path in ("/v1/tokens", "/v1/kv/a", "/v1/kv/config/a")] == [
        403,
        403,
        404,
    ]
    assert node.ask("DELETE", "/v1/tokens/web").status == 200
    assert ask_with(web, node, "GET", "/v1/kv/config/a") == 401
    node.end()
    file.write_text(web)
    node = start("n1", "--token-file", str(file))
    assert ask_with(web, node, "GET", "/v1/tokens") == 401
    assert node.ask("GET", "/v1/kv/a").status == 401, "no valid token is left, but the node still requires one"


@both_forms
def test_a_node_does_not_send_a_clients_token_to_its_peers(start, tmp_path, form):
    n1, n2 = cluster(with_root_token(start, tmp_path), 2)
    file = tmp_path / "root.token"
    file.write_text(f"{make_token(n1, form)}\n{file.read_text()}")
    eventually(lambda: "token_not_root" in troubles(n2), True)
    assert n2.settled("POST", "/leave").status == 200, "the leader refuses the request unless it has the root token"


@pytest.mark.parametrize("flags", [(), ("--groups", "2")], ids=["one group", "sharded"])
def test_without_a_leader_a_clients_token_is_limited_and_a_new_root_token_works(start, tmp_path, flags):
    n1, n2 = cluster(with_root_token(start, tmp_path), 2, *flags)
    n1.put("secret", "1")
    web = make_token(n1)
    n1.end(signal.SIGKILL)  # It has not saved that the token's entry is committed.
    n2.end(signal.SIGKILL)
    file = tmp_path / "n1.token"
    file.write_text(web)
    n1 = start("n1", "--token-file", str(file))
    assert ask_with(web, n1, "GET", "/v1/kv/secret?level=none") in (403, 503)  # 503: its rights are not applied yet.
    eventually(lambda: "has a client's access token" in n1.output(), True)
    new_root = "the-replacement-of-a-lost-root-token"
    file.write_text(new_root)
    n1.headers["Authorization"] = f"Bearer {new_root}"
    eventually(lambda: n1.ask("GET", "/status").status, 200)
    assert flags or n1.ask("GET", "/v1/kv/absent?level=none").status == 404
    assert n1.ask("PUT", "/v1/kv/a", "1").json["retryable"]
    start("n2", "--token-file", str(file))
    n1.put("a", "1")
    assert n1.settled("GET", "/v1/tokens").status == 200


def test_a_revoked_token_is_not_root_at_a_node_that_has_never_stored_it(start, tmp_path):
    node = with_root_token(start, tmp_path)("n1")
    web = make_token(node, "new")
    (tmp_path / "web.token").write_text(web)
    node = start("n2", "--token-file", str(tmp_path / "web.token"))
    assert ask_with(web, node, "PUT", "/v1/tokens/mine", {"admin": True}) == 401
    assert "has a client's access token, with the fingerprint" in node.output()


@both_forms
def test_an_admins_token_in_a_nodes_file_works_until_it_is_revoked(start, tmp_path, form):
    n1 = with_root_token(start, tmp_path)("n1")
    ada = make_token(n1, form, admin=True)
    (tmp_path / "ada.token").write_text(ada)
    flags = ("--token-file", str(tmp_path / "ada.token"), "--join", n1.ready["gossip"])
    n2 = start("n2", *flags)
    eventually(lambda: ask_with(ada, n2, "GET", "/v1/tokens"), 200)
    eventually(lambda: "access token, web, in its token file" in n2.output(), True)
    assert n1.settled("DELETE", "/v1/tokens/web").status == 200
    n1.put("secret", "1")
    assert ask_with(ada, n2, "GET", "/v1/kv/secret") == 401
    n2.end()
    n2 = start("n2", *flags)
    eventually(lambda: ask_with(ada, n2, "GET", "/v1/kv/secret"), 401)


def test_a_token_that_was_met_on_a_full_disk_is_saved_later(start, tmp_path):
    node = with_root_token(start, tmp_path)("n1", "--fault-port", "0")
    file = tmp_path / "root.token"
    web = make_token(node)
    set_faults(node, "disk", {"full": True})
    file.write_text(f"{file.read_text()}\n{web}")
    eventually(lambda: f"{LIMITED_FILE} could not be written" in node.output(), True)
    set_faults(node, "disk", {})
    eventually((tmp_path / "n1" / LIMITED_FILE).exists, True)
    assert hash_of(web) in (tmp_path / "n1" / LIMITED_FILE).read_text()


def test_a_follower_that_is_catching_up_passes_the_requests_of_a_new_root_token_on(start, tmp_path):
    nodes = cluster(with_root_token(start, tmp_path), 3, "--fault-port", "0")
    leader = leading(nodes)
    follower = next(node for node in nodes if node is not leader)
    slow = {"receive": {"rate_bytes_s": 60_000}}
    set_faults(follower, "links", {node.name: slow for node in nodes if node is not follower})  # Either may lead.
    for number in range(300):  # The follower needs over two minutes for these.
        leader.put(f"large/{number}", os.urandom(15_000).hex())
    new_root = new_root_token()
    file = tmp_path / "root.token"
    file.write_text(f"{file.read_text()}\n{new_root}")
    for node in nodes:
        eventually(lambda node=node: node.output().count("renewed from"), 1)
    follower.headers["Authorization"] = f"Bearer {new_root}"
    follower.put("a", "2")
    assert follower.settled("PUT", "/v1/tokens/web", {}).status == 200
    assert [follower.ask(*asked).status for asked in (("POST", "/leave"), ("GET", "/v1/backup"))] == [503, 503]
    assert leader.voters() == ["n1", "n2", "n3"]


def test_a_node_of_the_previous_release_accepts_a_new_token_and_this_versions_file(start, tmp_path):
    node = with_root_token(start, tmp_path)("n1")
    file = tmp_path / "root.token"
    ada = make_token(node, admin=True)
    shop = node.settled("PUT", "/v1/tokens/shop", {"write": ["shop/"]}).json["token"]
    file.write_text(ada)
    eventually((tmp_path / "n1" / LIMITED_FILE).exists, True)
    node.end()
    node = released(PREVIOUS, start, tmp_path)("n1", "--token-file", str(file))
    eventually(lambda: ask_with(shop, node, "PUT", "/v1/kv/shop/a", "1"), 200)
    node.headers["Authorization"] = f"Bearer {ada}"
    assert "token_not_root" not in troubles(node)
