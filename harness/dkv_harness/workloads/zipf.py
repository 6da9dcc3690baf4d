"""Draws ranks of popularity by Zipf's law: a few keys get most requests and the rest very few, as in real caches."""

import math
import random
from bisect import bisect_left
from itertools import accumulate

TABLE_RANKS = 10_000
"""The number of most popular ranks whose cumulative weights are stored in a table.

The table takes 320 kB and about a millisecond to build. For any later rank ``k``, the weight is approximated by its
integral from ``k - 1/2`` to ``k + 1/2``. The relative error is ``exponent * (exponent + 1) / (24 * k ** 2)``, which is
less than a billionth for the default exponent.
"""
_TAIL_START = TABLE_RANKS + 0.5


class Zipf:
    """Draws ranks 0..count-1 with P(rank) ∝ 1 / (rank + 1)^exponent, so exponent 0 is uniform.

    The first ``TABLE_RANKS`` ranks are drawn by a binary search in their cumulative weights. The others, the *tail*,
    are drawn by inverting the integral of the weight. So memory and time do not grow with ``count``.
    """

    def __init__(self, count: int, exponent: float) -> None:
        if count < 1 or exponent < 0:
            raise ValueError(f"Zipf needs at least one key and an exponent of at least 0, not {count} and {exponent}")
        self._count = count
        self._power = 1 - exponent
        self._cumulated = list(accumulate((rank + 1) ** -exponent for rank in range(min(count, TABLE_RANKS))))
        self._tail_area = self._area_until(max(count, TABLE_RANKS) + 0.5)
        self._total: float = self._cumulated[-1] + _TAIL_START**self._power * self._tail_area

    def draw(self, rng: random.Random) -> int:
        """Draw a rank; 0 is the most likely."""
        place = rng.random() * self._total
        if place <= self._cumulated[-1]:
            return bisect_left(self._cumulated, place)
        end = self._end_of(rng.random() * self._tail_area)
        return min(int(end - 0.5), self._count - 1)

    def _area_until(self, end: float) -> float:
        """Return the integral of the Zipf weight function from the start of the tail to ``end``.

        The tail is the ranks beyond TABLE_RANKS. Positions are divided by the start of the tail, so the integral starts
        at 1.
        """
        logarithm = math.log(end / _TAIL_START)
        return math.expm1(self._power * logarithm) / self._power if self._power else logarithm

    def _end_of(self, area: float) -> float:
        """The inverse of ``_area_until``."""
        logarithm = math.log1p(self._power * area) / self._power if self._power else area
        return _TAIL_START * math.exp(logarithm)
