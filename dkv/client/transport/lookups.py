"""Resolves host names for all clients of a process, so that a slow name server delays them as little as possible.

``getaddrinfo`` has no timeout, so each lookup runs in its own thread, and callers may stop waiting for it. The event
loop's executor is not used, since the program's own jobs may fill it. Every new connection looks its name up again, so
a changed address is seen at once. The cached last answer is used only if the name server is slow or down.

No lock is shared between callers, so this module is safe in signal handlers and forked children. At worst, two
concurrent callers start two lookups of the same name, which is harmless.
"""

import socket
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, Final
lazy import asyncio

from dkv.client import forks, threads
from dkv.client.interruptions import raise_if_interruption

Addresses = Sequence[tuple[Any, Any, int, str, Any]]
"""A result of ``socket.getaddrinfo``."""

LAST_ANSWER_AFTER_S: Final = 0.1
"""If a name lookup takes longer than this, the cached result of the previous lookup is used.

A healthy name server takes a few milliseconds.
"""

LOOKUP_S_MAX: Final = 60.0
"""The longest wait for a lookup. The system's resolver gives up after 30 s by default: three servers, 2 × 5 s each."""

NAMES_MAX: Final = 256
"""The size of the cache of name lookups. It is enough for four clients with the maximum number of addresses each."""


class Lookup:
    """One call of ``getaddrinfo``. Until it has ended, ``addresses`` has the previous lookup's result."""

    def __init__(self, host: str, port: int, addresses: Addresses) -> None:
        self._host = host
        self._port = port
        self.addresses = addresses
        self._process = forks.current()
        self._is_done = False
        self._error = "the name server is too slow"
        self._waiters: set[Callable[[], object]] = set()

    @property
    def is_running(self) -> bool:
        return not self._is_done and self._process.is_current

    def run(self) -> None:
        try:
            self.addresses = socket.getaddrinfo(self._host, self._port, type=socket.SOCK_STREAM)
        except (OSError, ValueError) as error:  # The latter means an invalid host name.
            self._error = getattr(error, "strerror", None) or str(error)
            if getattr(error, "errno", None) == socket.EAI_NONAME:
                self.addresses = ()
        finally:
            self._is_done = True
            for wake in self._waiters.copy():
                with suppress(RuntimeError):  # The waiter's event loop is closed.
                    wake()

    def wait(self, timeout_s: float | None) -> Addresses:
        """Wait for the addresses, for ``LOOKUP_S_MAX`` if ``timeout_s`` is None. Raises ``OSError``."""
        pause = threading.Lock()
        pause.acquire()
        self._waiters.add(pause.release)
        try:
            if not self._is_done:
                pause.acquire(timeout=self._wait_s(timeout_s))
        finally:
            self._waiters.discard(pause.release)
        return self._answer()

    async def wait_async(self, timeout_s: float | None) -> Addresses:
        """Like ``wait``, in an event loop."""
        loop = asyncio.get_running_loop()
        done = asyncio.Event()

        def wake() -> None:
            loop.call_soon_threadsafe(done.set)

        self._waiters.add(wake)
        try:
            if not self._is_done:
                async with asyncio.timeout(self._wait_s(timeout_s)):
                    await done.wait()
        except TimeoutError:
            pass
        finally:
            self._waiters.discard(wake)
        return self._answer()

    def _wait_s(self, timeout_s: float | None) -> float:
        left_s = LOOKUP_S_MAX if timeout_s is None else max(0.0, min(timeout_s, LOOKUP_S_MAX))
        return min(left_s / 2, LAST_ANSWER_AFTER_S) if self.addresses else left_s

    def _answer(self) -> Addresses:
        if addresses := self.addresses:
            return addresses
        raise OSError(f"no address was found for {self._host}: {self._error}")


_lookups: dict[tuple[str, int], Lookup] = {}


def resolve(host: str, port: int, timeout_s: float | None) -> Addresses:
    """Return the addresses of ``host``. Raises ``OSError``."""
    return _literal(host, port) or _begin(host, port).wait(timeout_s)


async def resolve_async(host: str, port: int, timeout_s: float | None) -> Addresses:
    """Like ``resolve``, in an event loop."""
    return _literal(host, port) or await _begin(host, port).wait_async(timeout_s)


def known_ip_addresses(node: str) -> list[str]:
    """Return ``ip:port`` for each address that the host name in ``node`` had at its last lookup. Does no I/O.

    The result is empty if ``node`` has a path prefix, since it is then the address of a proxy.
    """
    host, _, port = node.rpartition(":")
    lookup = _lookups.get((host, int(port))) if port.isdecimal() and "/" not in node else None
    ips = [] if lookup is None else [address[0] for _, _, _, _, address in lookup.addresses]
    return [f"[{ip}]:{port}" if ":" in ip else f"{ip}:{port}" for ip in ips]


def _literal(host: str, port: int) -> Addresses:
    """Return the address without a lookup if ``host`` is an IP address, and otherwise nothing."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        socket.inet_pton(family, host)
    except (OSError, ValueError) as error:
        raise_if_interruption(error)
        return ()
    return [(family, socket.SOCK_STREAM, socket.IPPROTO_TCP, "", (host, port, 0, 0) if ":" in host else (host, port))]


def _begin(host: str, port: int) -> Lookup:
    """Return the running lookup of this name, or start one."""
    last = _lookups.get((host, port))
    if last is not None and last.is_running:
        return last
    if last is None and len(_lookups) >= NAMES_MAX:
        _lookups.clear()
    lookup = Lookup(host, port, () if last is None else last.addresses)
    try:
        threads.start("dkv-lookup", lookup.run)
    except threads.NoThread:
        lookup.run()
    _lookups[host, port] = lookup
    return lookup
