"""A connection that is kept, and a node that says nothing."""

from __future__ import annotations

import socket
import threading

import pytest
from dkv_harness.live import poller as module
from dkv_harness.live.poller import Line

from tests.harness.fake_fault_port import FakeFaultPort


def test_what_is_answered_is_found_and_a_closed_port_answers_nothing() -> None:
    with FakeFaultPort() as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        line = Line(server.address)
        assert [*line.get(["/faults", "/faults"])] == ["/faults"]
        assert line.get(["/faults"])["/faults"].startswith(b"{")
        line.close()
        server.shutdown()
    assert Line(server.address).get(["/faults"]) == {}


def test_whoever_hangs_up_does_not_wait_for_a_silent_node(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "PATIENCE_S", 60.0)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        line, found = Line(f"127.0.0.1:{silent.getsockname()[1]}"), list[dict[str, bytes]]()
        asking = threading.Thread(target=lambda: found.append(line.get(["/status", "/nodes"])))
        asking.start()
        connection, _ = silent.accept()
        line.close()
        assert found == [], "it still waits, and we did not"
        connection.close()
        asking.join()
    assert found == [{}]
