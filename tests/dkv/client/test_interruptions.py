"""An exception strikes the blocking client at each line in turn, as Ctrl-C or an alarm may. Nothing is lost by that."""

import gc
import inspect
import json
import linecache
import signal
import socket
import sys
import threading
from contextlib import contextmanager, suppress
from pathlib import Path
from urllib.parse import parse_qsl, urlsplit

import pytest

import dkv.client
from dkv.client import Client, interruptions, threads
from dkv.client.locking.entries import Entry
from dkv.client.transport.http1 import ReplyStream, StreamedReply
from tests.dkv.client.conftest import Answer, ScriptedNode
from tests.dkv.client.store import Store
from tests.system.processes import PATIENCE_S

pytestmark = pytest.mark.filterwarnings("ignore::ResourceWarning")
"""A socket that is interrupted on its way into the pool is closed by the collector."""

PACKAGE = str(Path(dkv.client.__file__).parent)
KEYS = [f"k{number}" for number in range(6)]


class Interrupter:
    """Raises ``kind`` once in each round, at a place of the client at which it has not yet raised ``times`` times.

    The places are the lines, or with ``at_calls`` where Python runs signal handlers: at the start of a function, and
    after a built-in function, whose result is then lost.
    """

    def __init__(self, kind, within, at_calls, times=1):
        self.kind = kind
        self.within = tuple(f"{PACKAGE}/{each}" for each in within)
        self.at_calls = at_calls
        self.times = times
        self.struck = {}

    def rounds(self):
        for _ in range(5000):
            self.place = None
            self.visits = {}
            yield
            if self.place is None:
                assert len(self.struck) > 10, "the client's lines were not traced"
                return
        pytest.fail("the lines do not end")

    @contextmanager
    def armed(self):
        """Swallow the interruption, and fail if the client has swallowed it."""
        before = sys.getprofile() if self.at_calls else sys.gettrace()
        install = sys.setprofile if self.at_calls else sys.settrace
        place = self.place
        if place is None:
            install(self.on_profile if self.at_calls else self.on_call)
        try:
            yield
        except self.kind:
            assert self.place != place, "the client has raised by itself"
        else:
            assert self.place == place, f"swallowed at {self.place}"
        finally:
            install(before)

    def on_profile(self, frame, event, argument):
        code = frame.f_code
        is_start = event == "call" and not code.co_flags & inspect.CO_GENERATOR
        is_return = event == "c_return" and argument.__name__ != "__enter__"  # No handler runs just after that one.
        if (is_start or is_return) and code.co_filename.startswith(self.within):
            self.visit((code.co_filename, frame.f_lineno, frame.f_lasti))

    def on_call(self, frame, event, argument):
        name = frame.f_code.co_filename
        entered = set()

        def on_line(frame, event, argument):
            if event == "line" and sys.exception() is None:  # In a handler, a raising tracer corrupts Python's state.
                text = linecache.getline(name, frame.f_lineno).strip()
                # Python runs no signal handler at these places, which no ``with`` or ``finally`` covers.
                if text != "try:" and not (text.startswith("with ") and frame.f_lineno in entered):
                    self.visit((name, frame.f_lineno))
                entered.add(frame.f_lineno)
            return on_line

        # A permit's ``finally`` is safe because it calls nothing before the release, which only ``at_calls`` can try.
        return on_line if name.startswith(self.within) and not name.endswith("pacing.py") else None

    def visit(self, line):
        self.visits[line] = self.visits.get(line, 0) + 1
        if self.struck.get(line, 0) < self.visits[line] <= self.times:
            self.struck[line] = self.visits[line]
            self.place = line
            raise self.kind


class Changes(ScriptedNode):
    """Serves ``KEYS`` two at a time: as the pages of a scan, or as a stream that goes on when ``more`` is called."""

    def __init__(self):
        super().__init__()
        self.written = 0
        self.streams = []

    def answer(self, request):
        query = dict(parse_qsl(urlsplit(request.path).query))
        if request.path.startswith("/v1/watch"):
            return int(query.get("from", 0))
        start = int(query.get("token", 0))
        after = str(start + 2) if start + 2 < len(KEYS) else None
        items = [{"key": KEYS[start], "revision": 1}]
        return Answer(body={"items": items, "folders": [KEYS[start + 1]], "next": after, "token": "t"})

    def _act(self, connection, answer):
        if isinstance(answer, Answer):
            return super()._act(connection, answer)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        with self._arrived:
            self.streams.append(connection)
            head = b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n\r\nid: %d\n\n" % answer
            connection.sendall(head + self.events(answer))
        return True

    def events(self, start):
        bodies = [json.dumps({"kind": "set", "key": key, "revision": 1}) for key in KEYS]
        return "".join(f"id: {at + 1}\ndata: {bodies[at]}\n\n" for at in range(start, self.written)).encode()

    def more(self):
        with self._arrived:
            self.written += 2
            for stream in self.streams:
                with suppress(OSError):  # The watch has hung up.
                    stream.sendall(self.events(self.written - 2))

    def more_by_a_new_connection(self):
        with self._arrived:
            self.written += 2
            while self.streams:
                with suppress(OSError):
                    self.streams.pop().shutdown(socket.SHUT_RDWR)


