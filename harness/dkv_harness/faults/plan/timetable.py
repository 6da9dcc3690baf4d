"""A ``Timetable`` finds the planned faults near a time, at a cost that does not grow with the plan's length. Pure."""

from collections import defaultdict
from collections.abc import Iterable

from dkv_harness.faults.fault import Fault

PERIOD_S = 10.0


class Timetable:
    """The ``faults`` that are planned so far, in the order in which they were added."""

    def __init__(self, faults: Iterable[Fault]) -> None:
        self.faults: list[Fault] = []
        self._places_by_period = defaultdict[int, list[int]](list)
        for fault in faults:
            self.add(fault)

    def add(self, fault: Fault) -> None:
        for period in _periods(fault.start_s, fault.end_s):
            self._places_by_period[period].append(len(self.faults))
        self.faults.append(fault)

    def near(self, from_s: float, to_s: float) -> list[Fault]:
        """Return all faults that are active at some time in this span, and perhaps a few more."""
        places = {place for period in _periods(from_s, to_s) for place in self._places_by_period.get(period, ())}
        return [self.faults[place] for place in sorted(places)]


def _periods(from_s: float, to_s: float) -> range:
    return range(int(from_s // PERIOD_S), int(to_s // PERIOD_S) + 1)
