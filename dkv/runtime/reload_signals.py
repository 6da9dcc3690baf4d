"""The signals by which daemons are told to reload or to reopen their logs. By default each of them ends a process.

This module imports next to nothing, so that ``dkv serve`` can call ``ignore`` before its slow imports.
"""

from __future__ import annotations

import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager

SIGNALS = (signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)


def ignore() -> None:
    """Ignore the signals from now on."""
    for number in SIGNALS:
        signal.signal(number, signal.SIG_IGN)


@contextmanager
def handled_by(handler: Callable[[str], object]) -> Iterator[None]:
    """Call ``handler`` with a signal's name during the block, and ignore the signals afterwards.

    The handlers of an event loop will not do: when the loop is closed, the signals would end the process again.
    """
    for number in SIGNALS:
        signal.signal(number, lambda number, _: handler(signal.Signals(number).name))
    try:
        yield
    finally:
        ignore()
