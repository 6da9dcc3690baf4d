"""Both clients keep a suspect stream until another node has accepted the watch."""

import socket
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import closing
from typing import Any

import pytest

from dkv.client import AsyncClient, Client
from dkv.client.watches import failover
from tests.dkv.client.streaming import PATIENCE_S, Asked, Driver, ManualNodes, driver, event
from tests.waiting import eventually
from tests.zoo.unlucky_moments import UNLUCKY_MOMENTS

FAST_PINGS = "X-DKV-Ping: 0.02"
SLOW_PINGS = "X-DKV-Ping: 60"
LEADERLESS = b": no leader\n\n"
STOPPING = b'event: end\ndata: {"error": "Stopping.", "code": "SHUTTING_DOWN"}\n\n'


class Scene:
    def __init__(self, nodes: ManualNodes, driver: Driver) -> None:
        self.nodes = nodes
        self.driver = driver
        self.watch: Any = None

    def open(self, *headers: str) -> tuple[Asked, Future[Any]]:
        """Return the first stream, and the read of its first event."""
        opening = self.driver.watch("k")
        first = self.nodes.next().stream(*headers)
        first.send(b"id: t0\n\n")
        self.watch = opening.result(PATIENCE_S)
        return first, self.driver.read(self.watch)


@pytest.fixture(params=[Client, AsyncClient])
def scene(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[Scene]:
    monkeypatch.setattr(failover, "TIMEOUT_S_MIN", 2 * PATIENCE_S)
    monkeypatch.setattr(failover, "TIMEOUT_S_MAX", 2 * PATIENCE_S)
    monkeypatch.setattr(failover, "PAUSE_S_MIN", 0.01)
    with closing(ManualNodes(3)) as nodes, driver(request.param, nodes.addresses) as made:
        yield Scene(nodes, made)


def test_a_watch_switches_to_another_node_if_the_current_stream_goes_silent(scene: Scene) -> None:
    first, reading = scene.open(FAST_PINGS)
    standby = scene.nodes.next()
    assert standby.node != first.node
    assert standby.path.endswith("from=t0")
    standby.stream().send(event("t1", "k", "moved"))
    assert reading.result(PATIENCE_S).val == "moved"
    assert scene.watch.trouble is None
    first.wait_closed()


ENDS = {
    "closed": lambda stream: stream.connection.shutdown(socket.SHUT_WR),
    "closed inside an event": lambda stream: (stream.send(b"id: t9\nda"), stream.connection.shutdown(socket.SHUT_WR)),
    "stopping": lambda stream: (stream.send(STOPPING), stream.connection.shutdown(socket.SHUT_WR)),
    "leaderless": lambda stream: stream.send(LEADERLESS),
}


@pytest.mark.parametrize("has_event", [False, True])
@pytest.mark.parametrize("end", ENDS)
def test_a_quiet_watch_resumes_at_its_last_heartbeat(scene: Scene, end: str, has_event: bool) -> None:
    """Other keys' changes may have turned the nodes' history over, so that no earlier cursor is left."""
    first, reading = scene.open(SLOW_PINGS)
    if has_event:
        first.send(event("t1", "k", "early"))
        assert reading.result(PATIENCE_S).val == "early"
        reading = scene.driver.read(scene.watch)
    first.send(b": alive\nid: t5\n\n: alive\nid: t7\n\n")
    ENDS[end](first)
    second = scene.nodes.next()
    assert second.path.endswith("from=t7")
    second.stream().send(event("t8", "k", "moved"))
    assert reading.result(PATIENCE_S).val == "moved"


def test_watch_failover_continues_while_the_first_node_keeps_reporting_that_it_has_no_leader(scene: Scene) -> None:
    first, reading = scene.open(SLOW_PINGS)
    first.send(LEADERLESS)
    standby = scene.nodes.next()
    first.send(LEADERLESS + b": alive\nid: t0\n\n")
    with pytest.raises(TimeoutError):
        reading.result(2 * failover.CHECK_S)
    standby.stream().send(event("t1", "k", "moved"))
    assert reading.result(PATIENCE_S).val == "moved"


def test_watch_failover_is_abandoned_if_the_first_node_recovers(scene: Scene) -> None:
    first, reading = scene.open(SLOW_PINGS)
    first.send(LEADERLESS)
    standby = scene.nodes.next()
    first.send(b":\n\n")
    standby.wait_closed()
    first.send(event("t1", "k", "stayed"))
    assert reading.result(PATIENCE_S).val == "stayed"


def test_an_event_received_during_watch_failover_is_not_delivered_twice(scene: Scene) -> None:
    first, reading = scene.open(SLOW_PINGS)
    first.send(LEADERLESS)
    outdated = scene.nodes.next()
    first.send(event("t1", "k", "one"))
    assert reading.result(PATIENCE_S).val == "one"
    outdated.wait_closed()
    reading = scene.driver.read(scene.watch)
    standby = scene.nodes.next()
    assert standby.path.endswith("from=t1")
    standby.stream().send(event("t2", "k", "two"))
    assert reading.result(PATIENCE_S).val == "two"


def test_a_watch_keeps_the_current_stream_if_other_nodes_refuse_the_failover(scene: Scene) -> None:
    first, reading = scene.open(FAST_PINGS)
    for _ in range(3):
        scene.nodes.next().refuse(410, "COMPACTED")
    first.send(event("t1", "k", "stayed"))
    assert reading.result(PATIENCE_S).val == "stayed"


def test_a_watch_reports_a_late_heartbeat_as_a_problem_until_the_failover_completes(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("dkv.client.watches.watching.HEARTBEATS_LATE", 0.02)
    _, reading = scene.open(FAST_PINGS, "X-DKV-Heartbeat: 15")
    standby = scene.nodes.next()
    eventually(lambda: "has sent nothing" in str(scene.watch.trouble), True)
    standby.stream().send(event("t1", "k", "moved"))
    reading.result(PATIENCE_S)
    assert scene.watch.trouble is None


def test_closing_a_watch_also_closes_the_connection_opened_for_failover(scene: Scene) -> None:
    scene.open(FAST_PINGS)
    standby = scene.nodes.next()
    scene.driver.leave(scene.watch)
    standby.wait_closed()


@pytest.mark.plain
@pytest.mark.parametrize("scene", [AsyncClient], indirect=True)
def test_a_quiet_watch_that_keeps_its_old_cursor_is_found(scene: Scene) -> None:
    with UNLUCKY_MOMENTS["quiet-watch-keeps-old-cursor"].applied(), pytest.raises(AssertionError, match="from=t1"):
        test_a_quiet_watch_resumes_at_its_last_heartbeat(scene, "closed", True)
