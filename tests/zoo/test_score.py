"""Who is credited with a violation, and how a score goes on."""

from contextlib import ExitStack
from pathlib import Path

import msgspec
import pytest
from dkv_harness.experiment.files import VERDICT
from dkv_harness.history.records import Check, Validity, Verdict

from dkv.client import AsyncClient
from dkv.kv.state_machine import KeyValue
from tests.zoo import effects, score, suspects
from tests.zoo.assorted import ASSORTED
from tests.zoo.effects import EFFECTS, REPEAT_S, Effects, Recorder, before, recording
from tests.zoo.mutants import MUTANTS, SCORED, SETS
from tests.zoo.score import Exit, Scorer
from tests.zoo.score_sheet import NOBODY, Sheet, Violation

A, B, C, *_ = ASSORTED
OF_CLIENT = recording(
    "client-adds-one",
    "The asyncio client ignores the amount of an increment.",
    AsyncClient,
    "incr",
    before("answer = ", "by = int(ACTS(key))"),
)
OF_NODE = recording(
    "node-drops-ttls",
    "A key expires at once.",
    KeyValue,
    "_set",
    ("clock_ms + command.ttl_ms", "clock_ms + ACTS(command.key)"),
)
MIXED = {mutant.name: mutant for mutant in (OF_CLIENT, OF_NODE)}
STARTUP = f"""
import runpy
from tests.zoo import mutants, test_score

mutants.SCORED.update(test_score.MIXED)
runpy.run_path({str(score.STARTUP / "sitecustomize.py")!r})
"""


def violated(key: str | None) -> Check:
    return Check(name="linearizable", validity=Validity.INVALID, sentence="'k1' is wrong.", key=key)


def scorer(folder: Path) -> Scorer:
    return Scorer(folder, Sheet("assorted", 1, 600, "v1", open=Violation("run", 1001, 5)), (), limit_s=0)


def write_failed_run(folder: Path, keys: list[str], acted: Effects) -> None:
    (folder / "run").mkdir()
    checks = tuple(map(violated, keys))
    verdict = Verdict(validity=Validity.INVALID, sentence="", checks=checks, assumptions=(), statistics={})
    (folder / "run" / VERDICT).write_bytes(msgspec.json.encode(verdict))
    for name, touched in acted.items():
        Recorder(folder / "run" / EFFECTS).acts(name, *touched)


@pytest.mark.parametrize("key", ["k1", None])
@pytest.mark.parametrize(
    ("acted", "culprit"),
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
    key: str | None, acted: Effects, culprit: str
) -> None:
    assert suspects.culprit(violated(key), acted) == culprit


@pytest.mark.parametrize(
    ("acted", "culprit"),
    [
        ({A: {"script-1/lock"}, B: {"script-10/lock"}}, A),
        ({A: {"script-1/watched/*"}}, A),
        ({A: {"script-1/lock"}, B: {"script-1/watched/*"}}, None),
        ({A: {"script-1/lock"}, B: {"*"}}, None),
    ],
)
def test_a_violation_that_names_only_a_folder_is_about_all_its_keys(acted: Effects, culprit: str) -> None:
    assert suspects.culprit(violated("script-1/"), acted) == culprit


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
    acted = {A: {"k2"}, B: {"k1"}}
    assert [suspects.likeliest_check(name, checks, acted).key for name in (A, B, NOBODY)] == ["k2", "k1", "k1"]


def test_a_mutant_that_outlives_a_run_is_recorded_in_the_next_one(tmp_path: Path) -> None:
    path = tmp_path / EFFECTS
    recorder = Recorder(path, iter([0.0, 0.0, REPEAT_S]).__next__)
    recorder.acts(A, "k1")
    recorder.acts(A, "k1")
    assert len(path.read_text().splitlines()) == 1
    path.write_text("")
    recorder.acts(A, "k1")
    assert effects.read(path) == {A: {"k1"}}


@pytest.mark.slow
@pytest.mark.plain
@pytest.mark.timeout(400)
@pytest.mark.breaks_connections
def test_a_set_with_mutants_of_the_node_and_of_a_client_is_scored(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each is found within seconds, which ends its run. With this seed, the script that increments is the first."""
    (tmp_path / "sitecustomize.py").write_text(STARTUP)
    monkeypatch.setattr(score, "STARTUP", tmp_path)
    monkeypatch.setitem(SETS, "mixed", MIXED)
    for name, mutant in MIXED.items():
        monkeypatch.setitem(SCORED, name, mutant)
    options = ["--nodes", "1", "--workload", "owners", "--faults", "none", "--backups", "0"]
    mixed = Scorer(tmp_path / "score", Sheet("mixed", 2, 300, "v1"), options, limit_s=350)
    assert mixed.work(replays_max=0) is Exit.COMPLETE
    assert sorted(finding.mutant for finding in mixed.sheet.findings) == sorted(MIXED)


@pytest.mark.plain
def test_all_scored_mutants_can_be_applied_together_in_one_node() -> None:
    assert not SCORED.keys() & MUTANTS.keys()
    with ExitStack() as stack:
        for mutant in SCORED.values():
            stack.enter_context(mutant.applied())
        for name, mutant in SCORED.items():
            (patch,) = mutant.patches
            assert repr(name) in getattr(patch.owner, patch.name).edited_source
