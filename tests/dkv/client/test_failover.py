"""When a watch with an open stream tries another node, without sockets."""

import json
import math
import random

import pytest

from dkv.client import Retry
from dkv.client.kernel.nodes import Nodes
from dkv.client.requests.calls import Kind
from dkv.client.requests.protocol import Reply
from dkv.client.watches import failover
from dkv.client.watches.watching import READ_S_MIN, Connect, IfQuiet, Read, StreamReader, Watching

PINGED = {"content-type": "text/event-stream", "x-dkv-ping": "0.5", "x-dkv-cluster": "c1"}
ACCEPTED = Reply(200, PINGED, b"")


class Watched:
    """A watch whose stream opened at time 0, from the node ``first``."""

    def __init__(self, count: int = 3, headers: dict[str, str] = PINGED, token: str | None = "t0") -> None:
        rng = random.Random(1)
        self.nodes = Nodes([f"n:{port}" for port in range(1, count + 1)], rng)
        self.watching = Watching("k", token, self.nodes, Retry(), rng, now=0.0, first_s=5.0)
        self.reader = StreamReader()
        connect = self.watching.next_step(0.0)
        assert isinstance(connect, Connect)
        self.first = connect.node
        self.watching.opened(0.0, headers)

    def due_in_s(self, quiet_s: float, now: float) -> float:
        return self.watching.standby_due_in_s(self.reader, quiet_s, now)

    def fail_standby(self, now: float, reply: Reply | None = None) -> Connect:
        standby = self.watching.standby(now)
        assert not self.watching.settle_standby(standby.node, reply, now)
        return standby


def test_a_watch_opens_a_second_connection_after_three_missed_pings() -> None:
    watched = Watched()
    assert [watched.due_in_s(quiet_s, 9.0) for quiet_s in (0.0, 1.0, 1.5, 5.0)] == [1.5, 0.5, 0.0, 0.0]


@pytest.mark.parametrize(
    ("has_pings", "is_noted", "is_standby_done", "quiet_s", "read"),
    [
        (False, False, None, 1.0, Read(3.5, IfQuiet.NOTE_SILENCE)),
        (False, False, None, 60.0, Read(0.0, IfQuiet.NOTE_SILENCE)),
        (False, True, None, 5.0, Read(4.0, IfQuiet.GIVE_UP)),
        (False, True, None, 60.0, Read(READ_S_MIN, IfQuiet.GIVE_UP)),
        (True, False, None, 1.0, Read(0.5, IfQuiet.OPEN_STANDBY)),
        (True, False, False, 2.0, Read(failover.CHECK_S, IfQuiet.READ_AGAIN)),
        (True, False, True, 2.0, Read(0.0, IfQuiet.SETTLE_STANDBY)),
        (True, False, False, 4.5, Read(0.0, IfQuiet.NOTE_SILENCE)),
        (True, True, False, 9.0, Read(READ_S_MIN, IfQuiet.GIVE_UP)),
        (True, True, True, 9.0, Read(0.0, IfQuiet.SETTLE_STANDBY)),
    ],
)
def test_a_watch_waits_for_data_until_its_earliest_timer(has_pings, is_noted, is_standby_done, quiet_s, read) -> None:
    watched = Watched(headers={"x-dkv-heartbeat": "3", **(PINGED if has_pings else {})})
    if is_noted:
        watched.watching.note_silence()
    assert watched.watching.next_read(watched.reader, is_standby_done, quiet_s, 9.0) == read


def test_a_watch_opens_a_second_connection_at_once_if_the_node_reports_no_leader() -> None:
    watched = Watched()
    watched.reader.feed(b": no leader\n\n: alive\nid: t0\n\n")
    assert watched.due_in_s(0.0, 9.0) == 0.0
    watched.reader.feed(b":\n\n")
    assert watched.due_in_s(0.0, 9.0) == 1.5


def test_a_watch_without_pings_or_a_resume_token_never_opens_a_second_connection() -> None:
    assert Watched(headers={}).due_in_s(60.0, 60.0) == math.inf
    assert Watched(token=None).due_in_s(60.0, 60.0) == math.inf


def test_a_watch_fails_over_to_another_node_and_resumes_from_the_last_position() -> None:
    watched = Watched()
    watched.watching.token = "t7"
    standby = watched.watching.standby(9.0)
    assert standby.node != watched.first
    assert standby.path == "/v1/watch?prefix=k&from=t7"
    assert watched.watching.settle_standby(standby.node, ACCEPTED, 9.0)
    assert watched.watching.trouble(9.0) is None
    assert watched.nodes.is_excluded(watched.first, 9.0, kind=Kind.WATCH)
    assert not watched.nodes.is_excluded(watched.first, 9.0, kind=Kind.LOCK_WAIT)


@pytest.mark.parametrize(
    "reply",
    [
        None,
        Reply(410, {}, json.dumps({"error": "no", "code": "COMPACTED"}).encode()),
        Reply(200, {"content-type": "text/html"}, b""),
        Reply(200, {**PINGED, "x-dkv-cluster": "c2"}, b""),
    ],
    ids=["no reply", "a final refusal", "no stream", "another cluster"],
)
def test_watch_failover_tries_every_other_node_once_before_pausing(reply: Reply | None) -> None:
    watched = Watched(4)
    tried = {watched.first}
    for _ in range(3):
        assert watched.due_in_s(2.0, 9.0) == 0.0
        tried.add(watched.fail_standby(9.0, reply).node)
    assert tried == set(watched.nodes.known)
    assert watched.due_in_s(2.0, 9.0) > 0.0
    assert watched.watching.trouble(60.0) is None


def test_pauses_and_timeouts_of_watch_failover_double_after_each_failed_round() -> None:
    watched = Watched(1)
    now = 9.0
    for longest_s, timeout_s in [(0.5, 1.0), (1.0, 2.0), (2.0, 4.0), (4.0, 4.0), (4.0, 4.0)]:
        assert watched.fail_standby(now).timeout_s == timeout_s
        pause_s = watched.due_in_s(2.0, now)
        assert longest_s / 2 <= pause_s <= longest_s
        now += pause_s
    assert watched.fail_standby(now + failover.CALM_S + 0.1).timeout_s == 1.0


def test_a_watch_pauses_after_a_completed_or_abandoned_failover_before_starting_another() -> None:
    dropped, moved = Watched(), Watched()
    dropped.watching.standby(9.0)
    dropped.watching.drop_standby(9.0)
    moved.watching.settle_standby(moved.watching.standby(9.0).node, ACCEPTED, 9.0)
    assert dropped.due_in_s(2.0, 9.0) > 0.0
    assert moved.due_in_s(2.0, 9.0) > 0.0


def test_a_client_requests_pings_for_only_a_limited_number_of_watches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(failover, "PINGED_WATCHES_MAX", 2)
    rng = random.Random(1)
    nodes = Nodes(["n:1"], rng)
    watches = [Watching("", None, nodes, Retry(), rng, now=0.0, first_s=5.0) for _ in range(3)]
    assert ["X-DKV-Ping" in each.next_step(0.0).headers for each in watches] == [True, True, False]
    for each in watches[1:]:
        each.closed()
    assert "X-DKV-Ping" in Watching("", None, nodes, Retry(), rng, now=0.0, first_s=5.0).next_step(0.0).headers
