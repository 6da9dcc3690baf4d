"""Episodes on the fake system, in virtual time."""

import asyncio

import pytest
from dkv_harness.chaos import liveness
from dkv_harness.chaos.coverage import Coverage, Scope, covered_by
from dkv_harness.chaos.episodes import service
from dkv_harness.chaos.episodes.story import LINES_MAX, States, Story
from dkv_harness.chaos.shrink import Outcome, Shrinker
from dkv_harness.chaos.triage import Known
from dkv_harness.experiment import checks
from dkv_harness.faults.plan import plan
from dkv_harness.faults.plan.drawing import draw
from dkv_harness.faults.plan.step_drawing import ISOLATION, PORTABLE, draw_episodes, interruptions
from dkv_harness.faults.plan.steps import Activity, Episodes, NodeFault, Obstacle, Step
from dkv_harness.report import files as reports
from dkv_harness.report import summary
from dkv_harness.report.recording import FILES, parse

from tests.harness.chaos.runs import executed

ISOLATED_LEADER = Episodes(kinds=PORTABLE, steps=(Step(number=1, episode=1, choice=0.99),), is_timed=False)


def planned(episodes, duration_s=30):
    options = {"seed": 1, "nodes": 3, "kinds": (), "workload": "register", "clients": 1, "rate": 1, "system": "fake"}
    drawn, operations = plan.with_clients(draw(duration_s=duration_s, **options), ())
    return plan.with_episodes(drawn, episodes), operations


def liveness_of(verdict):
    return next(check for check in verdict.checks if check.name == liveness.NAME)


def without_failover(system):
    elect = system._elect
    system._elect = lambda: None if system.cuts or system.shapes else elect()
    return system.target()


def overloaded(system):
    survey = system.survey

    async def slow_survey(**options):
        await asyncio.sleep(30 if system.shapes else 0)
        return await survey(**options)

    system.survey = slow_survey
    return without_failover(system)


def test_a_healthy_system_passes_and_the_summary_counts_its_steps(tmp_path):
    verdict = executed(tmp_path, planned(draw_episodes(1, PORTABLE, 30)))
    assert verdict.validity == "valid"
    assert 30 <= verdict.statistics["elapsed_s"] < 40
    coverage = Coverage(Scope(interruptions=[*interruptions(PORTABLE), ("join", "crash")]), covered_by(verdict))
    rows = dict(coverage.episode_rows())
    assert f"steps {verdict.statistics['last_step']}, checks skipped 0" in rows["episodes"]
    assert rows["election interrupted by"].startswith("cut links")
    assert "join: never interrupted by crash" in coverage.left_out_of_episodes()
    assert sum(coverage.total.faults.values()) == sum(verdict.statistics["faults"].values())


def ignoring_faults(system):
    async def do_nothing(*_, **__):
        pass

    target = system.target()
    system.set_links = system.set_disk = system.kill = system.pause = do_nothing
    target.hooks.clock = target.hooks.points = do_nothing
    return target


@pytest.mark.parametrize(
    "fields",
    [
        *({"faults": (fault,)} for fault in NodeFault),
        *({"activity": Activity.REQUESTS, "obstacle": obstacle, "at": "AppendEntries"} for obstacle in Obstacle),
    ],
)
def test_the_verdict_is_undecided_if_the_injected_faults_had_no_effect(tmp_path, fields):
    pair = planned(Episodes(kinds=PORTABLE, steps=(Step(number=1, episode=1, **fields),), is_timed=False), 2)
    assert all(covered_by(executed(tmp_path / "sound", pair)).faults.values())
    verdict = executed(tmp_path / "ignored", pair, target=ignoring_faults)
    assert set(covered_by(verdict).faults.values()) == {0}
    assert [check.name for check in verdict.checks if check.validity != "valid"] == [checks.HARM]


def test_a_majority_that_serves_only_after_the_fault_is_healed_violates_liveness(tmp_path):
    verdict = executed(tmp_path, planned(ISOLATED_LEADER), target=without_failover)
    assert liveness_of(verdict).validity == "invalid"
    assert "did not serve a read within 20 s" in verdict.sentence
    reports.write(tmp_path)
    steps = (tmp_path / reports.TEXT).read_text().partition("STEPS\n")[2].partition("\n\n")[0]
    assert "step 1 isolated n1; now n2, n3 must serve" in steps
    assert steps.count("voters n1, n2, n3") == 3


@pytest.mark.parametrize("choice", [0, 0.5, 0.99])
def test_a_step_can_aim_its_fault_at_the_leader(tmp_path, choice):
    steps = (Step(number=1, episode=1, choice=choice, keeps_leader=False),)
    verdict = executed(tmp_path, planned(Episodes(kinds=PORTABLE, steps=steps, is_timed=False)))
    assert covered_by(verdict).faults == {"isolate-leader": 1}


def test_the_keep_going_option_continues_with_the_next_episode_after_a_violation(tmp_path):
    steps = (*ISOLATED_LEADER.steps, Step(number=2, episode=2, keeps_leader=True))
    episodes = Episodes(kinds=PORTABLE, steps=steps, is_timed=False)
    verdict = executed(tmp_path, planned(episodes), target=without_failover, keep_going=True)
    assert [check.name for check in verdict.checks if check.validity == "invalid"] == [liveness.NAME]
    assert covered_by(verdict).episodes["majorities that served"] == 1


