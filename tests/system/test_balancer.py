"""The manual's HAProxy turns away from a node that has announced its stop, while that node still serves."""

import signal
from urllib.request import Request, urlopen

import pytest

from tests.system.haproxy import PROGRAM, haproxy
from tests.system.processes import PATIENCE_S, cluster, eventually, leading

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
    except OSError as error:
        return str(error)
    return names


def test_a_stopping_leader_serves_until_a_second_signal(start, tmp_path):
    nodes = cluster(start, 3, "--on-follower", "forward", "--shutdown-delay", "600")
    with haproxy(tmp_path, [node.ready["rest"] for node in nodes]) as url:
        eventually(lambda: serving(url), {"n1", "n2", "n3"})
        stopping = leading(nodes)
        stopping.child.send_signal(signal.SIGTERM)
        eventually(lambda: serving(url), {"n1", "n2", "n3"} - {stopping.name})
        assert stopping.put("late", "v").headers["Connection"] == "close"
        assert stopping.end() == 0


def test_requests_are_served_while_all_nodes_fail_their_checks(start, tmp_path):
    addresses = [start("n1").ready["rest"]] * 3
    with haproxy(tmp_path, addresses, edit=lambda text: text.replace("/readyz?", "/missing?")) as url:
        eventually(lambda: "'nodes' has no server" in (tmp_path / "haproxy.log").read_text(), True)
        eventually(lambda: serving(url), {"n1"})


def test_a_node_stops_by_itself_after_the_delay(start):
    node = start("n1", "--shutdown-delay", "0.2")
    assert node.end() == 0
    assert "stopping in 0.2 s" in node.output()
