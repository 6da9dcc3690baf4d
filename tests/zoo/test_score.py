"""Who is credited with a violation, and how a score goes on."""

from __future__ import annotations

from contextlib import ExitStack
from pathlib import Path

import msgspec
import pytest
from dkv_harness.experiment.files import VERDICT
from dkv_harness.history.records import Check, Validity, Verdict

from tests.zoo import suspects
from tests.zoo.assorted import ASSORTED
from tests.zoo.effects import EFFECTS, Effects, Recorder
from tests.zoo.mutants import MUTANTS, SCORED
from tests.zoo.score import Exit, Scorer
from tests.zoo.score_sheet import NOBODY, Sheet, Violation

A, B, C, *_ = ASSORTED


def violated(key: str | None) -> Check:
    return Check(name="linearizable", validity=Validity.INVALID, sentence="'k1' is wrong.", key=key)


def scorer(folder: Path) -> Scorer:
    return Scorer(folder, Sheet("assorted", 1, 600, "v1", open=Violation("run", 1001, 5)), (), limit_s=0)


def write_failed_run(folder: Path, keys: list[str], effects: Effects) -> None:
    (folder / "run").mkdir()
    checks = tuple(map(violated, keys))
    verdict = Verdict(validity=Validity.INVALID, sentence="", checks=checks, assumptions=(), statistics={})
    (folder / "run" / VERDICT).write_bytes(msgspec.json.encode(verdict))
    for name, touched in effects.items():
        Recorder(folder / "run" / EFFECTS).acts(name, *touched)


@pytest.mark.parametrize("key", ["k1", None])
@pytest.mark.parametrize(
    ("effects", "culprit"),
    [
        ({A: {"k1"}, B: {"k", "k10", "j*"}}, A),
        ({A: {"k1"}, B: {"k1"}}, None),
        ({A: {"k1"}, B: {"k*"}}, None),
        ({A: {"k1"}, B: {"*"}}, None),
        ({A: {"*"}}, None),
        ({A: {"k2"}}, None),
    ],
)
def test_a_violation_is_blamed_on_a_mutant_only_if_no_other_mutant_touched_the_same_key(
    key: str | None, effects: Effects, culprit: str
) -> None:
    assert suspects.culprit(violated(key), effects) == culprit


def test_one_run_can_count_several_mutants_as_found_in_the_saved_score(tmp_path: Path) -> None:
    write_failed_run(tmp_path, ["k1", "k2"], {A: {"k1"}, B: {"k2"}, C: {"k3"}})
    assert scorer(tmp_path).work(replays_max=0) is Exit.OUT_OF_TIME
    sheet = scorer(tmp_path).sheet
    assert set(ASSORTED) - set(sheet.left) == {A, B}
    assert "found 2 of 10 mutants so far" in sheet.document()


@pytest.mark.parametrize(("blamed", "found"), [(B, {B}), (NOBODY, set())])
def test_an_ambiguous_violation_must_be_attributed_to_a_mutant_manually(
    tmp_path: Path, blamed: str, found: set[str]
) -> None:
    write_failed_run(tmp_path, ["k1"], {A: {"k1"}, B: {"k1"}})
    assert scorer(tmp_path).work(replays_max=0) is Exit.NEEDS_BLAME
    with pytest.raises(SystemExit, match="did not act"):
        scorer(tmp_path).blame([C])
    scorer(tmp_path).blame([blamed])
    sheet = scorer(tmp_path).sheet
    assert sheet.open is None
    assert set(ASSORTED) - set(sheet.left) == found


def test_a_mutant_is_matched_to_the_failed_check_on_the_key_that_it_touched() -> None:
    checks = [violated("k1"), violated("k2")]
    effects = {A: {"k2"}, B: {"k1"}}
    assert [suspects.likeliest_check(name, checks, effects).key for name in (A, B, NOBODY)] == ["k2", "k1", "k1"]


@pytest.mark.plain
def test_all_scored_mutants_can_be_applied_together_in_one_node() -> None:
    assert not SCORED.keys() & MUTANTS.keys()
    with ExitStack() as stack:
        for mutant in SCORED.values():
            stack.enter_context(mutant.applied())
        for name, mutant in SCORED.items():
            (patch,) = mutant.patches
            assert repr(name) in getattr(patch.owner, patch.name).edited_source
