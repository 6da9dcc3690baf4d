"""Lets the client's background requests over TLS end before the process exits.

At exit, OpenSSL frees its global locks, and a daemon thread that is inside OpenSSL then crashes the process with
SIGSEGV. A thread that only waits for a node is harmless, since Python stops it before it calls OpenSSL again.
"""

import atexit
from typing import Final

from dkv.client import threads

EXIT_WAIT_S = 0.2
"""The longest time by which the exit of the process is delayed for background requests over TLS.

It is far more than the CPU time of a handshake, even on a busy machine.
"""

AWAITED_THREADS: Final = ("dkv-send", "dkv-probe", "dkv-renewal")
"""The names of the background threads for which the process waits at exit.

They are short-lived: each ends when its request, renewal or ``on_lost`` callback is done.
"""

_has_used_tls = False


def note_use() -> None:
    """Record that this process has used a TLS connection. Only then does the exit wait for background threads."""
    global _has_used_tls
    _has_used_tls = True


@atexit.register
def _wait_at_exit() -> None:
    if _has_used_tls:
        threads.join(AWAITED_THREADS, EXIT_WAIT_S)
