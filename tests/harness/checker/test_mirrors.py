"""Which snapshots of a mirror show whole batches."""

import pytest
from dkv_harness.checker.mirrors import FOLDERS, batch_of, flaws, torn

A, B = FOLDERS


def after(*writes: dict[str, str | None]) -> dict[str, str]:
    merged = {key: value for each in writes for key, value in each.items()}
    return {key: value for key, value in merged.items() if value is not None}


@pytest.mark.parametrize(
    ("writes", "found"),
    [
        ({}, None),
        (batch_of(2, [A]), None),
        ({f"{A}0": "2"}, (f"{A}1", "89 keys of batch 1 and 1 key of batch 2")),
        ({f"{A}0": None}, (f"{A}0", f"batch 1, but without {A}0")),
        ({f"{A}9": "1"}, (f"{A}9", f"batch 1, but with {A}9")),
        (dict.fromkeys(batch_of(1, [A])), (f"{A}0", "no key")),
        (dict.fromkeys(batch_of(1, [A]), "x"), (f"{A}0", "the value 'x', which no batch wrote")),
    ],
)
def test_a_mirrored_folder_is_reported_as_inconsistent_unless_it_shows_one_whole_batch(
    writes: dict[str, str | None], found: tuple[str, str] | None
) -> None:
    assert torn(after(batch_of(1, FOLDERS), writes), [A]) == found


@pytest.mark.parametrize(("is_sharded", "keys"), [(True, []), (False, [f"{A}0"])])
def test_folders_showing_different_batches_are_valid_only_in_a_sharded_cluster(
    is_sharded: bool, keys: list[str]
) -> None:
    snapshot = after(batch_of(1, [A]), batch_of(2, [B]))
    assert [key for key, _ in flaws("mirror 1", snapshot, is_sharded=is_sharded)] == keys
