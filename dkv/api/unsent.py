"""Writes large replies and events so that all readers of the same bytes share one copy, and counts what is unsent.

A transport keeps a reference to what it cannot send yet, and ``TlsLayer`` encrypts only as the reader drains. So 2,000
readers of a value of 1 MB cost that megabyte once, and a slice of ciphertext each.
"""

from __future__ import annotations

import asyncio
from typing import Final

from dkv.runtime import linux

LARGE_BYTES: Final = 64 * 1024
"""A smaller body is cheaper to copy behind its head than to share."""

KERNEL_BYTES: Final = 64 * 1024
"""How much may wait unsent in the kernel. By default that is up to 4 MB, which count towards a container's limit."""

PROGRESS_BYTES: Final = 32 * 1024
"""A reader that has taken this much within its time to read gets that time again."""

SAMPLE_BYTES: Final = 64
"""Bodies are looked up by their length and so much of both ends, since hashing a body takes longer than sending it."""

SWEEP_S: Final = 0.05
"""How often the bodies that have been sent are forgotten."""

_Sample = tuple[int, bytes, bytes]


class Unsent:
    """The large bodies that the connections of one node have not sent completely."""

    def __init__(self) -> None:
        self._by_transport: dict[asyncio.Transport, bytes] = {}
        self._by_sample: dict[_Sample, bytes] = {}

    @property
    def size_bytes(self) -> int:
        """The size of each connection's last body. One that is shared counts once."""
        distinct = {id(body): len(body) for body in self._by_transport.values()}
        return sum(distinct.values())

    def write(self, transport: asyncio.Transport, head: bytes, body: bytes, tail: bytes = b"") -> None:
        """Write the three parts to an open connection."""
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
