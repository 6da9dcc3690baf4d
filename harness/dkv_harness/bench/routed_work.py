"""Builds the requests that a ``RoutedLoad`` sends in the sharding benchmark. No I/O."""

import random
from dataclasses import replace

from dkv.slots import SLOTS, slot_of
from dkv_harness.bench.traffic import key
from dkv_harness.generators.dialects import DkvDialect
from dkv_harness.generators.routed_load import Work
from dkv_harness.workloads.zipf import Zipf

KEYS = 100 * SLOTS
VALUE = "v" * 16
BATCH = 100
DRAWN = 200_000
"""The number of random set requests that are generated in advance. The sequence then repeats."""


def sets(rng: random.Random, zipf_exponent: float = 0.0) -> Work:
    each = [(slot_of(name), DkvDialect().set(name, VALUE).encoded("dkv")) for name in map(key, range(KEYS))]
    zipf = Zipf(KEYS, zipf_exponent)
    return [each[zipf.draw(rng)] for _ in range(DRAWN)]


def batches(rng: random.Random, *, atomic: bool = True) -> Work:
    pairs = [(key(number), VALUE) for number in rng.sample(range(KEYS), KEYS)]
    chunks = (pairs[first : first + BATCH] for first in range(0, KEYS, BATCH))
    path = "/" if atomic else "/?atomic=false"
    return [(slot_of(chunk[0][0]), replace(DkvDialect().batch(chunk), path=path).encoded("dkv")) for chunk in chunks]
