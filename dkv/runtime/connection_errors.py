"""Handles an unexpected exception that occurs while a node serves a connection, by closing that connection.

A connection's handler passes such an exception to ``end_connection``, which reports it to the event loop's exception
handler. There ``dkv.node.unhandled`` counts and logs it. A disconnect or a malformed request is expected, and is not
counted.

Invariant: a failed assertion in Raft, pysyncobj, the log or the replicated state ends the whole process, even if it
occurs while a request is handled. The package in which an assertion failed is determined from the traceback.
"""

import asyncio
import logging
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from dkv.errors import FatalError
from dkv.runtime.logs import Complaints

MESSAGE: Final = "a connection was closed because of an error"

_OURS: Final = ("dkv.", "pysyncobj.")
_WITHOUT_DATA: Final = ("dkv.api.", "dkv.net.", "dkv.gossip.", "dkv.faults.", "dkv.protocol.", "dkv.runtime.")
"""The packages in which a failed assertion closes only the connection, and does not end the process.

These packages hold no part of the Raft log or of the replicated state. A failed assertion in any other package,
including one that is added later, ends the process.
"""


def modules_of(error: BaseException) -> list[str]:
    """Return the names of the modules that ``error`` has passed through, compiled ones included."""
    return [frame.f_globals.get("__name__", "") for frame, _ in traceback.walk_tb(error.__traceback__)]


def is_broken_invariant(error: BaseException) -> bool:
    """Whether an error caught while serving a connection may have corrupted the node's data, so the node must stop."""
    if isinstance(error, BaseExceptionGroup):
        return any(map(is_broken_invariant, error.exceptions))
    if isinstance(error, AssertionError):
        return any(name.startswith(_OURS) and not name.startswith(_WITHOUT_DATA) for name in modules_of(error))
    return isinstance(error, FatalError)


def end_connection(transport: asyncio.WriteTransport | None, error: BaseException) -> None:
    """Report an unexpected error and abort its connection. ``transport`` is None if there is none to abort."""
    if not isinstance(error, ConnectionError):
        context = {"message": MESSAGE, "exception": error, "transport": transport}
        asyncio.get_running_loop().call_exception_handler(context)
    if transport is not None:
        transport.abort()


@contextmanager
def contained(transport: asyncio.WriteTransport | None) -> Iterator[None]:
    """Pass any exception from the ``with`` block to ``end_connection``.

    Code that runs for each request uses a plain ``try`` instead, which is cheaper.
    """
    try:
        yield
    except Exception as error:
        end_connection(transport, error)


class ConnectionErrors:
    """Counts the unexpected errors on a node's connections, and logs them at a limited rate.

    These errors have a rate limit of their own, so that a flood of other log lines cannot hide the first error.
    """

    def __init__(self) -> None:
        self.count = 0
        self._complaints = Complaints(logging.getLogger("dkv.connections"))

    def note(self, now: float, error: BaseException, **fields: object) -> None:
        self.count += 1
        self._complaints.note(now, logging.ERROR, "internal error", error, connection_errors=self.count, **fields)
