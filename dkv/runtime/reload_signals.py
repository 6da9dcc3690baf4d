"""Handles the signals that tell daemons to reload or to reopen their logs. By default they end a process.

This module has almost no imports, so that ``dkv serve`` can call ``ignore`` before its slow imports.
"""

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
    """During the ``with`` block, call ``handler`` with the name of each reload signal. Ignore the signals afterwards.

    The event loop's signal handlers are not used, because the signals would end the process again once the loop is
    closed.
    """
    for number in SIGNALS:
        signal.signal(number, lambda number, _: handler(signal.Signals(number).name))
    try:
        yield
    finally:
        ignore()
