"""What a replica's state hashes to: the sum of the hashes of its parts, so that order and path do not matter.

Every part (a row with its key behind it, a group of answered ids, the clock) is hashed over its MessagePack bytes,
whose shapes differ, so no part can stand for another. Sums add and subtract, which makes the digest incremental.

Rows, one for each set, have XXH3: it is to find flipped bits and nodes that went apart, not to withstand anybody, and
takes a fifth of BLAKE2b's time.
"""

from __future__ import annotations

from collections.abc import Iterable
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


def sum_of(hashes: Iterable[bytes]) -> int:
    """What they add together."""
    return sum(map(number, hashes))
