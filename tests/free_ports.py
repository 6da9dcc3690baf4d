"""Ports for programs that cannot be told to take any free one."""

import itertools
import random
import socket
from contextlib import ExitStack

PORTS = range(25_000, 30_000)
"""Below those that the kernel gives away: a port that was any free one a moment ago may be some connection's by now.
Between those of the harness's clusters (dkv_harness.cluster.configuration.ports)."""

_begun = itertools.count(random.SystemRandom().randrange(len(PORTS)))


def free_pair() -> tuple[int, int]:
    """Two neighbours that nobody on 127.0.0.1 has, neither by TCP nor by UDP; others each time."""
    while True:
        first = PORTS[2 * next(_begun) % len(PORTS)]
        if _is_free(first) and _is_free(first + 1):
            return first, first + 1


def _is_free(port: int) -> bool:
    with ExitStack() as stack:
        try:
            stack.enter_context(socket.create_server(("127.0.0.1", port)))
            stack.enter_context(socket.socket(type=socket.SOCK_DGRAM)).bind(("127.0.0.1", port))
        except OSError:
            return False
        return True
