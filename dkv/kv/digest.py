"""The digest of a replica's state, which is the sum of the hashes of its parts.

A sum does not depend on the order of the changes, and can be updated by adding and subtracting. The parts are each row
followed by its key, each group of idempotency ids, and the clock. Each part is hashed over its MessagePack bytes. The
three kinds have different MessagePack structures, so parts of different kinds never have the same bytes.

Rows are hashed on every write, so they use XXH3, which takes a fifth of BLAKE2b's time. The digest is meant to find
flipped bits and diverged nodes, not to withstand an attacker.
"""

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
"""Converts a hash from bytes to an integer, so that it can be added to the state's digest (a sum of hashes)."""


def hash_part(data: bytes) -> int:
    """Hash one encoded part of the state, and return the integer that it contributes to the state's digest."""
    return number(hash_bytes(data))


def digest_hex(total: int) -> str:
    """Format the state's digest, which is the sum of the hashes of its parts, as 32 hexadecimal digits."""
    return f"{total % MODULUS:032x}"


def sum_of(hashes: Iterable[bytes]) -> int:
    """The sum of these hashes as integers."""
    return sum(map(number, hashes))
