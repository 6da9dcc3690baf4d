"""Many seeds: which violations are new, what the exit code is, and what CI gets to read."""

import json
from collections.abc import Callable, Sequence
from pathlib import Path
from xml.etree import ElementTree

import pytest
from dkv_harness.chaos import seeds
from dkv_harness.chaos.coverage import Coverage, Scope
from dkv_harness.chaos.triage import Known
from dkv_harness.errors import Refused, UsageError
from dkv_harness.exits import ended
from dkv_harness.experiment import checks, figures
from dkv_harness.history.records import Check, Validity, Verdict

from tests.harness.chaos.runs import executed, planned

KNOWN = '[[known]]\nname = "bug 7"\nchecks = ["crashes"]\nsentence = "signal 11"\n'
OLD = checks.crashes(["n1 ended by signal 11"])
RUNS = {
    "valid": [checks.crashes([])],
    "known": [OLD],
    "unknown": [checks.acknowledged(0)],
    "other-sentence": [checks.crashes(["n1 logged: <a|b>\x00"])],
    "other-check": [OLD, Check(name="progress", validity=Validity.INVALID, sentence="signal 11")],
    "second-crash": [checks.crashes(["n1 ended by signal 11", "n2 logged: panic"])],
}


def series(numbers: Sequence[int], out: Path, outcome_of: Callable[[int, Path], Verdict | Refused]) -> seeds.Series:
    def attempt(seed: int) -> seeds.Attempt:
        path = out / f"seed-{seed}"
        return seeds.Attempt(seed, path, outcome_of(seed, path))

    return seeds.of_seeds(numbers, attempt, Coverage(Scope()))


@pytest.mark.parametrize(
    ("runs", "results", "code"),
    [
        ("valid known", "valid known", 0),
        ("known unknown", "known unknown", 2),
        ("unknown trouble valid", "unknown trouble valid", 3),
        ("trouble other-sentence valid", "trouble new valid", 1),
        ("other-check second-crash", "new new", 1),
        ("trouble trouble trouble valid", "trouble trouble trouble", 3),
    ],
)
def test_the_result_of_each_seed_appears_in_the_exit_code_junit_file_and_summary(
    runs: str, results: str, code: int, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    names, expected = runs.split(), results.split()

    def verdict_of(seed: int, run: Path) -> Verdict | Refused:
        if names[seed] == "trouble":
            return Refused("no ports")
        run.mkdir()
        (run / "report.txt").write_text(f"seed\n<{seed}>\n")
        return checks.verdict(RUNS[names[seed]], [], figures.figures({}, {}, 5.0, [], []))

    (known := tmp_path / "known.toml").write_text(KNOWN)
    assert seeds.run_all(series(range(len(names)), tmp_path, verdict_of), known, tmp_path, as_json=False) == code
    out = capsys.readouterr().out
    assert out.endswith("\nPASSED\n") == ("\nFAILED\n" not in out) == (code == 0)
    assert [json.loads(line)["result"] for line in (tmp_path / "seeds.jsonl").read_text().splitlines()] == expected
    suite = ElementTree.parse(tmp_path / "junit.xml").getroot()
    assert [int(suite.attrib[name]) for name in ("failures", "skipped")] == [*map(expected.count, ("new", "known"))]
    assert [failure.text for failure in suite.iter("failure")] == [
        f"seed\n<{seed}>" for seed, result in enumerate(expected) if result == "new"
    ]
    times_s = [0.0 if result == "trouble" else 5.0 for result in expected]
    assert [float(case.attrib["time"]) for case in suite.iter("testcase")] == times_s
    assert float(suite.attrib["time"]) == sum(times_s)
    summary = (tmp_path / "summary.md").read_text()
    assert [f"| {seed} | {result} |" in summary for seed, result in enumerate(expected)] == [
        result != "valid" for result in expected
    ]


@pytest.mark.parametrize("text", ["[[known", KNOWN.replace("signal", "("), KNOWN.replace("sentence", "sentense")])
def test_a_malformed_file_of_known_violations_is_a_usage_error(text: str, tmp_path: Path) -> None:
    (known := tmp_path / "known.toml").write_text(text)
    with pytest.raises(UsageError, match="cannot be read"):
        seeds.load_known(known)


def test_ctrl_c_reports_the_seeds_that_were_already_judged(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    def verdict_of(seed: int, run: Path) -> Verdict:
        if seed == 2:
            raise KeyboardInterrupt
        return checks.verdict(RUNS["valid"], [], figures.figures({}, {}, 5.0, [], []))

    with pytest.raises(SystemExit) as end:
        ended(
            lambda as_json: seeds.run_all(series([1, 2, 3], tmp_path, verdict_of), None, tmp_path, as_json=as_json),
            False,
        )
    out, err = capsys.readouterr()
    assert end.value.code == 130
    assert "1 of 3 seeds: 1 valid." in out
    assert "PASSED" not in out
    assert "unfinished work was not judged" in err


def test_known_violation_patterns_from_earlier_releases_still_match_a_stale_read(tmp_path: Path) -> None:
    verdict = executed(tmp_path / "run", planned(2, "kill"), ["lost write"])
    [check] = [check for check in verdict.checks if check.name == "linearizability"]

    def is_known_by(sentence: str) -> bool:
        return Known("stale reads", ("linearizability",), sentence).covers(check)

    assert is_known_by(r"although v\d+ had been acknowledged"), check.sentence
    assert is_known_by(r"although the newer value v\d+ had been acknowledged"), check.sentence
    assert not is_known_by("although nobody ever wrote it")
