"""``Sizes`` follows the number of a test's fleet instances, which the Edit form of Locust's page can change. Pure."""

import msgspec

from dkv_harness.results.load_record import Observed


class Sizes:
    """The number of instances that run now, and the sizes that the fleet had before."""

    def __init__(self) -> None:
        self.running = 0
        self._reached: set[int] = set()
        self._latest = 0

    def note_spawned(self, instances: int) -> None:
        """Note that Locust has finished starting or stopping users, and was asked for this many instances."""
        self._reached.add(instances)
        self._latest = instances

    def describe(self, observed: Observed, *, is_over: bool) -> str:
        """Return the fleet's size and rate in words, with its earlier sizes, or "" if the test has no fleet.

        A finished test that was never resized has its peak, as in its kept files.
        """
        earlier = sorted(self._reached - {self._latest})
        if not observed.fleets or (is_over and not earlier):
            return observed.fleet
        size, comma, rate = msgspec.structs.replace(observed, instances=self.running).fleet.partition(", ")
        if len(earlier) == 1:
            size += f" ({earlier[0]:,} before)"
        elif earlier:
            size += f" ({earlier[0]:,} to {earlier[-1]:,} before)"
        return size + comma + rate
