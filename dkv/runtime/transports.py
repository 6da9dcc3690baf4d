"""Writes safely to a stream whose other side may have reset it.

uvloop closes a transport as soon as it sees a reset. A later write, half-close or change of the buffer's limits then
raises ``RuntimeError``. Callers catch only ``OSError``, so that error would end the node. The reset can arrive whenever
the event loop runs. So after an ``await`` or in a callback, use this module's ``write``, or check ``is_closing`` before
any of these operations.
"""

import asyncio


def write(writer: asyncio.StreamWriter, data: bytes) -> None:
    """Queue bytes for sending, without waiting. Raises ``ConnectionResetError`` if the connection is closed."""
    if writer.is_closing():
        raise ConnectionResetError("the connection is closed")
    writer.write(data)
