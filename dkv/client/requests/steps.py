"""The steps that a call's state machine (``core.Operation``) asks its client to take, and the outcomes it receives."""

import math
from enum import StrEnum

import msgspec

from dkv.client.requests.protocol import Reply, Request
from dkv.errors import DkvError

CONNECT_TIMEOUT_S = 1.0
"""The timeout for opening a connection.

It is short, so that a host that is switched off leaves the call enough time to try other nodes.
"""

REPLY_S = 0.3
"""The time that a long poll needs in addition to its wait, for the node's final read and the reply's way back."""

LATE_POLL_SHARE = 0.6
"""If a call has too little time left for a whole long poll, the node must answer within this fraction of that time."""

TIMED_OUT = "timed out"
"""The ``reason`` of a request whose time is over."""


class Failure(StrEnum):
    """How a request can end without a reply."""

    NOT_SENT = "not_sent"
    """No connection was made, so the request was never sent."""
    LOST = "lost"
    """The request was sent, wholly or in part, and the connection ended before a complete reply."""
    SILENT = "silent"
    """The request was sent, and no complete reply came in time."""


class Failed(msgspec.Struct, frozen=True):
    """A request that ended without a reply. ``reason`` is the transport's message.

    ``is_local`` means that this client or its process reached a limit, so the node is not at fault. ``is_refused``
    means that the host refused the connection. ``lacks_tls`` means that the TLS handshake failed for a reason other
    than the other side's certificate.
    """

    failure: Failure
    reason: str
    is_local: bool = False
    is_refused: bool = False
    lacks_tls: bool = False


class Send(msgspec.Struct, frozen=True):
    """A step of a call: the client is to send ``request`` to ``node`` (``host:port``).

    The client must report a ``Reply`` or ``Failed`` within ``timeout_s``. Requests for the same Raft ``group`` and
    ``queue`` (see ``Call.queue``) may be pipelined on one connection. ``group`` is 0 if it is unknown, or if the
    request must not be pipelined.
    """

    node: str
    request: Request
    timeout_s: float
    group: int = 0
    queue: str = ""
    wake_s: float = math.inf
    """If no request has ended after this many seconds, call ``Operation.wake``. The request stays open."""
    connection_age_s_max: float = math.inf
    """The maximum age of a connection that this request may reuse.

    Behind a load balancer, an older connection may lead to the node that has just failed.
    """
    is_long: bool = False
    """Whether the request waits for a lock or a key.

    Connections for such requests are opened at a limited rate (``pacing``), and count towards no connection limit.
    """
    cluster: str = ""
    """If given, send the request only on a connection whose node has named this cluster (``foreign_nodes``)."""
    wait_s: float = 0.0
    """How long the node may hold this request while it waits for a key or a lock."""
    is_probe: bool = False
    """Whether the request only asks about the cluster (``probes.probe_of``). The pools keep its connection apart.

    A probe never takes a connection that calls use. Probes are sent when a node is slow, and one that times out closes
    its connection. A call may take over a probe's connection if the probe's reply offered pipelining, which shows that
    the connection is still with the node's fast HTTP handler.
    """

    def request_within(self, left_s: float) -> Request:
        """Return the request to send, given that only ``left_s`` of its timeout is left.

        Only a long poll is ever adjusted. After a retry or a wait for a connection, it may lack the time for its whole
        wait. It then gets a shorter ``X-DKV-Timeout``, so that the node answers in time and is not mistaken for
        unresponsive.
        """
        if not self.wait_s or left_s >= self.wait_s + REPLY_S:
            return self.request
        headers = {**self.request.headers, "X-DKV-Timeout": f"{max(left_s * LATE_POLL_SHARE, 0.01):.3f}"}
        return msgspec.structs.replace(self.request, headers=headers)

    @property
    def connect_timeout_s(self) -> float:
        """The part of ``timeout_s`` that connecting may take, once the node's name is looked up."""
        return min(self.timeout_s, CONNECT_TIMEOUT_S)


class Wait(msgspec.Struct, frozen=True):
    """A step of a call: the client is to send nothing for ``seconds``.

    The wait ends early if an open request ends. If ``wake_s`` is shorter than ``seconds``, the client calls
    ``Operation.wake`` after ``wake_s``.
    """

    seconds: float
    wake_s: float = math.inf


class Done[T](msgspec.Struct, frozen=True):
    """The successful end of a call. ``index`` is the answering node's applied index, or 0 if it did not say."""

    value: T
    node: str
    index: int


class Raise(msgspec.Struct, frozen=True):
    """The failed end of a call, with ``error.outcome`` and ``error.node`` set."""

    error: DkvError


type Step[T] = Send | Wait | Done[T] | Raise

Event = Reply | Failed | None
"""The outcome of the last step; None after a ``Wait``."""
