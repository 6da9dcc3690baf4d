"""A user's connection, against a server that follows a script."""

import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager

import gevent
import pytest
from dkv_harness.load.clients.connection import Connection
from dkv_harness.load.clients.replies import failure

OK = b"HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nContent-Length: 2\r\n\r\n{}"
PATIENCE_S = 30.0
Script = Callable[[socket.socket], object]


@contextmanager
def serving(*scripts: Script, timeout_s: float = PATIENCE_S) -> Iterator[Connection]:
    """Each script has one connection, which is closed after it."""

    def serve() -> None:
        for script in scripts:
            with server.accept()[0] as stream:
                script(stream)

    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(PATIENCE_S)
        (thread := threading.Thread(target=serve)).start()
        with closing(Connection(f"127.0.0.1:{server.getsockname()[1]}/dkv", None, {"A": "b"}, timeout_s)) as made:
            yield made
        thread.join()


def answering(*replies: bytes, after_s: float = 0) -> Script:
    def script(stream: socket.socket) -> None:
        for reply in replies:
            stream.recv(9_999)
            time.sleep(after_s)
            stream.sendall(reply)

    return script


def code(made: Connection) -> str | None:
    response = made.exchange("POST", "/", b"{}")
    return failure(response.status_code, response.content, response.error, mutates=True)


def test_a_large_request_and_a_large_reply_arrive_whole() -> None:
    body, got = b"x" * 3_000_000, []

    def echo(stream: socket.socket) -> None:
        with stream.makefile("rb") as file:
            got.extend(iter(file.readline, b"\r\n"))
            stream.sendall(OK.replace(b": 2", b": 3000000")[:-2] + file.read(len(body)))

    with serving(echo) as made:
        assert made.exchange("POST", "/v1/txn", body).content == body
    assert [got[0], *got[2:]] == [b"POST /dkv/v1/txn HTTP/1.1\r\n", b"A: b\r\n", b"Content-Length: 3000000\r\n"]


@pytest.mark.parametrize(
    ("reply", "first"),
    [
        (b"", "UNKNOWN_OUTCOME"),
        (OK[:-1], "UNKNOWN_OUTCOME"),
        (b"SSH-2.0\r\n", "UNKNOWN_OUTCOME"),
        (OK.replace(b"\r\n\r\n", b"\r\nConnection: close\r\n\r\n"), None),
    ],
)
def test_the_next_request_opens_a_new_connection_after_the_old_one_has_ended(reply: bytes, first: str | None) -> None:
    with serving(answering(reply), answering(OK, OK)) as made:
        assert [code(made) for _ in range(3)] == [first, None, None]


def test_a_connection_that_was_closed_while_idle_does_not_fail_the_next_request() -> None:
    closed = threading.Event()
    with serving(lambda stream: (answering(OK)(stream), stream.close(), closed.set()), answering(OK)) as made:
        assert code(made) is None
        assert closed.wait(PATIENCE_S)
        assert code(made) is None


def test_a_server_that_never_replies_causes_a_timeout_and_a_closed_connection() -> None:
    with serving(lambda stream: list(iter(lambda: stream.recv(9_999), b"")), timeout_s=0.05) as made:
        assert code(made) == "TIMEOUT"


@pytest.mark.slow
def test_the_timeout_restarts_for_each_request_on_a_connection() -> None:
    with serving(answering(*[OK] * 32, after_s=0.1), timeout_s=3) as made:
        assert {code(made) for _ in range(32)} == {None}


@pytest.mark.slow
@pytest.mark.parametrize("idle_s", [0.3, 1.2])
def test_the_timeout_of_a_later_request_counts_from_when_that_request_was_sent(idle_s: float) -> None:
    def answer_once(stream: socket.socket) -> None:
        answering(OK)(stream)
        list(iter(lambda: stream.recv(9_999), b""))

    with serving(answer_once, timeout_s=1) as made:
        assert code(made) is None
        gevent.sleep(idle_s)
        began_s = time.perf_counter()
        assert code(made) == "TIMEOUT"
        assert time.perf_counter() - began_s >= 1


def test_an_idle_connection_closed_by_the_server_does_not_keep_the_event_loop_busy() -> None:
    closed = threading.Event()
    with serving(lambda stream: (answering(OK)(stream), stream.close(), closed.set())) as made:
        assert code(made) is None
        assert closed.wait(PATIENCE_S)
        gevent.idle()  # It returns only once no watcher has an event.
        assert not made._readable.active


def test_a_read_is_retried_once_if_a_reused_connection_closes_before_the_reply() -> None:
    with serving(answering(OK, b""), answering(OK, b""), answering(b""), answering(b"")) as made:
        statuses = [made.exchange("POST", "/", b"{}", may_repeat=True).status_code for _ in range(4)]
    assert statuses == [200, 200, 0, 0]


def test_a_write_is_not_retried_if_the_connection_closes_before_the_reply() -> None:
    with serving(answering(OK, b""), answering(OK)) as made:
        assert [code(made) for _ in range(3)] == [None, "UNKNOWN_OUTCOME", None]
