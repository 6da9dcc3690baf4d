"""Finishes a clean-up that was interrupted: giving a lock back, or ending a scan for which a node keeps a state.

The rest of the work goes to a thread. A shielded task would not do, since ``asyncio.run`` cancels all tasks when it
ends, and the client may be closed meanwhile. The thread is no daemon, so the program waits for it before it exits;
each request of a clean-up has a timeout of a second or two.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import suppress


def detach(work: Callable[[], None]) -> None:
    """Start the blocking ``work`` in a thread, and return at once."""
    thread = threading.Thread(target=work, name="dkv-cleanup", daemon=False)
    try:
        thread.start()
    except RuntimeError:  # The interpreter is ending, or the system has no thread left.
        work()


async def detach_and_wait(work: Callable[[], None]) -> None:
    """Like ``detach``, but wait until ``work`` is done. Another cancellation ends the wait, but not the work."""
    import asyncio  # The blocking client does not pay for this import.

    loop, done = asyncio.get_running_loop(), asyncio.Event()

    def work_and_tell() -> None:
        try:
            work()
        finally:
            with suppress(RuntimeError):  # The loop is closed.
                loop.call_soon_threadsafe(done.set)

    detach(work_and_tell)
    await done.wait()
