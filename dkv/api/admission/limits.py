"""The limits of the HTTP server, and ``Admission``, which enforces the limits on requests in flight."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final

from dkv.api.admission.bulk import Bulk
from dkv.config import CONNECTIONS_MAX
from dkv.errors import Busy, ShuttingDown

BATCH_COMMANDS_MAX: Final = 1024
"""The maximum number of commands in a batch. They become one log entry, and are applied without a pause."""

TIMEOUT_S_MIN = 0.01
"""The minimum ``X-DKV-Timeout``. A request never succeeds in under 10 ms."""
TIMEOUT_S_MAX = 60.0
"""The maximum ``X-DKV-Timeout``. A request that waits for over a minute only ties up memory."""

AFTER_WAIT_S: Final = 0.9
"""The extra time that a request gets after its wait for a key or a lock, for example for a final read."""

REPLY_VALUE_BYTES_MAX = 32 * 1024 * 1024
"""The limit for the total size of the values in one reply. 1024 gets of 1 MiB each would be a gigabyte, and stall the
event loop for seconds.
"""

LOGGED_VALUE_BYTES_MAX: Final = 1024
"""The largest expected value size for which a pipelined get may be served through the Raft log.

Large values are excluded for two reasons. Every replica reads the value when it applies the log entry. And the reply
cannot be postponed if the client is slow.
"""

SLOW_BODY_BYTES_MAX: Final = 64 * 1024 * 1024
"""The limit for the total ``Content-Length`` of the uploads that count as slow.

A slow upload is moved out of the normal memory budget, so that the next request can start. Most of its bytes have not
arrived yet. Once this limit is reached, further slow uploads stay in the normal budget, so that no upload is refused
halfway.
"""

URL_BYTES_MAX: Final = 16 * 1024
"""The maximum length of a URL. A key of 4 KiB takes up to 12 KiB when percent-encoded, and the rest is for the query.

