"""Writes large replies and events so that all readers of the same bytes share one copy, and counts unsent bytes.

A transport keeps a reference to the data that it cannot send yet, and ``TlsLayer`` encrypts only as fast as the client
reads. So 2,000 readers of a value of 1 MB cost that megabyte once, plus a small piece of ciphertext each.
"""

import asyncio
from typing import Final

from dkv.runtime import linux

LARGE_BYTES: Final = 64 * 1024
"""The size from which a body is shared between connections. A smaller body is cheaper to copy behind its headers."""

KERNEL_BYTES: Final = 64 * 1024
"""The limit for a connection's unsent bytes in the kernel.

The kernel's default allows up to 4 MB, which count towards a container's memory limit.
"""

PROGRESS_BYTES: Final = 32 * 1024
"""A client's timeout for reading its reply restarts if the client has read this many bytes within it."""

SAMPLE_BYTES: Final = 64
"""Shared bodies are looked up by their length and this many bytes from each end.

Hashing a whole body would take longer than sending it.
"""

SWEEP_S: Final = 0.05
"""The interval at which the references to completely sent bodies are dropped."""

_Sample = tuple[int, bytes, bytes]


class Unsent:
    """The large bodies that the connections of one node have not sent completely."""

    def __init__(self) -> None:
        self._by_transport: dict[asyncio.Transport, bytes] = {}
        self._by_sample: dict[_Sample, bytes] = {}

    @property
    def size_bytes(self) -> int:
        """The memory that unsent reply bodies take.

        Only the most recent body of each connection is counted. A body that several connections share counts once.
        """
        distinct = {id(body): len(body) for body in self._by_transport.values()}
        return sum(distinct.values())

    def write(self, transport: asyncio.Transport, head: bytes, body: bytes, tail: bytes = b"") -> None:
        """Write ``head``, ``body`` and ``tail`` to an open connection, sharing ``body`` with other connections if
        possible.
        """
        known = self._by_sample.get(_sample(body))
        if known == body:
            body = known
        linux.limit_unsent(transport.get_extra_info("socket"), KERNEL_BYTES)
        transport.set_write_buffer_limits(high=0)
        transport.writelines((head, body, tail))
        if not transport.get_write_buffer_size():
            return
        if not self._by_transport:
            asyncio.get_running_loop().call_later(SWEEP_S, self._sweep)
        self._by_transport[transport] = body
        self._by_sample[_sample(body)] = body

    def _sweep(self) -> None:
        self._by_sample = {}
        for transport, body in list(self._by_transport.items()):
            if transport.get_write_buffer_size():
                self._by_sample[_sample(body)] = body
            else:
                del self._by_transport[transport]
        if self._by_transport:
            asyncio.get_running_loop().call_later(SWEEP_S, self._sweep)


def _sample(body: bytes) -> _Sample:
    return len(body), body[:SAMPLE_BYTES], body[-SAMPLE_BYTES:]
