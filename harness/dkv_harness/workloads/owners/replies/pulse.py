"""``Pulse`` notices when the testbed's own process runs too slowly for a judge to trust what it sees."""

import asyncio
import math
import time
from collections.abc import Callable

BEAT_S = 0.05
SLOW_S = 0.25
"""A beat that takes this long is slow. It is well below the third of a TTL that a new holder of a lock has left."""


class Pulse:
    """Beats through a thread and the event loop, since the clients need both."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._beat_s = -math.inf
        self._slow_s = math.inf
        """When the last slow beat ended."""

    async def keep_beating(self) -> None:
        while True:
            self.beat()
            await asyncio.to_thread(time.sleep, BEAT_S)

    def beat(self) -> None:
        if self._is_overdue():
            self._slow_s = self._clock()
        self._beat_s = self._clock()

    def is_steady_since(self, since_s: float) -> bool:
        return self._slow_s < since_s and not self._is_overdue()

    def _is_overdue(self) -> bool:
        return self._clock() - self._beat_s > SLOW_S
