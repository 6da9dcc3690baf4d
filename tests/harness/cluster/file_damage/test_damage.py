"""The choice of a damage, what it does to real files, and what the events of a node's output come to."""

import json
import random
from collections import Counter
from pathlib import Path

import pytest
from dkv_harness.cluster.file_damage import damage_log, data_files
from dkv_harness.cluster.file_damage.damage import BLOCK_BYTES, Aim, Damage, DamageKind, DataFile, choose
from dkv_harness.cluster.file_damage.damage_log import DamageLog
from dkv_harness.errors import Refused

DATA = range(5 * BLOCK_BYTES + 10, 5 * BLOCK_BYTES + 200)
FILES = [
    DataFile("log", 100 * BLOCK_BYTES, 40, (DATA,)),
    DataFile("old", 100, 30, (range(100),)),
    DataFile("zeros", BLOCK_BYTES, 20, ()),
    DataFile("empty", 0, 10, ()),
]
CONTENTS = {
    "log": bytes(BLOCK_BYTES) + b"\1\2" * 3000 + bytes(3 * BLOCK_BYTES),
    "deep/er/state": b"x",
    "zeros": bytes(10),
    "empty": b"",
    "set-aside-n1.ab/log": b"kept",
}


def drawn(aim: Aim, count: int = 300) -> list[Damage]:
    return [choose(FILES, aim, random.Random(seed)) for seed in range(count)]


def test_the_chosen_damage_depends_on_the_seed_but_not_on_the_file_order() -> None:
    assert drawn(Aim()) == [choose(FILES[::-1], Aim(), random.Random(seed)) for seed in range(300)]
    assert {damage.kind for damage in drawn(Aim())} == set(DamageKind)


def test_damage_hits_recent_files_most_often_and_every_file_sometimes() -> None:
    hits = Counter(damage.file.name for damage in drawn(Aim(DamageKind.LOSE_FILE), 2000))
    assert [name for name, _ in hits.most_common()] == ["log", "old", "zeros", "empty"]


def test_injected_damage_hits_real_data_rather_than_preallocated_zeros() -> None:
    assert all(damage.offset in DATA for damage in drawn(Aim(DamageKind.FLIP_BIT, "log")))
    assert {damage.offset for damage in drawn(Aim(DamageKind.CUT_FILE, "log"))} - {*DATA} == {0}
    blocks = drawn(Aim(DamageKind.ZERO_BLOCK, "log"))
    assert {(damage.offset, len(damage.data)) for damage in blocks} == {(5 * BLOCK_BYTES, BLOCK_BYTES)}
    assert {any(damage.data) for damage in blocks} == {False, True}


def test_damage_at_a_given_offset_is_applied_to_a_file_large_enough_for_that_offset() -> None:
    found = {(damage.file.name, damage.kind, damage.offset) for damage in drawn(Aim(offset=BLOCK_BYTES + 7))}
    assert found == {
        ("log", DamageKind.FLIP_BIT, BLOCK_BYTES + 7),
        ("log", DamageKind.CUT_FILE, BLOCK_BYTES + 7),
        ("log", DamageKind.ZERO_BLOCK, BLOCK_BYTES),
    }


@pytest.mark.parametrize(
    ("files", "aim", "why"),
    [
        ([], Aim(), "has no files"),
        (FILES, Aim(file="../log"), "no file ../log: there are empty, log, old, zeros"),
        (FILES, Aim(file="old", offset=100), "old has 100 bytes, and no byte 100"),
        (FILES, Aim(offset=10**9), "log, its largest file, has 409600 bytes"),
        (FILES, Aim(DamageKind.FLIP_BIT, "empty"), "empty has 0 bytes"),
        (FILES, Aim(DamageKind.LOSE_FILE, offset=1), "affects the whole file"),
    ],
)
def test_injecting_damage_is_refused_if_no_file_is_suitable(files: list[DataFile], aim: Aim, why: str) -> None:
    with pytest.raises(Refused, match=why):
        choose(files, aim, random.Random(0))


def laid_out(directory: Path) -> Path:
    for name, data in CONTENTS.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_bytes(data)
    return directory


@pytest.mark.parametrize("kind", DamageKind)
@pytest.mark.slow
def test_the_corrupt_command_makes_exactly_the_reported_change_to_a_single_file(
    tmp_path: Path, kind: DamageKind
) -> None:
    for seed in range(40):
        damage = data_files.corrupt(laid_out(tmp_path), Aim(kind), random.Random(seed), data_files.SET_ASIDE)
        now = {name: (tmp_path / name).read_bytes() for name in CONTENTS if (tmp_path / name).exists()}
        name, at = damage.file.name, damage.offset
        assert [each for each in CONTENTS if now.get(each) != CONTENTS[each]] == [name]
        assert name in damage.sentence
        assert not name.startswith("set-aside-")
        was = CONTENTS[name]
        if kind is DamageKind.FLIP_BIT:
            assert int.from_bytes(was, "little") ^ int.from_bytes(now[name], "little") == 1 << 8 * at + damage.bit
        elif kind is DamageKind.ZERO_BLOCK:
            assert (now[name], len(now[name])) == (was[:at] + damage.data + was[at + BLOCK_BYTES :], len(was))
        else:
            assert now.get(name) == (was[:at] if kind is DamageKind.CUT_FILE else None)


def test_a_file_scan_finds_the_data_extents_and_follows_no_symlink(tmp_path: Path) -> None:
    data, outside = laid_out(tmp_path / "data"), laid_out(tmp_path / "outside")
    (data / "folder").symlink_to(outside)
    (data / "file").symlink_to(outside / "log")
    assert {file.name: file.extents for file in data_files.scan(data, data_files.SET_ASIDE)} == {
        "log": (range(BLOCK_BYTES, 2 * BLOCK_BYTES), range(2 * BLOCK_BYTES, BLOCK_BYTES + 6000)),
        "deep/er/state": (range(1),),
        "zeros": (),
        "empty": (),
    }


@pytest.mark.parametrize(
    ("events", "is_pending", "uncaused"),
    [
        ("ready ready", False, 0),
        ("ready corrupted", True, 0),
        ("ready corrupted ready", False, 0),
        ("ready corrupted ready damaged", True, 0),
        ("ready corrupted damaged damaged fault_port ready", False, 0),
        ("ready damaged ready", False, 1),
        ("ready corrupted damaged ready damaged", True, 1),
    ],
)
def test_damage_reported_by_a_node_is_flagged_if_no_corruption_was_injected_before(
    events: str, is_pending: bool, uncaused: int
) -> None:
    lines = ["no JSON", "[]", *(json.dumps({"event": event, "what": "a bad block"}) for event in events.split())]
    assert damage_log.parse("\n".join(lines)) == DamageLog(is_pending, ("a bad block",) * uncaused)
