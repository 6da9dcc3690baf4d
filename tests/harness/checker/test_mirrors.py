"""Which snapshots of a mirror show whole batches."""

from __future__ import annotations

import pytest
from dkv_harness.checker.mirrors import FOLDERS, Snapshots, batch_of, torn
from dkv_harness.history.records import Validity

A, B = FOLDERS


def after(*writes: dict[str, str | None]) -> dict[str, str]:
    merged = {key: value for each in writes for key, value in each.items()}
    return {key: value for key, value in merged.items() if value is not None}


@pytest.mark.parametrize(
    ("writes", "found"),
    [
        ({}, ""),
        (batch_of(2, [A]), ""),
        ({f"{A}0": "2"}, "89 keys of batch 1 and 1 key of batch 2"),
        ({f"{A}0": None}, f"batch 1, but without {A}0"),
        ({f"{A}9": "1"}, f"batch 1, but with {A}9"),
        (dict.fromkeys(batch_of(1, [A])), "no key"),
        (dict.fromkeys(batch_of(1, [A]), "x"), "the value 'x', which no batch wrote"),
    ],
)
def test_a_mirrored_folder_is_reported_as_inconsistent_unless_it_shows_one_whole_batch(
    writes: dict[str, str | None], found: str
) -> None:
    assert torn(after(batch_of(1, FOLDERS), writes), [A]) == found


@pytest.mark.parametrize(("is_sharded", "validity"), [(True, Validity.VALID), (False, Validity.INVALID)])
def test_folders_showing_different_batches_are_valid_only_in_a_sharded_cluster(
    is_sharded: bool, validity: Validity
) -> None:
    snapshots = Snapshots(is_sharded=is_sharded)
    snapshots.judge("mirror 1", after(batch_of(1, [A]), batch_of(2, [B])), 1.0)
    snapshots.judge("mirror 1", after(batch_of(2, FOLDERS)), 2.0)
    assert snapshots.check().validity is validity
