"""Watches real nodes, by a client in a thread or by the command ``dkv watch``."""

import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager

from dkv.client import Client, WatchEvent
from tests.system.processes import PATIENCE_S, Process


def rest(*nodes: Process) -> list[str]:
    return [node.ready["rest"] for node in nodes]


@contextmanager
def gathering(client: Client, prefix: str) -> Iterator[list[WatchEvent]]:
    """What a thread hears meanwhile."""
    events: list[WatchEvent] = []
    with client.watch(prefix) as watch:
        thread = threading.Thread(target=events.extend, args=(watch,))
        thread.start()
        yield events
    thread.join(PATIENCE_S)
    assert not thread.is_alive(), "a closed watch ends for the thread that reads it"


def command(node: Process, *arguments: str) -> subprocess.Popen[str]:
    return subprocess.Popen(
        [sys.executable, "-m", "dkv", "watch", "-n", node.ready["rest"], *arguments],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )
