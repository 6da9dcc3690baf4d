"""``Relay`` delays, drops and duplicates packets between nodes. It does netem's work, for kernels without netem.

``network_kernel`` routes the packets of faulty links into a tun device, and a thread writes each packet back when it is
due. Other links bypass the device. ``Line`` decides what happens to each packet, and does no I/O.
"""

import fcntl
import heapq
import itertools
import math
import os
import random
import select
import socket
import struct
import threading
import time
from collections import Counter
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass

from dkv.runtime import linux
from dkv_harness.errors import Refused
from dkv_harness.interfaces import Shape

Pair = tuple[str, str]
"""(source address, target address)."""

QUEUE_S_MAX = 1.0
"""The longest wait on a rate-limited link. A packet that would wait longer is dropped, as by a full router."""


@dataclass
class Line:
    """One directed link. Packets keep their order, except for those that ``Shape.reorder`` holds back."""

    shape: Shape
    _free_s: float = 0.0
    """The time at which a rate-limited line will have sent all queued packets."""
    _last_s: float = 0.0

    def arrivals(self, now_s: float, size_bytes: int, rng: random.Random) -> list[float]:
        """Return the arrival times of a packet that is sent now: none if it is lost, two if it is duplicated."""
        shape = self.shape
        sent_s = now_s
        if rng.random() < shape.loss or self._free_s > now_s + QUEUE_S_MAX:
            return []
        if shape.rate_bytes_s is not None:
            sent_s = self._free_s = max(now_s, self._free_s) + size_bytes / shape.rate_bytes_s
        at_s = sent_s + shape.delay_s
        jitter_s = rng.uniform(0.0, shape.jitter_s)
        if rng.random() < shape.reorder:
            at_s = max(at_s, self._last_s) + jitter_s
        else:
            at_s = self._last_s = max(at_s + (0.0 if shape.reorder else jitter_s), self._last_s)
        return [at_s] * (2 if rng.random() < shape.duplicate else 1)


DEVICE = "/dev/net/tun"
INTERFACE = "relay"
_TUNSETIFF = 0x400454CA
_IFF_TUN = 0x0001
_IFF_NO_PI = 0x1000
PACKET_BYTES_MAX = 1 << 16
PACKETS_MAX = 50_000
"""The maximum number of packets that the relay holds at a time. Further packets are dropped.

With packets of the usual size, this is 75 MB.
"""
WAKE_S = 0.00008
"""How much earlier than its due time the relay sends a packet.

This compensates for the relay's own latency, which is about the time that it needs to wake up twice.
"""
IDLE_S = 0.1
"""How often an idle relay checks whether it was closed."""


def obstacle() -> str | None:
    """Check whether the packet relay can run here, which requires access to the tun device.

    Return None if it can, and otherwise a message that says what is missing.
    """
    try:
        os.close(os.open(DEVICE, os.O_RDWR))
    except OSError as error:
        return (
            f"{DEVICE} cannot be opened: {error.strerror} (`sudo modprobe tun` makes it, and this user must be allowed "
            f"to read and write it; a container needs `--device {DEVICE}`)"
        )
    return None


class Relay:
    """Applies each link's ``Shape`` to the packets that are routed to the tun device INTERFACE.

    The device is created in this thread's network namespace, and exists until ``close``. Raises Refused if it cannot be
    created.
    """

    def __init__(self) -> None:
        if reason := obstacle():
            raise Refused(reason)
        self._device = os.open(DEVICE, os.O_RDWR | os.O_NONBLOCK)
        try:
            fcntl.ioctl(self._device, _TUNSETIFF, struct.pack("16sH22x", INTERFACE.encode(), _IFF_TUN | _IFF_NO_PI))
        except OSError as error:
            os.close(self._device)
            raise Refused(f"no tun device can be made: {error.strerror}") from error
        self.effects: Counter[Pair] = Counter()
        """For each link, how many packets were delayed, dropped or duplicated."""
        self._lines: Mapping[Pair, Line] = {}
        self._waiting: list[tuple[float, int, bytes]] = []
        """A heap of the packets in flight, as (arrival time, sequence number, packet)."""
        self._numbers = itertools.count()
        self._rng = random.Random()
        self._is_closed = False
        self._thread = threading.Thread(target=self._run, name="relay", daemon=True)
        self._thread.start()

    def shape(self, shapes: Mapping[Pair, Shape]) -> None:
        """Replace the link faults (delay, loss and so on) with ``shapes``, which is keyed by (source, target) address.

        Packets in flight keep their arrival times.
        """
        kept = {pair: line for pair, line in self._lines.items() if line.shape == shapes.get(pair)}
        self._lines = {pair: kept.get(pair) or Line(shape) for pair, shape in shapes.items()}

    def close(self) -> None:
        self._is_closed = True
        self._thread.join()
        os.close(self._device)

    def _run(self) -> None:
        timer = linux.create_timer()  # The timeout of ``poll`` has whole milliseconds only.
        poll = select.poll()
        poll.register(self._device, select.POLLIN)
        poll.register(timer, select.POLLIN)
        set_for_s = math.inf
        while not self._is_closed:
            due_s = self._waiting[0][0] - WAKE_S if self._waiting else math.inf
            if due_s != set_for_s:
                linux.set_timer(timer, due_s)
                set_for_s = due_s
            if self._device in dict(poll.poll(IDLE_S * 1000)):
                self._take(os.read(self._device, PACKET_BYTES_MAX))
            while self._waiting and self._waiting[0][0] - WAKE_S <= time.monotonic():
                with suppress(OSError):  # A packet that the kernel does not take is lost, as on any network.
                    os.write(self._device, heapq.heappop(self._waiting)[2])
        os.close(timer)

    def _take(self, packet: bytes) -> None:
        if packet[0] >> 4 != 4:  # Ignore IPv6: it is only the kernel's own neighbour discovery.
            return
        pair = (socket.inet_ntoa(packet[12:16]), socket.inet_ntoa(packet[16:20]))
        now_s = time.monotonic()
        line = self._lines.get(pair)
        arrivals = [now_s] if line is None else line.arrivals(now_s, len(packet), self._rng)
        self.effects[pair] += arrivals != [now_s]
        for at_s in arrivals[: max(0, PACKETS_MAX - len(self._waiting))]:
            heapq.heappush(self._waiting, (at_s, next(self._numbers), packet))
