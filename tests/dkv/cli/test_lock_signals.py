"""``dkv lock`` without a command ends at a signal, wherever that interrupts it."""

import signal
import sys
import threading
from itertools import count
from types import SimpleNamespace

import pytest

from dkv.cli.lock import Run

PATIENCE_S = 20


@pytest.mark.parametrize("lines_before", range(6))
def test_dkv_lock_exits_on_a_signal_at_any_point_after_printing_the_token(lines_before):
    """Python runs a signal's handler in the interrupted thread, which may hold a lock that the handler needs."""
    run = Run((), 10)
    lines = count()
    was_signalled = threading.Event()

    def trace(frame, event, argument):
        if event == "line" and next(lines) == lines_before:
            was_signalled.set()
            run.take_signal(signal.SIGINT)
        return trace

    def say(*_):
        sys._getframe(1).f_trace = trace
        sys.settrace(trace)

    lock = SimpleNamespace(token=1, name="a")
    holding = threading.Thread(target=run.hold, args=(lock, SimpleNamespace(say=say)), daemon=True)
    holding.start()
    assert was_signalled.wait(PATIENCE_S)
    holding.join(PATIENCE_S)
    assert not holding.is_alive()
