"""Crashes become checks, rows and the one that is to blame."""

import pytest
from dkv_harness.chaos.sweep.findings import (
    BACK,
    FSYNC,
    REACHED,
    Crash,
    End,
    Finding,
    agenda,
    checks,
    chosen,
    culprit,
    left_out,
    line,
    named,
    rows,
)
from dkv_harness.errors import UsageError
from dkv_harness.faults.kinds.power import POINTS
from dkv_harness.history.records import Check, Validity

from dkv.faults.points import POINTS as NODES_OWN

GOOD = Finding(
    number=1,
    crash=named("fsync@1/leader/kill"),
    began_s=0.0,
    ended_s=3.0,
    end=End.BACK,
    node="n1",
    died_s=0.1,
    back_s=2.0,
)
MISSED = Finding(
    number=2,
    crash=named("fsync@2/follower/kill"),
    began_s=3.0,
    ended_s=9.0,
    end=End.NOT_REACHED,
    node="n2",
    why="no fsync",
)
STUCK = Finding(
    number=3,
    crash=named("send.after@1/leader/power"),
    began_s=9.0,
    ended_s=30.0,
    end=End.NOT_BACK,
    node="n3",
    died_s=0.2,
    why="it slept",
)


def judged(findings: list[Finding], planned: int) -> dict[str, Check]:
    return {check.name: check for check in checks(findings, planned)}


def test_a_sweep_whose_crashes_all_recovered_is_valid() -> None:
    assert {check.validity for check in checks([GOOD], 1)} == {Validity.VALID}


def test_the_verdict_is_undecided_if_a_planned_crash_did_not_happen() -> None:
    missed = judged([GOOD, MISSED], 2)[REACHED]
    assert (missed.validity, missed.sentence) == (Validity.UNKNOWN, "fsync@2/follower/kill: no fsync")
    undone = judged([GOOD], 3)[REACHED]
    assert (undone.validity, undone.sentence) == (Validity.UNKNOWN, "2 were not begun")


def test_a_node_that_does_not_recover_from_its_crash_is_a_violation() -> None:
    stuck = judged([GOOD, STUCK], 2)
    assert (stuck[BACK].validity, stuck[REACHED].validity) == (Validity.INVALID, Validity.VALID)
    assert "it slept" in stuck[BACK].sentence


def test_a_violation_is_attributed_to_a_crash_by_key_or_time() -> None:
    def blamed(**where: object) -> Finding | None:
        return culprit(Check(name="x", validity=Validity.INVALID, **where), [GOOD, MISSED, STUCK])  # type: ignore[arg-type]

    assert blamed(key="crash1.3", time_s=20.0) is GOOD, "the key knows better than the time"
    assert blamed(time_s=4.0) is MISSED
    assert blamed(key="healed", time_s=4.0) is MISSED
    assert blamed() is STUCK
    assert culprit(Check(name="x", validity=Validity.INVALID), []) is None


def test_the_results_table_has_one_row_per_crash_point() -> None:
    fsyncs, sends = rows([GOOD, MISSED, STUCK], None)
    assert fsyncs == ("fsync 1–2", "1 of 2", "1", "0", "0", "2.0 s", "2.0 s", "not reached")
    assert sends == ("send.after", "1 of 1", "1", "0", "1", "–", "–", "not back")
    assert rows([GOOD], GOOD)[0][-1] == "invalid"


def test_each_crash_gets_one_progress_line_with_its_outcome() -> None:
    assert line(GOOD, 114) == "  1/114  fsync@1/leader/kill  n1 died after 0.10 s, back after 2.0 s"
    assert line(MISSED, 3) == "2/3  fsync@2/follower/kill  NOT REACHED: no fsync"
    assert line(STUCK, 3) == "3/3  send.after@1/leader/power  n3 died after 0.20 s  NOT BACK: it slept"


# Which crashes there are, and that each is asked for again by its name.


ROLES, HOWS = ("leader", "follower"), ("kill", "power")


def test_the_sweep_covers_every_crash_point_that_a_node_defines() -> None:
    assert {*chosen("all"), FSYNC} == set(NODES_OWN)


def test_the_sweep_plans_a_crash_for_every_possible_combination_of_point_role_and_mode() -> None:
    crashes = agenda(POINTS, 0, ROLES, HOWS)
    assert len(set(crashes)) == len(crashes)
    ways = {(point, role, how) for point in POINTS for role in ROLES for how in HOWS}
    missing = ways - {(crash.point, crash.role, crash.how) for crash in crashes}
    assert missing == {way for way in ways if way[0].startswith("snapshot.") and way[1] == "leader"}


def test_crash_points_unreachable_in_the_chosen_roles_are_listed_as_left_out() -> None:
    assert left_out(POINTS, agenda(POINTS, 0, ROLES, HOWS)) == []
    without = left_out(POINTS, agenda(POINTS, 0, ("leader",), HOWS))
    assert without == [point for point in POINTS if point.startswith("snapshot.")] != []


def test_fsync_crashes_rotate_through_roles_and_crash_modes() -> None:
    crashes = agenda((), 50, ROLES, HOWS)
    assert [crash.kill_at for crash in crashes] == list(range(1, 51))
    assert len({(crash.role, crash.how) for crash in crashes[:6]}) == 6
    assert {crash.how for crash in agenda((), 9, ROLES, ("kill",))} == {"kill"}


def test_a_crash_name_parses_back_to_the_same_crash() -> None:
    crashes = agenda(POINTS, 50, ROLES, HOWS)
    assert [named(crash.name) for crash in crashes] == crashes
    assert named("fsync@7/leader/power") == Crash("fsync", 7, "leader", "power")


@pytest.mark.parametrize(
    "name",
    [
        "",
        "fsync",
        "fsync@0/leader/kill",
        "fsync@x/leader/kill",
        "fsync@1/leader",
        "fsync@1/anybody/kill",
        "fsync@1/leader/fire",
        "lunch@1/leader/kill",
        "snapshot.after_rename@1/leader/kill",
    ],
)
def test_an_invalid_crash_name_is_a_usage_error(name: str) -> None:
    with pytest.raises(UsageError):
        named(name)


def test_crash_points_are_chosen_by_name_and_an_unknown_name_is_refused() -> None:
    assert chosen("send.after, apply.before") == ("send.after", "apply.before")
    assert chosen("none") == ()
    with pytest.raises(UsageError, match=r"apply\.before"):
        chosen("lunch")
