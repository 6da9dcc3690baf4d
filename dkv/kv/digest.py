"""What a replica's state hashes to: the sum of the hashes of its parts, so that order and path do not matter.

Every part (a row with its key behind it, a group of answered ids, the clock) is hashed over its MessagePack bytes,
whose shapes differ, so no part can stand for another. Sums add and subtract, which makes the digest incremental.

Rows, one for each set, have XXH3: it is to find flipped bits and nodes that went apart, not to withstand anybody, and
takes a fifth of BLAKE2b's time.
"""

from __future__ import annotations

from hashlib import blake2b
from typing import Final

from xxhash import xxh3_128_digest

DIGEST_BYTES: Final = 16
MODULUS: Final = 1 << (8 * DIGEST_BYTES)


def hash_bytes(data: bytes) -> bytes:
    """128 bits of BLAKE2b."""
    return blake2b(data, digest_size=DIGEST_BYTES).digest()


hash_row_bytes: Final = xxh3_128_digest
"""128 bits of XXH3."""

number: Final = int.from_bytes
"""What a hash adds to the sum."""


def hash_part(data: bytes) -> int:
    """What a part of these bytes adds to the sum."""
    return number(hash_bytes(data))


def digest_hex(total: int) -> str:
    """The sum of all parts → 32 hexadecimal digits."""
    return f"{total % MODULUS:032x}"


_GAP: Final = bytes(4)
_LANE_BITS: Final = 8 * (DIGEST_BYTES + len(_GAP))


def sum_of(hashes: list[bytes]) -> int:
    """What they add together, in a fraction of the time that a number for each would take.

    They are read as one long number, with a gap before each for the carries, whose halves are added until one is left.
    """
    total, lanes = number(_GAP.join(hashes)), len(hashes)
    while lanes > 1:
        lanes = (lanes + 1) // 2
        bits = lanes * _LANE_BITS
        total = (total >> bits) + (total & ((1 << bits) - 1))
    return total
