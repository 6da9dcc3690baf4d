"""Nodes whose requests a test answers one by one, and both clients behind one blocking interface."""

import asyncio
import inspect
import json
import queue
import socket
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from typing import Any

from dkv.client import AsyncClient, Client
from tests.dkv.client.conftest import Answer, read_request

PATIENCE_S = 30


def event(token: str, key: str, val: str | None = None, kind: str = "set", *, more: bool = False) -> bytes:
    body = {"kind": kind, "key": key, "revision": 1, "val": val, "more": more}
    return f"id: {token}\ndata: {json.dumps(body)}\n\n".encode()


class Asked:
    """A request that has not been answered yet."""

    def __init__(self, node: str, connection: socket.socket, path: str) -> None:
        self.node = node
        self.path = path
        self.connection = connection
        self.send = connection.sendall

    def stream(self, *headers: str) -> Asked:
        lines = "".join(f"{header}\r\n" for header in ("Content-Type: text/event-stream", *headers))
        self.send(f"HTTP/1.1 200 OK\r\n{lines}\r\n".encode())
        return self

    def answer(self, status: int, body: object) -> None:
        self.send(Answer(status, body, {"Connection": "close"}).encode())

    def refuse(self, status: int, code: str) -> None:
        self.answer(status, {"error": "no", "code": code, "retryable": False, "outcome": "not_applied"})

    def wait_closed(self) -> None:
        with suppress(ConnectionResetError):
            assert self.connection.recv(1) == b""


class ManualNodes:
    """Listening sockets. ``next`` returns their requests in the order of arrival."""

    def __init__(self, count: int) -> None:
        self._listeners = [socket.create_server(("127.0.0.1", 0)) for _ in range(count)]
        self.addresses = [f"127.0.0.1:{each.getsockname()[1]}" for each in self._listeners]
        self._asked: queue.Queue[Asked] = queue.Queue()
        self._connections: list[socket.socket] = []
        pairs = zip(self._listeners, self.addresses, strict=True)
        self._threads = [threading.Thread(target=self._accept, args=pair) for pair in pairs]
        for thread in self._threads:
            thread.start()

    def _accept(self, listener: socket.socket, address: str) -> None:
        with suppress(OSError):
            while True:
                connection, _ = listener.accept()
                self._connections.append(connection)
                connection.settimeout(PATIENCE_S)
                with suppress(OSError), connection.makefile("rb") as stream:
                    if (request := read_request(stream)) is not None:
                        self._asked.put(Asked(address, connection, request.path))

    def next(self) -> Asked:
        return self._asked.get(timeout=PATIENCE_S)

    def close(self) -> None:
        for each in (*self._listeners, *self._connections):
            with suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)
        for thread in self._threads:
            thread.join(PATIENCE_S)
        for each in (*self._listeners, *self._connections):
            each.close()


class Driver:
    """Runs the calls of either client in the background, so that the test can answer their requests."""

    def __init__(self, client: Any, start: Callable[[Callable[[], Any]], Future[Any]]) -> None:
        self.client = client
        self.start = start
        self._is_async = isinstance(client, AsyncClient)
        self._entered: list[Any] = []

    def watch(self, prefix: str) -> Future[Any]:
        return self._enter(lambda: self.client.watch(prefix))

    def mirror(self, prefix: str, **options: Any) -> Future[Any]:
        return self._enter(lambda: self.client.mirror(prefix, **options))

    def _enter(self, make: Callable[[], Any]) -> Future[Any]:
        def enter() -> Any:
            self._entered.append(entered := make().__enter__())
            return entered

        async def enter_async() -> Any:
            self._entered.append(entered := await make().__aenter__())
            return entered

        return self.start(enter_async if self._is_async else enter)

    def leave(self, manager: Any) -> None:
        leave = manager.__aexit__ if self._is_async else manager.__exit__
        self.start(lambda: leave(None, None, None)).result(PATIENCE_S)

    def read(self, watch: Any) -> Future[Any]:
        return self.start(watch.__anext__ if self._is_async else watch.__next__)

    def close(self) -> None:
        for manager in self._entered:
            self.leave(manager)
        self.start(self.client.close).result(PATIENCE_S)


@contextmanager
def driver(kind: type[Client | AsyncClient], addresses: list[str], timeout_s: float = PATIENCE_S) -> Iterator[Driver]:
    async def call(function: Callable[[], Any]) -> Any:
        result = function()
        return await result if inspect.isawaitable(result) else result

    with ExitStack() as stack:
        pool = stack.enter_context(ThreadPoolExecutor(4))
        if kind is Client:
            made = Driver(Client(addresses, timeout_s), pool.submit)
        else:
            running: Future[tuple[asyncio.AbstractEventLoop, asyncio.Event]] = Future()

            async def serve() -> None:
                stop = asyncio.Event()
                running.set_result((asyncio.get_running_loop(), stop))
                await stop.wait()

            pool.submit(asyncio.run, serve())
            loop, stop = running.result(PATIENCE_S)
            stack.callback(loop.call_soon_threadsafe, stop.set)
            made = Driver(AsyncClient(addresses, timeout_s), lambda f: asyncio.run_coroutine_threadsafe(call(f), loop))
        stack.callback(made.close)
        yield made
