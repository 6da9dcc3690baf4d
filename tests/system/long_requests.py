"""One long request of any kind by any caller, through relays that show its connections and decide its first node."""

import asyncio
import ctypes
import json
import re
import signal
import socket
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress

import aiohttp

from dkv.client import AsyncClient, Client, DkvError
from tests.system.processes import PATIENCE_S

ANSWERED, ENDED, GAVE_UP = "answered", "ended without an event", "gave up"
TTL_S = 600
"""No lock expires during a test."""

_BEGUN = re.compile(rb"GET /v1/wait/|PUT /v1/locks/|\nid: ")


class Relay:
    """An address that leads to a node, and refuses connections until ``open``."""

    def __init__(self, node):
        self._node, self._socket, self._server = node, socket.socket(), None
        self._socket.bind(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self._socket.getsockname()[1]}"
        self.connections, self.has_begun = set(), asyncio.Event()

    async def open(self):
        self._server = await asyncio.start_server(self._serve, sock=self._socket)

    async def _serve(self, reader, writer):
        self.connections.add(task := asyncio.current_task())
        task.add_done_callback(self.connections.discard)
        with closing(writer), suppress(OSError):
            from_node, to_node = await asyncio.open_connection(*self._node.ready["rest"].split(":"))
            await asyncio.gather(self._copy(reader, to_node), self._copy(from_node, writer))

    async def _copy(self, reader, writer):
        with closing(writer), suppress(OSError):
            while (data := await reader.read(65536)) and not writer.is_closing():
                writer.write(data)
                if _BEGUN.search(data):
                    self.has_begun.set()

    async def close(self):
        (self._server or self._socket).close()
        await asyncio.wait_for(asyncio.gather(*self.connections), PATIENCE_S)  # No caller leaves a connection open.


class Caller:
    """Waits for the key or lock ``name`` at ``node``, and knows ``other`` too. ``outcome`` may be an error's code."""

    kinds = ("key", "lock", "election", "watch")

    def __init__(self, kind, name, node, other, timeout):
        self.kind, self.name, self.timeout = kind, name, timeout
        self.first, self.second = Relay(node), Relay(other)
        self.addresses = f"{self.first.address},{self.second.address}"
        self.is_for_lock = kind in ("lock", "election")

    async def begin(self):
        await self.first.open()
        self.outcome = asyncio.create_task(self._outcome())
        await asyncio.wait_for(self.first.has_begun.wait(), PATIENCE_S)
        await self.second.open()

    async def _outcome(self):
        try:
            return await self.wait()
        except DkvError as error:
            return error.code
        except asyncio.CancelledError:
            return GAVE_UP

    def give_up(self):
        self.outcome.cancel()

    async def end(self):
        if not self.outcome.done():
            self.give_up()
        await asyncio.wait([self.outcome], timeout=PATIENCE_S)
        await self.first.close()
        await self.second.close()

    def _lock(self, client):
        if self.kind == "lock":
            return client.lock(self.name, ttl=TTL_S, timeout=self.timeout)
        return client.election(self.name).campaign(ttl=TTL_S, timeout=self.timeout)


class Http(Caller):
    """Asks again, at the other node, only if it is ``told`` so in JSON. A connection that just closes is an error."""

    kinds = ("key", "lock", "watch")

    async def wait(self):
        self.told, self._resume = [], {}
        async with aiohttp.ClientSession() as http:
            for relay in [self.first, *[self.second] * 300]:
                answer = await self._ask(http, f"http://{relay.address}/v1", self.timeout or 60)
                if not answer.get("retryable"):
                    break
                self.told.append(answer["code"])
                await asyncio.sleep(0.2)
        return answer.get("code", ANSWERED)

    async def _ask(self, http, url, wait_s):
        if self.kind == "key":
            return await (await http.get(f"{url}/wait/{self.name}?timeout={wait_s}")).json()
        if self.kind == "lock":
            return await (await http.put(f"{url}/locks/{self.name}?id=waiter&ttl={TTL_S}&wait={wait_s}")).json()
        async with http.get(f"{url}/watch?key={self.name}", headers=self._resume) as response:
            if not response.ok:
                return await response.json()
            async for line in response.content:
                field, _, text = line.decode().strip().partition(": ")
                if field == "id":
                    self._resume = {"Last-Event-ID": text}
                elif field == "data":
                    return json.loads(text)
        return {"code": ENDED}


class Blocking(Caller):
    async def wait(self):
        with Client(self.addresses, PATIENCE_S) as self.client, ThreadPoolExecutor(1) as thread:
            return await asyncio.wrap_future(thread.submit(self._wait))

    def _wait(self):
        self._thread = threading.get_ident()
        try:
            if self.kind == "key":
                return self.client.wait(self.name, timeout=self.timeout).value
            if self.is_for_lock:
                with self._lock(self.client):
                    return ANSWERED
            with self.client.watch(key=self.name, timeout=self.timeout) as events:
                return next((event.val for event in events), ENDED)
        except KeyboardInterrupt:
            return GAVE_UP

    def give_up(self):
        """Ctrl-C, which a signal can bring only to the main thread."""
        ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(self._thread), ctypes.py_object(KeyboardInterrupt))

    async def close_client(self):
        self.client.close()


class Asyncio(Caller):
    async def wait(self):
        async with AsyncClient(self.addresses, PATIENCE_S) as self.client:
            if self.kind == "key":
                return (await self.client.wait(self.name, timeout=self.timeout)).value
            if self.is_for_lock:
                async with self._lock(self.client):
                    return ANSWERED
            with suppress(TimeoutError):
                async with self.client.watch(key=self.name) as events, asyncio.timeout(self.timeout):
                    return (await anext(events)).val
            return ENDED

    async def close_client(self):
        await self.client.close()


class Command(Caller):
    kinds = ("key", "lock", "watch")

    async def wait(self):
        words = {"key": ["wait"], "lock": ["lock", f"--ttl={TTL_S}"], "watch": ["watch", "--key"]}[self.kind]
        if self.timeout:
            words.append(f"--{'wait' if self.is_for_lock else 'timeout'}={self.timeout}")
        command, pipe = [sys.executable, "-m", "dkv", *words, self.name, "-n", self.addresses], asyncio.subprocess.PIPE
        self._child = await asyncio.create_subprocess_exec(*command, stdout=pipe, stderr=pipe)
        line = await self._child.stdout.readline()
        if line and self.kind != "key":  # It would go on holding or watching.
            self.give_up()
        complaint = (await self._child.communicate())[1].decode()
        if code := re.search(r"\[([A-Z_]+), \w+\]$", complaint):
            assert (self._child.returncode == 1) == (code[1] in ("WAIT_TIMEOUT", "LOCKED")), complaint
            return code[1]
        return ANSWERED if line else {0: ENDED, 130: GAVE_UP}.get(self._child.returncode, complaint)

    def give_up(self):
        self._child.send_signal(signal.SIGINT)
