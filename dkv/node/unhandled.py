"""The exception handler of a node's event loop, which decides whether an error ends a connection or the process."""

import asyncio
import logging
import ssl
from collections.abc import Callable
from typing import Any, Final

from dkv.runtime.connection_errors import ConnectionErrors, is_broken_invariant, modules_of

_SERVING: Final = ("aiohttp.", "asyncio.streams", "dkv.api.", "dkv.net.links", "dkv.net.shaped", "dkv.runtime.tls")
"""The name prefixes of the modules whose timers and tasks serve network connections.

An unhandled exception from one of these modules is treated as an error of a single connection. The module's name is the
only clue, because the event loop does not say which connection such an exception belongs to.
"""

log = logging.getLogger(__name__)


def handle_unhandled(
    errors: ConnectionErrors,
    on_fatal: Callable[[BaseException], None],
    loop: asyncio.AbstractEventLoop,
    context: dict[str, Any],
) -> None:
    """Handle an exception that reaches the event loop, by closing a connection, failing the node, or logging it.

    Such an exception comes from a callback, from a task that nobody awaits, or from ``end_connection``.
    """
    error = context.get("exception")
    transport = context.get("transport")
    if error is not None and is_broken_invariant(error):
        on_fatal(error)
    elif isinstance(error, ConnectionError) or context.get("message") == "Fatal error on SSL protocol":
        # A peer died during one of our HTTPS requests. The request itself fails too, so logging is enough.
        log.info("a connection broke: %s", error)
    elif isinstance(error, ssl.SSLError) and "future" in context:
        # The handshake of one of our HTTPS requests failed just as the request ended, so nothing awaits it.
        log.info("a TLS handshake failed: %s", error)
    elif error is not None and ("transport" in context or any(name.startswith(_SERVING) for name in modules_of(error))):
        errors.note(loop.time(), error)
        if transport is not None:
            transport.abort()
    elif isinstance(error, AssertionError):
        on_fatal(error)
    else:
        log.error("unhandled: %s", context.get("message", error), exc_info=error)
