"""Limits the number of a test's requests (``--dkv-requests``), within a process and across workers. Pure."""

import math
from collections.abc import Collection
from dataclasses import dataclass
from typing import NamedTuple


@dataclass(slots=True)
class Allowance:
    """One process may have made ``limit`` requests, of which ``ended`` have been reported."""

    limit: float = math.inf
    ended: int = 0


class RequestsMade(NamedTuple):
    """How many requests have begun, and how many of those have ended."""

    begun: int = 0
    ended: int = 0


class WorkerLimits:
    """Divides ``total`` requests among workers, and moves them from slow workers to fast ones.

    Invariant: the workers never begin more than ``total`` together. So what is taken from one worker is given to
    another only in the next round, when the first has confirmed that it has not used it meanwhile.
    """

    def __init__(self, total: int) -> None:
        self._total = total
        self._limits: dict[str, int] = {}
        self.reported: dict[str, RequestsMade] = {}
        """Each worker's latest report in this test."""

    @property
    def made(self) -> RequestsMade:
        return RequestsMade(*map(sum, zip(*self.reported.values(), strict=True)))

    def next_round(self, active: Collection[str], sending: Collection[str]) -> dict[str, int]:
        """Return the new limit of each active worker. All of them must have reported since they got the last one.

        Only those in ``sending`` have users. What a lost worker had left goes to the others.
        """
        for worker in self.reported.keys() - set(active):
            ended = self._limits[worker] = self.reported[worker].ended
            self.reported[worker] = RequestsMade(ended, ended)
        begun = {worker: made.begun for worker, made in self.reported.items()}
        held = {worker: max(count, self._limits.get(worker, 0)) for worker, count in begun.items()}
        free = max(0, self._total - sum(held.values()))
        # Those that have used up their limit come first, and get the remainder of the division.
        takers = sorted(begun.keys() & set(sending), key=lambda worker: (held[worker] - begun[worker], worker))
        share, remainder = divmod(max(0, self._total - sum(begun.values())), len(takers) or 1)
        wanted = begun | {worker: begun[worker] + share + (place < remainder) for place, worker in enumerate(takers)}
        for worker, limit in wanted.items():
            self._limits[worker] = min(limit, held[worker] + free)
            free -= max(0, self._limits[worker] - held[worker])
        return {worker: limit for worker, limit in self._limits.items() if worker in active}
