"""With default settings, a real node gives neither its keys nor its root token to an outsider."""

import pytest

pytestmark = pytest.mark.slow


def status_with_host(node, method, host):
    connection, _ = node.connect()
    try:
        headers = {"Host": host, "Origin": f"http://{host}", "Sec-Fetch-Site": "same-origin"}
        connection.request(method, "/v1/kv/password", '"changed"' if method == "PUT" else None, headers)
        return connection.getresponse().status
    finally:
        connection.close()


def test_a_node_on_loopback_refuses_a_web_page_whose_name_resolves_to_it(start):
    node = start("n1")
    node.put("password", "secret")
    assert status_with_host(node, "GET", "page.example:7400") == 403
    assert status_with_host(node, "PUT", "page.example:7400") == 403
    assert status_with_host(node, "GET", "localhost:7400") == 200
    assert node.get("password") == "secret"
