"""``OpenLoop`` against a server that the test plays by hand, on pairs of sockets."""

import socket
import time
from contextlib import suppress

import pytest
from dkv_harness.generators.open_loop import OpenLoop, OpenRequest

from dkv.runtime import linux

pytestmark = pytest.mark.skipif(not linux.has_timers(), reason="The open loop needs Linux.")

OK = b"HTTP/1.1 200 OK\r\nContent-Type: text/plain\r\nContent-Length: 2\r\n\r\nok"
PATIENCE_S = 20


class Scene:
    """A sender, and the server's ends of its connections."""

    def __init__(self, requests, *, data=b"request", may_repeat=False, open_max=10, timeout_s=PATIENCE_S):
        self.data, self.may_repeat = data, may_repeat
        self.servers, self.ended, self.lateness, self.dialled = [], [], [], []
        self.refusal = None
        self.loop = OpenLoop(self, open_max=open_max, dialling_max=2, timeout_s=timeout_s, tick_s_min=0.001)
        self.loop.allow(requests)
        self.loop.set_rate(2_000)

    def begin(self, due_s, late_s):
        request = OpenRequest()
        request.due_s, request.node, request.data, request.may_repeat = due_s, "a", self.data, self.may_repeat
        self.lateness.append(late_s)
        return request

    def take_response(self, request, response):
        if response.status_code == 307:
            request.node = "b"
            return True
        self.ended.append(response.status_code or type(response.error))
        return False

    def dial(self, node):
        self.dialled.append(node)
        if self.refusal:
            self.loop.end_dial(node, self.refusal)
            return
        own, server = socket.socketpair()
        server.setblocking(False)
        self.servers.append(server)
        self.loop.end_dial(node, own)

    def until(self, condition):
        until_s = time.monotonic() + PATIENCE_S
        while not condition():
            assert time.monotonic() < until_s
            self.loop.poll(0.001)

    def read(self, place, size=None):
        """Return the next request on a connection."""
        data = bytearray()

        def is_whole():
            with suppress(BlockingIOError, IndexError):
                data.extend(self.servers[place].recv(1 << 20))
            return len(data) >= (size or len(self.data))

        self.until(is_whole)
        return bytes(data)


@pytest.fixture
def scene():
    made = []
    yield lambda *given, **options: made.append(Scene(*given, **options)) or made[-1]
    for each in made:
        each.loop.close()
        for server in each.servers:
            server.close()


def test_a_connection_has_one_request_in_flight_and_the_others_wait_for_a_place(scene):
    played = scene(3, open_max=2)
    assert [played.read(0), played.read(1)] == [b"request"] * 2
    time.sleep(0.002)
    played.loop.poll()
    assert len(played.loop.open) == 2
    played.servers[1].send(OK)
    assert played.read(1) == b"request"
    assert (played.ended, played.dialled) == ([200], ["a", "a"])
    assert [late_s is None for late_s in played.lateness] == [False, False, True]


def test_a_large_request_and_a_reply_in_pieces_arrive_whole(scene):
    played = scene(1, data=bytes(range(256)) * 20_000)
    assert played.read(0) == played.data
    for piece in (b"HTTP/1.1 201 Made\r\nTransfer-", b"Encoding: chunked\r\n\r\n2\r\nok\r\n", b"0\r\n\r\n"):
        assert played.ended == []
        played.servers[0].send(piece)
        played.loop.poll(0.001)
    played.until(lambda: played.ended)
    assert played.ended == [201]


def test_a_request_is_sent_again_to_the_node_that_its_sender_names(scene):
    played = scene(1)
    played.read(0)
    played.servers[0].send(OK.replace(b"200", b"307"))
    played.read(1)
    played.servers[1].send(OK)
    played.until(lambda: played.ended)
    assert (played.ended, played.dialled) == ([200], ["a", "b"])


@pytest.mark.parametrize(
    ("may_repeat", "begun_reply", "ended"),
    [(True, b"", 200), (False, b"", ConnectionResetError), (True, OK[:20], ConnectionError)],
)
def test_only_a_read_without_any_reply_is_repeated_when_a_kept_connection_closes(scene, may_repeat, begun_reply, ended):
    played = scene(2, may_repeat=may_repeat, open_max=1)
    played.read(0)
    played.servers[0].send(OK)
    played.read(0)
    played.servers[0].send(begun_reply)
    played.servers[0].close()
    if ended == 200:
        played.read(1)
        played.servers[1].send(OK)
    played.until(lambda: len(played.ended) == 2)
    assert played.ended[1] == ended or issubclass(played.ended[1], ended)
    assert len(played.dialled) == (2 if ended == 200 else 1)


def test_a_read_on_a_new_connection_is_not_repeated(scene):
    played = scene(1, may_repeat=True)
    played.read(0)
    played.servers[0].close()
    played.until(lambda: played.ended)
    assert (played.ended, played.dialled) == ([ConnectionResetError], ["a"])


@pytest.mark.parametrize("reply", [OK, OK.replace(b"\r\n\r\n", b"\r\nConnection: close\r\n\r\n")])
def test_a_connection_that_the_server_ends_is_not_used_again(scene, reply):
    played = scene(1)
    played.read(0)
    played.servers[0].send(reply)
    played.until(lambda: played.ended)
    if reply == OK:
        played.servers[0].close()
    played.until(lambda: not played.loop.connections("a"))
    played.loop.allow(1)
    assert played.read(1) == b"request"


def test_each_request_without_a_reply_times_out_and_its_connection_is_closed(scene):
    played = scene(3, timeout_s=0.02)
    played.until(lambda: len(played.ended) == 3)
    assert played.ended == [TimeoutError] * 3
    assert (played.loop.open, played.loop.connections("a")) == ({}, 0)


def test_a_request_that_waits_for_a_connection_times_out_and_few_are_dialled_at_once(scene):
    played = scene(5, timeout_s=0.05)
    played.dial = played.dialled.append
    played.until(lambda: len(played.ended) == 5)
    assert (played.ended, played.dialled) == ([TimeoutError] * 5, ["a", "a"])


def test_each_request_to_a_node_that_refuses_connections_fails(scene):
    played = scene(4)
    played.refusal = ConnectionRefusedError()
    played.until(lambda: len(played.ended) == 4)
    assert played.ended == [ConnectionRefusedError] * 4


def test_a_pause_drops_the_overdue_requests_and_tells_their_number(scene):
    played = scene(4, open_max=1)
    played.read(0)
    time.sleep(0.005)
    played.loop.poll()
    assert played.loop.set_rate(0) == 3
    played.servers[0].send(OK)
    played.until(lambda: played.ended)
    played.loop.poll(0.005)
    assert len(played.lateness) == 1


def test_no_request_becomes_due_while_none_is_allowed(scene):
    played = scene(1)
    played.read(0)
    time.sleep(0.01)
    allowed_s = time.monotonic()
    played.loop.allow(1)
    played.read(1)
    assert [*played.loop.open][1].due_s >= allowed_s
