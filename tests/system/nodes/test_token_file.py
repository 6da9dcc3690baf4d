"""A client's token in a node's token file gains no rights, and the real root token keeps working."""

import signal

import pytest

from tests.system.processes import cluster, eventually, with_root_token

pytestmark = pytest.mark.slow


def ask_with(token, node, method, path, body=None):
    own, node.headers = node.headers, {"Authorization": f"Bearer {token}"}
    try:
        return node.ask(method, path, body).status
    finally:
        node.headers = own


def troubles(node):
    return [trouble["code"] for trouble in node.ask("GET", "/status").json["troubles"]]


def make_token(node):
    return node.settled("PUT", "/v1/tokens/web?forward=1", {"read": ["config/"]}).json["token"]


def test_a_node_does_not_start_in_a_shell_that_names_another_token_file(start, tmp_path, monkeypatch):
    for name in ("root", "web"):
        (tmp_path / name).write_text(name * 10)
    (tmp_path / "dkv.toml").write_text(f'token_file = "{tmp_path / "root"}"')
    monkeypatch.setenv("DKV_TOKEN_FILE", str(tmp_path / "web"))
    node = start("n1", "--config", str(tmp_path / "dkv.toml"), wait=False)
    assert node.wait() == 2
    assert "Clients read DKV_TOKEN_FILE too" in node.output()


def test_a_clients_token_is_never_root_even_after_its_revocation_and_a_restart(start, tmp_path):
    node = with_root_token(start, tmp_path)("n1")
    file = tmp_path / "root.token"
    web = make_token(node)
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


def test_a_node_does_not_send_a_clients_token_to_its_peers(start, tmp_path):
    n1, n2 = cluster(with_root_token(start, tmp_path), 2)
    file = tmp_path / "root.token"
    file.write_text(f"{make_token(n1)}\n{file.read_text()}")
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
