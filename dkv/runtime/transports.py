"""Writes safely to a stream whose other side may have reset it.

uvloop closes a transport as soon as it sees a reset, and then raises ``RuntimeError`` for a write, a half-close or a
change of the buffer's limits. That is not an ``OSError``, so it would escape the callers' handlers and end the node.
Code that does one of these after an ``await`` or in a later callback must use ``write``, or check ``is_closing`` first.
"""

from __future__ import annotations

import asyncio


def write(writer: asyncio.StreamWriter, data: bytes) -> None:
    """Queue bytes for sending, without waiting. Raises ``ConnectionResetError`` if the connection is closed."""
    if writer.is_closing():
        raise ConnectionResetError("the connection is closed")
    writer.write(data)