It must differ from aiohttp's limit for header fields: the parser raises the same error for both, and the server tells
them apart by the limit in that error.
"""

REQUEST_ID_CHARS_MAX: Final = 128
"""A longer ``X-Request-Id`` is replaced by an id that the node generates."""


@dataclass(frozen=True, slots=True)
class Limits:
    """The limits that an operator or a test may change."""

    body_bytes_max: int = 12 * 1024 * 1024
    """The size limit of a request body.

    A log entry holds 2 MiB, and JSON escapes can make that six times as long, since a control character takes six
    bytes.
    """
    in_flight_max: int = 1024
    """The maximum number of requests in flight. Further requests get a 429.

    Large requests that wait in the queues of ``dkv.api.admission.bulk`` are not counted.
    """
    pipelined_max: int = 2048
    """How many extra requests may be in flight through HTTP pipelining, on top of ``in_flight_max``.

    A request counts as pipelined if an earlier request of its connection is still in flight. Beyond the limit, such
    requests wait unread. The sum of both limits is below the number of requests that one Raft group accepts.
    """
    in_flight_body_bytes_max: int = 64 * 1024 * 1024
    """The limit for the total size of the large request bodies in memory."""
    waiting_fraction: float = 1.0
    """A factor that shortens the queues for large requests (``bulk.UNREAD_MAX`` and ``bulk.READ_MAX``).

    It applies only to requests that hold large buffers while they wait.
    """
    connections_max: int = CONNECTIONS_MAX
    """The maximum number of open connections. It is lowered if the process has too few file descriptors."""
    watchers_max: int = 10_000
    """The maximum number of open watches, which do not count against ``connections_max``.

    An idle watch takes less than 10 KB. With this many watches, a node is already unable to send a thousand changes per
    second to each.
    """
    body_timeout_s: float = 10.0
    """The timeout for each part of a request body to arrive.

    Without it, a stalled sender would count against ``in_flight_max`` for ever.
    """
    write_timeout_s: float = 30.0
    """How long a client may go without reading more of its reply. A client that never reads loses its connection."""
    keepalive_timeout_s: float = 75.0
    """How long a connection may wait for the next request's headers. It is longer than clients keep idle connections
    (aiohttp: 15 s), so that the client closes first, and sends no request on a connection that the node is just
    closing.
    """
    request_timeout_s: float = 5.0
    """The timeout of a request without ``X-DKV-Timeout``."""
    admin_timeout_s: float = 30.0
    """The default timeout of join, leave, remove and transfer, which wait for a node to catch up."""
    shutdown_delay_s: float = 0.0
    """How long a node keeps serving before it stops or leaves, so that load balancers can stop sending to it."""
    drain_timeout_s: float = 5.0
    """How long a stopping node waits for requests in flight."""
    slow_request_s: float = 1.0
    """A request that takes longer than this is logged."""

    def queued_body_bytes(self) -> int:
        """The memory budget for queued request bodies. Once it is used up, further bodies wait unread.

        It is less than ``in_flight_body_bytes_max``, because the rest is set aside for two kinds of bodies that never
        wait: chunked bodies, whose size is not known beforehand, and the first body of each cost class
        (``fair_queue``). The part set aside fits the largest allowed body, but is never more than half of the total.
        """
        total_bytes = self.in_flight_body_bytes_max
        return total_bytes - max(total_bytes // 4, min(total_bytes // 2, self.body_bytes_max))


class Admission:
    """Counts requests and body bytes in flight, so that overload is refused early and cheaply.

    Invariant: each ``enter`` that returned is paired with one ``leave``. A request that is refused here was certainly
    not applied.
    """

    def __init__(self, limits: Limits, bulk: Bulk) -> None:
        self._limits = limits
        self.bulk = bulk
        self.in_flight = 0
        self.waiting = 0
        """The number of unanswered requests that wait for a key or a lock, and so do not count as ``in_flight``."""
        self._pipelined = 0
        self.body_bytes = 0
        self.slow_body_bytes = 0
        self.draining = False
        self.stops_announced = 0
        """The number of announcements, currently in effect, that this node is about to stop.

        While it is not 0, the node still serves requests, but fails ``/readyz`` and closes each connection after a
        reply.
        """

    @contextmanager
    def announcing_stop(self) -> Iterator[None]:
        self.stops_announced += 1
        try:
            yield
        finally:
            self.stops_announced -= 1

    def enter(self) -> None:
        """Count a new request, or raise ``ShuttingDown`` or ``Busy`` without counting it."""
        if self.draining:
            raise ShuttingDown(
                "This node is shutting down and takes no new requests. Nothing was done; try another node.",
                retry_after_s=1.0,
            )
        served = self.in_flight - self._pipelined
        if served >= self._limits.in_flight_max and served - self.bulk.waiting >= self._limits.in_flight_max:
            raise Busy(
                f"This node already has {self.in_flight} requests in flight. Nothing was done; "
                "retry in a moment, or try another node.",
                retry_after_s=1.0,
            )
        self.in_flight += 1

    def enter_pipelined(self) -> bool:
        """Count a pipelined request if there is room, and return whether there was.

        If it returns True, the caller must later call both ``leave_pipelined`` and ``leave``.
        """
        if self.draining or self._pipelined >= self._limits.pipelined_max:
            return False
        self._pipelined += 1
        self.in_flight += 1
        return True

    def leave_pipelined(self) -> None:
        self._pipelined -= 1

    def reserve(self, size_bytes: int) -> None:
        """Reserve room for a large body. Raises ``Busy``."""
        if self.body_bytes + size_bytes > self._limits.in_flight_body_bytes_max:
            raise Busy(
                f"This node has reached its memory limit for request bodies ({self.body_bytes} bytes in use). Nothing "
                "was done; retry in a moment.",
                retry_after_s=1.0,
            )
        self.body_bytes += size_bytes

    def count_as_slow(self, size_bytes: int) -> bool:
        """Count an upload of this size in ``slow_body_bytes`` instead of ``body_bytes``.

        Returns False, and changes nothing, if that would exceed ``SLOW_BODY_BYTES_MAX``.
        """
        if self.slow_body_bytes + size_bytes > SLOW_BODY_BYTES_MAX:
            return False
        self.body_bytes -= size_bytes
        self.slow_body_bytes += size_bytes
        return True

    @contextmanager
    def uncounted(self) -> Iterator[None]:
        """Exclude a request from ``in_flight`` while it waits for a lock or a key. Such waits have separate limits."""
        self.in_flight -= 1
        self.waiting += 1
        try:
            yield
        finally:
            self.in_flight += 1
            self.waiting -= 1

    @property
    def is_idle(self) -> bool:
        return not self.in_flight and not self.waiting

    def leave(self, reserved_bytes: int, is_slow: bool = False) -> None:
        """Stop counting a request, and release the bytes reserved for it."""
        self.in_flight -= 1
        if is_slow:
            self.slow_body_bytes -= reserved_bytes
        else:
            self.body_bytes -= reserved_bytes
        assert self.in_flight >= 0, "more requests left than entered: an error path calls leave twice"
        assert self.body_bytes >= 0, "more body bytes were released than reserved"