@pytest.fixture(autouse=True, scope="module")
def collected():
    yield
    gc.collect()


@pytest.fixture(params=[False, True], ids=["at lines", "at calls"])
def at_calls(request):
    return request.param


@pytest.fixture
def changes():
    yield (node := Changes())
    node.stop()


@pytest.fixture
def store():
    yield (node := Store())
    node.stop()


def finish_cleanups():
    for thread in threading.enumerate():
        if thread.name == "dkv-cleanup":
            thread.join(PATIENCE_S)


def next_of(items, interrupter):
    for _ in range(2):
        with interrupter.armed():
            return next(items, None)
    pytest.fail("interrupted twice")


@pytest.mark.slow
def test_an_interrupted_watch_resumes_after_its_last_event(changes, at_calls, monkeypatch):
    monkeypatch.setattr("dkv.client.watches.watching.STEADY_S", 0)
    monkeypatch.setattr("dkv.client.transport.pacing.PERMIT_S_MIN", 0)
    interrupter = Interrupter(TimeoutError, ["watches", "transport"], at_calls)  # Like a socket's.
    with Client(changes.address, PATIENCE_S) as client:
        for _ in interrupter.rounds():
            changes.written = 0
            with client.watch(timeout=PATIENCE_S) as watch:
                for number, key in enumerate(KEYS):
                    if number == 4:
                        changes.more_by_a_new_connection()
                    elif number % 2 == 0:
                        changes.more()
                    assert (next_of(watch, interrupter).key, watch.token) == (key, str(number + 1)), interrupter.place


def test_an_idle_watch_keeps_its_connection_through_an_interruption(changes, monkeypatch):
    def recv(*arguments):
        monkeypatch.undo()
        raise KeyboardInterrupt

    with Client(changes.address, PATIENCE_S) as client, client.watch() as watch:
        monkeypatch.setattr(socket.socket, "recv", recv)
        with pytest.raises(KeyboardInterrupt):
            next(watch)
        changes.more()
        assert (next(watch).key, changes.connections) == (KEYS[0], 1)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "within", "times"),
    [(KeyboardInterrupt, "", 1), (TimeoutError, "transport", 1), (TimeoutError, "requests", 6)],
)
def test_an_interrupted_scan_resumes_after_its_last_item(changes, kind, within, times, at_calls):
    interrupter = Interrupter(kind, [within], at_calls, times)
    with Client(changes.address, PATIENCE_S) as client:
        for _ in interrupter.rounds():
            scan = client.keys(delimiter="/")
            keys = [next_of(scan, interrupter) for _ in range(len(KEYS) + 1)]
            assert (keys, scan.folders) == ([*KEYS, None], KEYS[1::2]), interrupter.place


@pytest.mark.slow
def test_an_interrupted_with_block_releases_its_lock(store, at_calls, monkeypatch):
    monkeypatch.setattr("dkv.client.locking.locks.RELEASE_TIMEOUT_S", PATIENCE_S)
    interrupter = Interrupter(KeyboardInterrupt, ["locking", "interruptions", "waits", "open_waits"], at_calls, 2)
    with Client(store.address, PATIENCE_S) as client:
        lock = client.lock("a", ttl=600, timeout=0)
        for _ in interrupter.rounds():
            with interrupter.armed(), lock:
                assert store.holders
            finish_cleanups()
            assert (client._renewals._records, store.holders, len(lock._entries)) == ({}, set(), 0), interrupter.place


@pytest.mark.slow
def test_an_interrupted_block_leaves_no_ephemeral_key(node, at_calls, monkeypatch):
    monkeypatch.setattr("dkv.client.locking.ephemeral.REMOVAL_TIMEOUT_S", PATIENCE_S)
    interrupter = Interrupter(KeyboardInterrupt, ["locking"], at_calls, 2)
    with Client(node.address, PATIENCE_S) as client:
        key = client.ephemeral("a", "v", ttl=600)
        for _ in interrupter.rounds():
            with interrupter.armed(), key:
                assert key.revision
            finish_cleanups()
            assert not client._renewals._records, interrupter.place
            assert not node.seen or node.seen[-1].command["cmd"] == "delete", interrupter.place


