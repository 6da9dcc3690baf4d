"""``Lengthening`` keeps an event's window open for as long as its disturbance lasts, up to the next event. Pure.

Otherwise most of a long outage would be in the row ``rest``, and the row of its event would understate it.
"""

from bisect import bisect_left
from collections.abc import Callable, Sequence
from dataclasses import replace
from itertools import zip_longest
from operator import attrgetter
from typing import NamedTuple

from dkv_harness.experiment.event_driver import TAIL_S
from dkv_harness.results import recovery
from dkv_harness.results.event_costs import DISTURBED_SHARE
from dkv_harness.results.event_result import EventWindow
from dkv_harness.results.recovery import SETTLED_S, Normal
from dkv_harness.results.request_log import Request

STEP_S = 1.0
"""A window grows in steps of this length."""
FINAL_S = 5.0
"""A step that is this old is not judged again. So a long test needs only its recent requests."""
_due_s = attrgetter("began_s")


class _End(NamedTuple):
    """How far a window is known to last, and whether it ends there."""

    at_s: float
    is_final: bool = False


class Lengthening:
    """Lengthens the windows of one test. Ask it again whenever they may have changed.

    ``requests_since`` returns the requests that were under way at a time or came later, including the open ones.
    ``normal_in`` returns the normal latency of the quiet window.
    """

    def __init__(
        self, requests_since: Callable[[float], list[Request]], normal_in: Callable[[EventWindow], Normal | None]
    ) -> None:
        self._requests_since = requests_since
        self._normal_in = normal_in
        self._ends: dict[float, _End] = {}
        """By the time at which a window would end without a disturbance."""

    def windows(self, usual: Sequence[EventWindow], now_s: float) -> list[EventWindow]:
        """Return the windows, of which the first is the quiet one, each with its end after its disturbance."""
        found = [*map(replace, usual)]
        begun = sorted((window for window in found[1:] if window.from_s), key=attrgetter("from_s"))
        ordered: list[Request] = []
        for window, next_s in zip_longest(begun, [following.from_s for following in begun[1:]]):
            if window.error or window.to_s is None or window.to_s >= (next_s or now_s):
                continue
            end = self._ends.get(window.to_s, _End(window.to_s))
            to_s = end.at_s
            if not end.is_final and (normal := self._normal_in(usual[0])):
                ordered = ordered or sorted(self._requests_since(end.at_s - SETTLED_S))
                own = ordered[bisect_left(ordered, window.from_s, key=_due_s) :]
                to_s, self._ends[window.to_s] = _lengthened(own, normal, end, next_s, now_s)
            to_s = min(to_s, next_s or now_s)
            window.lengthened_s = to_s - window.to_s
            window.to_s = to_s
        return found


def _lengthened(
    ordered: Sequence[Request], normal: Normal, known: _End, next_s: float | None, now_s: float
) -> tuple[float, _End]:
    """Return where a window ends, and how much of that no later request can change.

    A test's last TAIL_S stay outside unless they are an outage. No success can follow a failure at the very end, so a
    single one would make the stall "never".
    """
    to_s = known.at_s
    while to_s < (next_s or now_s):
        is_disturbed = _is_disturbed(ordered, normal, to_s)
        if to_s < now_s - FINAL_S:
            known = _End(to_s, is_final=not is_disturbed)
        if not is_disturbed:
            break
        if next_s is None and to_s + STEP_S > now_s - TAIL_S:
            return now_s if _is_outage(_due_between(ordered, to_s, now_s)) else to_s, known
        to_s += STEP_S
    return to_s, known


def _is_disturbed(ordered: Sequence[Request], normal: Normal, at_s: float) -> bool:
    """Whether a window that ended at ``at_s`` would have no recovery, or would end between two failures."""
    before = _due_between(ordered, at_s - SETTLED_S, at_s)
    after = _due_between(ordered, at_s, at_s + SETTLED_S)
    if not normal.allows_a_failure and any(each.code for each in before) and any(each.code for each in after):
        return True
    end = bisect_left(ordered, at_s, key=_due_s)
    latest = ordered[max(0, end - max(2, len(before))) : end]  # Users that hang have sent nothing lately.
    net = [each._replace(took_s=each.took_s - each.held_s) for each in latest]
    return bool(net) and recovery.is_disturbed_at_end(net, normal, DISTURBED_SHARE, at_s)


def _is_outage(requests: Sequence[Request]) -> bool:
    """Whether some requests failed, and none of the same routes succeeded."""
    failed = {each.route for each in requests if each.code}
    return bool(failed) and failed.isdisjoint(each.route for each in requests if each.has_succeeded)


def _due_between(ordered: Sequence[Request], from_s: float, to_s: float) -> Sequence[Request]:
    return ordered[bisect_left(ordered, from_s, key=_due_s) : bisect_left(ordered, to_s, key=_due_s)]
