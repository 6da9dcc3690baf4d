"""What an operation asks its client to do next, and what the client tells it in return."""

from __future__ import annotations

from enum import StrEnum
from typing import Generic, TypeVar

import msgspec

from dkv.client.protocol import Reply, Request
from dkv.errors import DkvError

T = TypeVar("T")

CONNECT_TIMEOUT_S = 1.0
"""For the connection alone: a host that is switched off must not use up the time that the others need."""


class Failure(StrEnum):
    """How an exchange can end without a reply."""

    NOT_SENT = "not_sent"
    """No connection came about: the request never left."""
    LOST = "lost"
    """It left, wholly or in part, and the connection ended before a whole reply."""
    SILENT = "silent"
    """It left, and no whole reply came in the time given."""


class Failed(msgspec.Struct, frozen=True):
    """The exchange failed; ``reason`` is the transport's own words."""

    failure: Failure
    reason: str


class Send(msgspec.Struct, frozen=True):
    """Send ``request`` to ``node`` (``host:port``) and report the ``Reply`` or ``Failed`` within
    ``timeout_s``. Requests to one ``queue`` of one ``group`` may share a connection; 0: this one waits for more than
    a queue, or its group is not known.
    """

    node: str
    request: Request
    timeout_s: float
    group: int = 0
    queue: str = ""

    @property
    def connect_timeout_s(self) -> float:
        """The part of ``timeout_s`` that connecting may take, once the node's name is looked up."""
        return min(self.timeout_s, CONNECT_TIMEOUT_S)


class Wait(msgspec.Struct, frozen=True):
    """Do nothing for so long, then go on."""

    seconds: float


class Done(msgspec.Struct, Generic[T], frozen=True):
    """``index``: how far the node that answered had applied; 0 if it did not say."""

    value: T
    node: str
    index: int


class Raise(msgspec.Struct, frozen=True):
    """The end, with ``error.outcome`` and ``error.node`` set."""

    error: DkvError


Step = Send | Wait | Done[T] | Raise

Event = Reply | Failed | None
"""What became of the last step; None after a ``Wait``."""