def test_discarding_an_unused_reference_to_the_exit_method_does_not_release_the_lock(store):
    with Client(store.address, PATIENCE_S) as client:
        lock = client.lock("a", ttl=600)
        unused = lock.__exit__
        held = lock.__enter__()
        del unused
        assert held.is_held
        lock.__exit__(None, None, None)


def test_a_lock_in_a_garbage_collected_generator_stays_held_until_its_block_exits(store):
    """If the guard ended the grant first, the block's ``__exit__`` could meet a successor's grant, and end that."""
    was_held = []

    def work(cycle):
        with client.lock("a", ttl=600) as held:
            try:
                yield
            finally:
                was_held.append(held.is_held)

    with Client(store.address, PATIENCE_S) as client:
        cycle = []
        cycle.append(work(cycle))
        next(cycle[0])
        del cycle
        gc.collect()
        assert (was_held, store.holders) == ([True], set())


@pytest.mark.plain
@pytest.mark.parametrize(("kind", "arguments"), [(ReplyStream, [1]), (StreamedReply, [])])
def test_ctrl_c_in_the_parser_is_raised_also_while_another_error_is_handled(kind, arguments, monkeypatch):
    monkeypatch.setattr(kind, "on_header", lambda *_: signal.default_int_handler(signal.SIGINT, None))
    monkeypatch.setattr(interruptions.signal, "getsignal", {signal.SIGINT: signal.default_int_handler}.get)
    try:
        raise LookupError
    except LookupError:
        with pytest.raises(KeyboardInterrupt):
            kind().feed(Answer().encode(), *arguments)


@pytest.mark.plain
def test_an_interrupted_call_no_longer_counts_against_the_concurrency_limit(store, at_calls):
    interrupter = Interrupter(KeyboardInterrupt, ("sync.py", "kernel/admission.py"), at_calls)
    with Client(store.address, PATIENCE_S) as client:
        for _ in interrupter.rounds():
            with interrupter.armed():
                client.set("a", "v")
            queues = client._process_states.get().admission._queues
            assert not any(queue.in_progress for queue in queues.values()), interrupter.place
        assert queues


def test_releasing_a_lock_never_calls_repr_where_ctrl_c_could_be_swallowed(store, monkeypatch):
    shown = []
    monkeypatch.setattr(Entry, "__repr__", lambda _: shown.append("entry") or "")
    with Client(store.address, PATIENCE_S) as client, client.lock("a", ttl=600):
        assert store.holders
    assert shown == []


@pytest.mark.parametrize("name", ["dkv-send", "dkv-renewals"])
def test_ctrl_c_during_thread_start_is_raised_and_not_mistaken_for_a_thread_limit(store, name, monkeypatch):
    start_really = threading.Thread.start

    def start(thread):
        """Fail as the wait in ``Thread.start`` does if it is interrupted while it has released its lock."""
        if thread.name == name:
            monkeypatch.setattr(threading.Thread, "start", start_really)
            with (mutex := threading.Lock()):
                mutex.release()
                raise KeyboardInterrupt
        start_really(thread)

    monkeypatch.setattr(threading.Thread, "start", start)
    with Client(store.address, PATIENCE_S) as client:
        with pytest.raises(KeyboardInterrupt), client.lock("a", ttl=600, timeout=PATIENCE_S):
            pass
        finish_cleanups()
        assert not store.holders


def test_a_failed_thread_start_inside_an_except_block_raises_runtime_error(monkeypatch):
    def fail(thread):
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(threading.Thread, "start", fail)
    try:
        raise LookupError
    except LookupError:
        with pytest.raises(RuntimeError):
            threads.start("dkv-probe", print)


@pytest.mark.parametrize("follows", [None, KeyError, RuntimeError])
def test_a_handlers_exception_in_a_thread_start_reaches_the_program(monkeypatch, follows):
    class JobTimeout(RuntimeError):
        pass

    def handler(number, frame):
        raise JobTimeout

    def start(thread):
        try:
            handler(signal.SIGALRM, sys._getframe())
        finally:
            if follows is not None:  # As when ``Thread.start`` cleans up what the new thread has cleaned up.
                raise follows

    monkeypatch.setattr(threading.Thread, "start", start)
    with pytest.raises(JobTimeout):
        threads.start("dkv-probe", print)
