"""What nodes have sent, as ``ss`` tells it."""

import shutil
import socket

import pytest
from dkv_harness.bench import costs

TOLD = """0      0          127.0.0.1:50001      127.0.0.1:41000
\t cubic wscale:7,7 rto:204 bytes_sent:1200 bytes_acked:1200 bytes_received:90 segs_out:9
0      0          127.0.0.1:41000      127.0.0.1:50001
\t cubic wscale:7,7 rto:204 bytes_received:1200 segs_out:4
"""


def test_parsing_ss_output_gives_the_bytes_sent_by_each_end_of_a_connection() -> None:
    near, far = ("127.0.0.1:50001", "127.0.0.1:41000"), ("127.0.0.1:41000", "127.0.0.1:50001")
    assert costs.parse(TOLD) == {near: 1_200, far: 0}
    assert costs.parse("") == {}


def test_bytes_sent_between_two_measurements_are_summed_over_old_and_new_open_connections() -> None:
    before = {("a", "b"): 100, ("gone", "b"): 50}
    after = {("a", "b"): 130, ("new", "b"): 7}
    assert costs.sent_between(before, after) == 37


@pytest.mark.skipif(shutil.which("ss") is None, reason="no ss on PATH (Debian: iproute2)")
def test_the_bytes_sent_on_a_real_connection_are_measured_by_port() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        with socket.create_connection(("127.0.0.1", port)) as near, server.accept()[0] as far:
            before = costs.sockets({port})
            near.sendall(b"x" * 1_000)
            assert far.recv(1_000, socket.MSG_WAITALL) == b"x" * 1_000
            after = costs.sockets({port})
    assert (len(before), len(after)) == (2, 2)
    assert costs.sent_between(before, after) == 1_000
