"""``StoppedUsers`` tells from Locust's number of running users how many have stopped by themselves. Pure."""

from collections import deque

STOPPED_S_MIN = 1.5
"""Users that are missing for less have cost little load, or a master is moving them to another worker."""


class StoppedUsers:
    """Counts the users that have run and are missing, as long as Locust's target stays the same."""

    def __init__(self) -> None:
        self._target = 0
        self._most = 0
        self._missing: deque[tuple[float, int]] = deque()
        """Each time and count of the last STOPPED_S_MIN, after one earlier."""

    def note(self, now_s: float, target: int, running: int) -> None:
        self._most = max(self._most, running) if target == self._target else running
        self._target = target
        self._missing.append((now_s, max(0, min(target, self._most) - running)))
        while len(self._missing) > 1 and self._missing[1][0] <= now_s - STOPPED_S_MIN:
            self._missing.popleft()

    @property
    def count(self) -> int:
        """How many users were missing throughout the last STOPPED_S_MIN."""
        return min((missing for _, missing in self._missing), default=0)
