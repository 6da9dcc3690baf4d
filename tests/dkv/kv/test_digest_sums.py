"""Hashes that are summed together come to what they do one by one."""

import random

import pytest

from dkv.kv.digest import DIGEST_BYTES, number, sum_of


@pytest.mark.parametrize("count", [0, 1, 2, 3, 7, 256, 2049])
def test_summing_hashes_in_bulk_gives_the_same_result_as_adding_them_one_by_one(count):
    rng = random.Random(count)
    for hashes in ([rng.randbytes(DIGEST_BYTES) for _ in range(count)], [b"\xff" * DIGEST_BYTES] * count):
        assert sum_of(hashes) == sum(map(number, hashes))
    assert sum_of([b"\xff" * DIGEST_BYTES] * count) == count * (2**128 - 1)
