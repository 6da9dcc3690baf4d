"""The pages of folders' sizes agree with a plain count, and add up to the quota's estimate."""

import random
from collections import Counter

import pytest

from dkv.kv import sizes
from dkv.kv.commands import Batch, Command, Op, encode_batch
from dkv.kv.state_machine import KeyValue
from dkv.kv.versions.notes import Retentions
from dkv.kv.versions.rules import Rule, Rules
from dkv.protocol.folders import folder_of
from dkv.store.quota import estimate_bytes
from dkv.store.sizes import SizesQuery, sizes_page
from tests.dkv.kv.changes import apply, put


def all_sizes(machine, prefix):
    token = ""
    while token is not None:
        page = sizes_page(machine, SizesQuery(1, prefix, token, False), [1])
        assert len(page.sizes) <= sizes.FOLDERS_MAX
        yield from page.sizes
        token = page.next


@pytest.mark.plain
@pytest.mark.parametrize("seed", range(20))
def test_small_pages_count_each_key_once_in_its_folder_and_in_order(seed, monkeypatch):
    rng = random.Random(seed)
    monkeypatch.setattr(sizes, "SIZED_NAMES_MAX", rng.randint(1, 9))
    monkeypatch.setattr(sizes, "FOLDERS_MAX", rng.randint(1, 4))
    machine = KeyValue()
    keys = set()
    for index in range(1, 300):
        key = "".join(rng.choices("a.é/:", k=rng.randint(1, 4)))
        if rng.random() < 0.3:
            keys.discard(key)
            command = Command(Op.DELETE, key)
        else:
            keys.add(key)
            command = Command(Op.SET, key, "v" * rng.randrange(50))
        machine.apply(index, encode_batch(Batch(0, [command])))
    for prefix in ("", "a", "a/", ":", "b"):
        found = list(all_sizes(machine, prefix))
        counts = Counter()
        for size in found:
            counts[size.name] += size.count
        assert counts == Counter(folder_of(key, len(prefix)) or key for key in keys if key.startswith(prefix))
        assert [size.name for size in found] == sorted(size.name for size in found)
    assert sum(size.memory_bytes for size in all_sizes(machine, "")) == estimate_bytes(machine)


@pytest.mark.parametrize(
    ("of_versions", "counts"), [(False, [1, 1, 2, 1, 2, 1]), (True, [2, 2, 4, 2, 4, 2])], ids=["keys", "versions"]
)
def test_a_page_lists_each_folder_and_each_key_outside_a_folder_once(of_versions, counts):
    machine = KeyValue()
    kept = Retentions([Rules(dict.fromkeys("abcd", Rule(60_000)))])
    for value in "12":
        commands = [put(key, value) for key in ("a", "b", "b/1", "b/2/x", "bb", "c/1", "c/2", "d")]
        apply(machine, *kept.noted(commands, "ann", 1000))
    page = sizes_page(machine, SizesQuery(1, "", "", of_versions), [1])
    assert [size.name for size in page.sizes] == ["a", "b", "b/", "bb", "c/", "d"]
    assert [size.count for size in page.sizes] == counts
