"""Backups in whole runs of the fake system, in virtual time."""

import asyncio
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

import pytest
from dkv_harness.chaos.backups import backups_for, moments
from dkv_harness.history.records import Validity, Verdict
from dkv_harness.interfaces import NotApplied, Unrestorable

from tests.harness.chaos.runs import executed, planned
from tests.harness.fake_system import FakeSystem


class FakeBackups:
    """Backups of the fake system's log, with one ``bug`` or none."""

    def __init__(self, system: FakeSystem, bug: str) -> None:
        self._system, self._bug, self.client = system, bug, system.client
        self._files: dict[Path, dict[str, str]] = {}

    async def take(self, node: str, file: Path) -> None:
        if self._bug == "refuses":
            raise NotApplied("not today")
        log = self._system.log
        state = {entry.key: entry.value for entry in (log[:-20] if self._bug == "stale" else log)}
        if self._bug == "torn":
            await asyncio.sleep(1.0)
            state[log[-1].key] = log[-1].value
        self._files[file] = {key: value for key, value in state.items() if value is not None}

    async def restored(self, file: Path, examine: None) -> Mapping[str, str]:
        if self._bug == "damaged":
            raise Unrestorable("its checksum is wrong")
        return self._files[file]


def judged(path: Path, bug: str, workload: str = "register", faults: str = "") -> Verdict:
    pair = planned(1, faults, workload)
    return executed(
        path, pair, backups=3, target=lambda system: replace(system.target(), backups=FakeBackups(system, bug))
    )


@pytest.mark.slow
@pytest.mark.parametrize("workload", ["register", "append"])
def test_a_run_with_correct_backups_is_valid(tmp_path: Path, workload: str) -> None:
    verdict = judged(tmp_path, "", workload, "kill,partition")
    assert verdict.validity is Validity.VALID, verdict.sentence
    (check,) = (check for check in verdict.checks if check.name == "backups")
    assert [each["writes_before"] > 0 for each in check.detail["restored"]] == [True] * 3


@pytest.mark.slow
@pytest.mark.parametrize("workload", ["register", "append"])
@pytest.mark.parametrize(
    ("bug", "words"), [("stale", "before it began"), ("torn", "is not one state"), ("damaged", "checksum is wrong")]
)
def test_a_run_with_incorrect_backups_is_invalid(tmp_path: Path, workload: str, bug: str, words: str) -> None:
    verdict = judged(tmp_path, bug, workload)
    assert verdict.validity is Validity.INVALID
    assert words in verdict.sentence


@pytest.mark.slow
def test_a_run_without_any_backup_reports_that_and_omits_the_backup_check(tmp_path: Path) -> None:
    verdict = judged(tmp_path, "refuses")
    assert "0 of 3 were taken" in verdict.sentence
    assert "not today" in verdict.sentence
    assert "backups" not in [check.name for check in verdict.checks]


@pytest.mark.parametrize("seed", range(5))
def test_backups_are_scheduled_to_start_while_a_fault_is_active(seed: int) -> None:
    plan, _ = planned(seed, "all", duration_s=60.0, rate=1.0)
    times = moments(plan, backups_for(plan.duration_s))
    assert times == sorted(times) == moments(plan, 3)
    assert all(any(fault.start_s <= time_s <= fault.end_s for fault in plan.faults) for time_s in times)
