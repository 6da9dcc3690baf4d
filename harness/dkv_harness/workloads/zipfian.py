"""Chooses records with YCSB's Zipfian algorithm, so that ``--dkv-workload`` has the same skew as YCSB. No I/O.

The method is that of Gray et al., "Quickly Generating Billion-Record Synthetic Databases" (SIGMOD 1994). A rank is a
record's position in the order of popularity. The number of ranks may grow between two draws, which the class ``Zipf``
does not allow. The probabilities are exact for the first two ranks, and approximate for the rest.
"""

from __future__ import annotations

from functools import lru_cache
from typing import TYPE_CHECKING

from dkv_harness.workloads.ycsb import THETA

if TYPE_CHECKING:
    import random

SCRAMBLED_RANKS = 10**10
"""The number of popularity ranks that YCSB draws from, regardless of the number of records.

YCSB hashes the drawn rank to choose a record. As a result, its most popular record gets about 4 % of the requests. A
plain Zipf distribution over 1,000 records would give that record 13 %.
"""
SUMMED = 50
"""How many terms of zeta are summed directly. The Euler-Maclaurin formula gives the rest to seven digits."""
_FNV_BASIS = 0xCBF29CE484222325
_FNV_PRIME = 0x100000001B3
_BITS = 2**64


@lru_cache(maxsize=4)
def zeta(count: int) -> float:
    """Return the sum of ``1 / rank ** THETA`` for the ranks from 1 to ``count``."""
    first = min(count, SUMMED)
    integral = (count ** (1 - THETA) - first ** (1 - THETA)) / (1 - THETA)
    ends = (count**-THETA - first**-THETA) / 2 - THETA * (count ** (-THETA - 1) - first ** (-THETA - 1)) / 12
    return float(sum(rank**-THETA for rank in range(1, first + 1)) + integral + ends)


def rank(count: int, rng: random.Random) -> int:
    """Draw one of ``count`` ranks; 0 is the most likely."""
    place = rng.random()
    total = zeta(count)
    if place * total < 1:
        return 0
    if place * total < zeta(2) or count == 2:
        return 1
    eta = (1 - (2 / count) ** (1 - THETA)) / (1 - zeta(2) / total)
    return min(int(count * (eta * place - eta + 1) ** (1 / (1 - THETA))), count - 1)


def scrambled(number: int) -> int:
    """Return the absolute value of the 64-bit FNV-1a hash of ``number``.

    The input is the number's eight little-endian bytes, and the hash is read as a signed integer.
    """
    hashed = _FNV_BASIS
    for byte in number.to_bytes(8, "little"):
        hashed = (hashed ^ byte) * _FNV_PRIME % _BITS
    return min(hashed, _BITS - hashed)
