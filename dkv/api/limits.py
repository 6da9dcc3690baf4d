"""Every bound of the HTTP edge, with its reason."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final

from dkv.errors import Busy, ShuttingDown

BATCH_COMMANDS_MAX: Final = 1024
"""Commands in one array: one entry of the log, applied in one turn without a pause."""

TIMEOUT_S_MIN, TIMEOUT_S_MAX = 0.01, 60.0
"""What ``X-DKV-Timeout`` may ask for: less than 10 ms never succeeds, more than a minute only holds memory."""

REPLY_VALUE_BYTES_MAX = 32 * 1024 * 1024
"""Of all values in one reply: 1024 gets of 1 MiB each would be a gigabyte, and would stop the loop for seconds."""

URL_BYTES_MAX: Final = 16 * 1024
"""A key of 4 KiB takes three characters a byte when it is percent-encoded; the rest is for the query. Another number
than that for header fields, by which the parser's one error tells the two apart."""

REQUEST_ID_CHARS_MAX: Final = 128
"""A longer ``X-Request-Id`` is replaced by ours."""


@dataclass(frozen=True, slots=True)
class Limits:
    """What an operator (or a test) may change. Seconds and bytes."""

    body_bytes_max: int = 12 * 1024 * 1024
    """What one entry holds, 2 MiB, may be six times as much in JSON escapes (``\\u0001``)."""
    in_flight_max: int = 1024
    """Requests that wait here at once; more are told to come back (429) before they cost memory."""
    pipelined_max: int = 2048
    """Beside those, requests that are served while an earlier one of their connection is in flight. More wait unread.
    Both limits together are less than what a group's store takes."""
    in_flight_body_bytes_max: int = 64 * 1024 * 1024
    """Of all bodies held at once, else ``in_flight_max`` large ones would be 12 GiB."""
    connections_max: int = 10_000
    """Open at once, most of them idle: about 20 KB each. Fewer where the process may have fewer descriptors."""
    watchers_max: int = 10_000
    """Beside those. An idle one takes less than 10 KB; a thousand changes a second for all of them would take more than
    a node has."""
    body_timeout_s: float = 10.0
    """For a whole body to arrive: a slow sender must not keep a place."""
    write_timeout_s: float = 30.0
    """For a client to take its reply: one that never reads must not keep a connection."""
    keepalive_timeout_s: float = 75.0
    """For the next request (or a whole header) to arrive. Longer than clients keep idle connections (aiohttp: 15 s),
    so that it is they who close, and no request meets a closed connection."""
    request_timeout_s: float = 5.0
    """A request that names no ``X-DKV-Timeout``."""
    admin_timeout_s: float = 30.0
    """The same for join, leave, remove and transfer, which wait for a node to catch up."""
    drain_timeout_s: float = 5.0
    """For requests in flight when the node stops."""
    slow_request_s: float = 1.0
    """A slower one is logged."""


# Who may come in: counts what is in flight, so that too much is refused early and cheaply. Pure.
#
# Invariant: each ``enter`` that returned is paired with one ``leave``; what is refused here was certainly not applied.


class Admission:
    """Requests and body bytes in flight, against their limits."""

    def __init__(self, limits: Limits) -> None:
        self._limits = limits
        self.in_flight = 0
        self._pipelined = 0
        self.body_bytes = 0
        self.draining = False

    def enter(self) -> None:
        """Take a place. Raises ``ShuttingDown`` or ``Busy``, and then takes none."""
        if self.draining:
            raise ShuttingDown(
                "This node is shutting down and takes no new requests. Nothing was done; ask another node.",
                retry_after_s=1.0,
            )
        if self.in_flight - self._pipelined >= self._limits.in_flight_max:
            raise Busy(
                f"This node already has {self.in_flight} requests in flight. Nothing was done; "
                "ask again in a moment, or ask another node.",
                retry_after_s=1.0,
            )
        self.in_flight += 1

    def enter_pipelined(self) -> bool:
        """Whether there was a place behind another request. If so, ``leave_pipelined`` goes with the ``leave``."""
        if self.draining or self._pipelined >= self._limits.pipelined_max:
            return False
        self._pipelined += 1
        self.in_flight += 1
        return True

    def leave_pipelined(self) -> None:
        self._pipelined -= 1

    def reserve(self, size_bytes: int) -> None:
        """Room for a body, beyond what small ones take anyway. Raises ``Busy``."""
        if self.body_bytes + size_bytes > self._limits.in_flight_body_bytes_max:
            raise Busy(
                f"The request bodies that this node holds come to {self.body_bytes} bytes already. "
                "Nothing was done; ask again in a moment.",
                retry_after_s=1.0,
            )
        self.body_bytes += size_bytes

    @contextmanager
    def aside(self) -> Iterator[None]:
        """For a request that waits for another client: it takes no place meanwhile, and has a limit of its own."""
        self.in_flight -= 1
        try:
            yield
        finally:
            self.in_flight += 1

    def leave(self, reserved_bytes: int) -> None:
        """Give the place back, and what was reserved."""
        self.in_flight -= 1
        self.body_bytes -= reserved_bytes
        assert self.in_flight >= 0, "a request left that had never entered: an error path leaves twice"
        assert self.body_bytes >= 0, "more body bytes were released than reserved"