def test_a_known_failure_pattern_written_for_version_0_13_matches_the_current_message(tmp_path):
    check = liveness_of(executed(tmp_path, planned(ISOLATED_LEADER), target=without_failover))
    pattern = r"did not serve a write and a read within 20 s, although only n\d had a fault"
    assert Known(name="old", checks=(liveness.NAME,), sentence=pattern).covers(check)


def test_an_overloaded_machine_skips_the_check_and_leaves_the_run_undecided(tmp_path):
    verdict = executed(tmp_path, planned(ISOLATED_LEADER), target=overloaded)
    assert covered_by(verdict).skipped_checks == {service.UNRESPONSIVE: 1}
    assert liveness_of(verdict).validity == "unknown"


@pytest.mark.slow
def test_shrinking_a_failed_plan_keeps_only_the_step_that_causes_the_failure(tmp_path):
    harmless = {"faults": (NodeFault.PAUSED,)}
    steps = [Step(number=number, episode=(number + 2) // 3, **harmless) for number in range(1, 7)]
    steps[4] = Step(number=5, episode=2, choice=0.99)
    paths = (tmp_path / str(number) for number in range(100))

    def trial(pair, _):
        return Outcome(executed(next(paths), pair, target=without_failover).validity == "invalid")

    best = Shrinker(trial, 1, lambda _: None).shrink(planned(Episodes(kinds=PORTABLE, steps=tuple(steps))))
    assert [step.number for step in best.pair[0].episodes.steps] == [5]


def crashing_after(time_s):
    def target(system):
        asyncio.get_running_loop().call_later(time_s, system.wrong.append, "n2 ended with exit code 70")
        return system.target()

    return target


@pytest.mark.parametrize("keep_going", [False, True])
def test_the_step_log_shows_a_crash_at_its_time_with_the_states_of_the_nodes(tmp_path, keep_going):
    pair = planned(draw_episodes(1, ISOLATION, 10), 10)
    lines = summary.steps(executed(tmp_path, pair, target=crashing_after(3), keep_going=keep_going))
    (place,) = (place for place, line in enumerate(lines) if "VIOLATION: crashes: n2 ended with exit code 70" in line)
    assert float(lines[place].split()[0]) == pytest.approx(3, abs=1)
    assert [line.split()[0] for line in lines[place + 1 : place + 4]] == ["n1", "n2", "n3"]
    assert any("must serve" in line for line in lines[place:]) == keep_going
    assert lines[place] in (tmp_path / "episodes.txt").read_text()


def test_the_step_log_shows_each_of_two_crashes_at_its_own_time(tmp_path):
    def target(system):
        asyncio.get_running_loop().call_later(7, system.wrong.append, "n1 ended with exit code 70")
        return crashing_after(3)(system)

    pair = planned(draw_episodes(1, ISOLATION, 10), 10)
    lines = summary.steps(executed(tmp_path, pair, target=target, keep_going=True))
    times_s = {line.split(": ")[-1][:2]: float(line.split()[0]) for line in lines if "VIOLATION: crashes" in line}
    assert times_s == pytest.approx({"n2": 3, "n1": 7}, abs=1)


def test_the_step_log_shows_violations_found_in_the_operation_history(tmp_path):
    verdict = executed(tmp_path, planned(draw_episodes(1, PORTABLE, 20), 20), ["lost write"])
    violated = [check.name for check in verdict.checks if check.validity == "invalid"]
    assert violated
    assert {line.split(": ")[1] for line in summary.steps(verdict) if "VIOLATION" in line} == set(violated)


def test_a_long_step_log_is_truncated_but_keeps_every_violation():
    now_s = 0
    story = Story(lambda: now_s)
    story.begin(Step(number=1, episode=1))
    for _ in range(2 * LINES_MAX):
        now_s += 1
        story.say("a step")
    for time_s in (350.5, 10.5):
        story.note_violation(time_s, "wrong", States())
    lines = story.lines_since(10.5)
    assert [place for place, line in enumerate(lines) if "VIOLATION" in line] == [11, LINES_MAX + 1]
    assert lines[LINES_MAX] == lines[-1] == "…"


def test_the_report_timeline_shows_every_fault_of_a_step_with_the_affected_links(tmp_path):
    step = Step(
        number=1,
        episode=1,
        activity=Activity.REQUESTS,
        obstacle=Obstacle.DELAY,
        keeps_leader=False,
        faults=(NodeFault.LATE,),
    )
    executed(tmp_path, planned(Episodes(kinds=PORTABLE, steps=(step,), is_timed=False), 2))
    files = {name: (tmp_path / name).read_bytes() for name in FILES if (tmp_path / name).exists()}
    assert [(band.kind, len(band.links), band.fired) for band in parse(str(tmp_path), files).faults] == [
        ("delay", 6, True),
        ("isolate-leader", 6, True),
        ("late-entries", 2, True),
        ("isolate-leader", 4, True),
        ("clock-rate", 0, True),
    ]
