"""``BySecond`` maps the seconds of a test to numbers, in a tenth of the memory of a dict. Pure."""

import math
from array import array
from collections.abc import Iterator, Mapping

BLOCK_S = 256


class BySecond(Mapping[int, float]):
    """A compact mapping from seconds to numbers.

    The numbers are stored in arrays of BLOCK_S seconds each. NaN marks a second that has no number.
    """

    def __init__(self) -> None:
        self._blocks: dict[int, array[float]] = {}

    def __setitem__(self, at_s: int, value: float) -> None:
        number, place = divmod(at_s, BLOCK_S)
        if number not in self._blocks:
            self._blocks[number] = array("d", [math.nan]) * BLOCK_S
        self._blocks[number][place] = value

    def __getitem__(self, at_s: int) -> float:
        value = self._blocks[at_s // BLOCK_S][at_s % BLOCK_S]
        if math.isnan(value):
            raise KeyError(at_s)
        return value

    def __iter__(self) -> Iterator[int]:
        for number, block in sorted(self._blocks.items()):
            yield from (at_s for at_s, value in enumerate(block, number * BLOCK_S) if not math.isnan(value))

    def __len__(self) -> int:
        return sum(1 for _ in self)

    def add(self, at_s: int, count: int) -> None:
        self[at_s] = self.get(at_s, 0) + count

    def during(self, seconds: range) -> list[float]:
        """Return the values that are stored for the range ``seconds``, skipping the seconds without a value.

        This is faster than looking up each second separately.
        """
        values: list[float] = []
        for number in range(seconds.start // BLOCK_S, seconds.stop // BLOCK_S + 1):
            first_s = number * BLOCK_S
            values += self._blocks.get(number, ())[max(0, seconds.start - first_s) : seconds.stop - first_s]
        return [value for value in values if not math.isnan(value)]

    def total(self) -> float:
        return sum(value for block in self._blocks.values() for value in block if not math.isnan(value))
