"""Interrupts a call at a chosen one of the points at which Python runs signal handlers."""

import sys
from contextlib import suppress
from itertools import count


class Alarm(BaseException):
    pass


def is_interrupted(point, call, *expected):
    """Run ``call``, and raise at that point, also within the standard library. Return whether it had so many."""
    points = count()

    def maybe_raise(frame, event, argument):
        is_finaliser = frame.f_code.co_name in ("__del__", "_remove", "remove")  # Their exceptions are ignored.
        is_return = event == "c_return" and argument.__name__ != "__enter__"  # No handler runs just after that one.
        if (event == "call" or is_return) and not is_finaliser and next(points) == point:
            raise Alarm

    with suppress(Alarm, *expected):
        try:
            sys.setprofile(maybe_raise)
            call()
        finally:
            sys.setprofile(None)
    return next(points) > point
