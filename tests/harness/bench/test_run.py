"""A run without processes: contenders that do as they are told, and what is kept of it."""

import asyncio
import random
from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
from dkv_harness.bench import commands, matrix, run
from dkv_harness.bench.commands import FigureGroup
from dkv_harness.bench.contenders import ONE_EACH, Contender
from dkv_harness.bench.generator_process import LoadResult
from dkv_harness.bench.progress import medians
from dkv_harness.bench.runner import Runner, in_turn
from dkv_harness.errors import HarnessError, Refused, UsageError
from dkv_harness.results import recording
from dkv_harness.results.measurements import Cell, Figure
from dkv_harness.results.recording import RunFiles
from hypothesis import given
from hypothesis import strategies as st

from tests.harness.bench import synthetic
from tests.harness.bench.fake_contenders import Fake, Scene

SET = Cell(operation="set", target="leader", connections=2)
GET = Cell(operation="get", target="follower", connections=2, level="linearizable")


@pytest.fixture
def scene(tmp_path: Path) -> Scene:
    return Scene(tmp_path)


@pytest.mark.slow
@pytest.mark.asyncio
async def test_samples_of_all_rounds_are_kept_and_warm_ups_are_not(scene: Scene) -> None:
    found = await scene.run(SET, GET, rounds=3)
    places = [(sample.system, sample.cell, sample.round) for sample in found.samples]
    assert sorted(places, key=str) == sorted(
        [(system, cell, number) for system in ("dkv", "etcd") for cell in (SET, GET) for number in (1, 2, 3)], key=str
    )
    sample = found.samples[0]
    assert (sample.rate_per_s, sample.failed) == (100.0, 1)
    assert (sample.p50_ms, sample.p99_ms, sample.max_ms) == pytest.approx((1.0, 9.0, 9.0), rel=0.001)
    assert sample.generator_cores == 0.95
    assert found.manifest["versions"] == {"dkv": "dkv 1", "etcd": "etcd 1"}
    assert any("the generator used 0.95 cores" in remark for remark in found.manifest["remarks"])


@pytest.mark.asyncio
@pytest.mark.slow
async def test_other_systems_are_paused_while_one_is_measured_and_all_stop_at_the_end(scene: Scene) -> None:
    await scene.run(SET, GET)
    awake: set[str] = set()
    for system, what, *_ in scene.calls:
        if what == "load":
            assert awake == ({system} if system != "machine" else set())
        awake = awake | {system} if what in ("start", "resume") else awake - {system} if what == "pause" else awake
    assert [entry for entry in scene.calls if entry[1] == "stop"] == [("dkv", "stop"), ("etcd", "stop")]


@pytest.mark.slow
@pytest.mark.asyncio
async def test_the_machine_baseline_is_measured_before_each_workload(scene: Scene) -> None:
    await scene.run(SET, GET, rounds=2)
    loads = [system for system, what, *_ in scene.calls if what == "load"]
    assert [place for place, system in enumerate(loads) if system == "machine"] == [0, 9], (
        "a warm-up, a trial and two rounds of each"
    )


@pytest.mark.slow
@pytest.mark.asyncio
async def test_keys_are_reloaded_only_when_the_value_size_changes(scene: Scene) -> None:
    large = Cell(operation="set", target="leader", connections=2, value_bytes=1_024)
    await scene.run(SET, GET, large)
    fills = [size for system, what, *rest in scene.calls if (system, what) == ("dkv", "fill") for size in rest]
    assert fills == ["16", "1024"]


@pytest.mark.asyncio
@pytest.mark.slow
async def test_a_measurement_during_which_the_leader_changed_is_repeated(scene: Scene) -> None:
    scene.contenders["dkv"].moves = {3}
    found = await scene.run(SET)
    assert len(found.samples) == 4
    assert len([entry for entry in scene.calls if entry[:2] == ("dkv", "load")]) == 5
    assert any("was discarded" in sentence for sentence in scene.progress.said)


@pytest.mark.asyncio
@pytest.mark.slow
async def test_repeated_leader_changes_drop_only_the_affected_measurement(scene: Scene) -> None:
    scene.contenders["dkv"].moves = set(range(3, 8))
    found = await scene.run(SET)
    assert sorted((sample.system, sample.round) for sample in found.samples) == [("dkv", 2), ("etcd", 1), ("etcd", 2)]
    assert any("left out" in remark for remark in found.manifest["remarks"])


@pytest.mark.asyncio
@pytest.mark.slow
async def test_a_measurement_is_repeated_if_servers_and_load_generator_count_different_totals(scene: Scene) -> None:
    scene.contenders["dkv"].miscounted = {3}
    found = await scene.run(SET)
    assert [sample.served for sample in found.samples] == [200] * 4
    (remark,) = (remark for remark in found.manifest["remarks"] if "was discarded" in remark)
    assert "round 1: the generator counted 200 replies and the servers 199" in remark


@pytest.mark.asyncio
@pytest.mark.slow
async def test_each_system_is_measured_with_the_connection_count_that_gave_the_best_throughput(scene: Scene) -> None:
    for contender in scene.contenders.values():
        contender.connection_counts = (1, 4, 16, ONE_EACH)
    scene.contenders["dkv"].completed = {64: 900, 16: 300}
    scene.contenders["etcd"].completed = {4: 300}
    found = await scene.run(Cell(operation="set", target="leader", connections=64))
    assert {(sample.system, sample.connections) for sample in found.samples} == {("dkv", 64), ("etcd", 4)}
    assert [call[3] for call in scene.calls if call[:2] == ("etcd", "load")][-2:] == ["4", "4"]
    assert found.manifest[run.CHOICES][0].endswith("1000keys: 450/s on 64, 150/s on 16"), "fewer would be hopeless"


@pytest.mark.asyncio
async def test_only_one_etcd_variant_is_measured_when_the_client_protocol_does_not_matter(scene: Scene) -> None:
    measured = []

    async def note(runner: Runner, systems: Sequence[str], repetitions: int) -> None:
        measured.append(list(systems))

    groups = {"load": FigureGroup(note, 1, 1, ""), "kills": FigureGroup(note, 1, 1, "", is_of_load=False)}
    for systems in (("etcd-grpc", "etcd"), ("etcd-grpc",)):
        await commands.measure_figures(scene.runner, systems, groups, None)
    assert measured == [["etcd-grpc", "etcd"], ["etcd"], ["etcd-grpc"], ["etcd-grpc"]]


@pytest.mark.asyncio
@pytest.mark.slow
async def test_an_unsupported_workload_is_skipped_for_that_system_with_a_single_note(scene: Scene) -> None:
    scene.contenders["etcd"].unable = {"get"}
    found = await scene.run(GET, SET)
    assert {(sample.system, sample.cell) for sample in found.samples} == {("dkv", GET), ("dkv", SET), ("etcd", SET)}
    assert len([remark for remark in found.manifest["remarks"] if "404" in remark]) == 1
    assert scene.runner.broken == []


@pytest.mark.slow
@pytest.mark.asyncio
async def test_a_crashed_node_is_reported_and_the_next_stage_still_runs(scene: Scene) -> None:
    scene.contenders["etcd"].broken = ["n2 ended by signal 11 by itself"]
    larger = Cell(operation="set", target="leader", connections=2, nodes=5)
    await scene.run(SET, larger)
    assert scene.runner.broken == ["3 nodes, 1,000 keys", "5 nodes, 1,000 keys"]
    assert any("signal 11" in sentence for sentence in scene.progress.said)
    assert len([entry for entry in scene.calls if entry == ("etcd", "stop")]) == 2


@pytest.mark.asyncio
@pytest.mark.slow
async def test_the_estimated_remaining_time_decreases_during_a_run(scene: Scene) -> None:
    await scene.run(SET, GET)
    left = [left_s for _, left_s in scene.progress.begun]
    assert left == sorted(left, reverse=True)
    assert left[-1] > 0


def test_a_new_run_refuses_a_directory_that_already_holds_a_run(scene: Scene) -> None:
    with pytest.raises(Refused, match="holds a run already"):
        RunFiles(scene.path, {})


def figure(number: int, **changes: Any) -> Figure:
    return Figure(system="dkv", name="failover", round=number, value=1.0, unit="s", **changes)


@pytest.mark.asyncio
@pytest.mark.slow
async def test_a_resumed_run_records_which_invocation_produced_each_result(scene: Scene) -> None:
    await scene.run(SET)
    scene.runner.files.figure(figure(1))
    earlier = recording.read(scene.path)
    files = RunFiles(scene.path, {"git": earlier.manifest.get("git"), "command": "more"}, earlier)
    assert files.taken == {(system, SET, number) for system in scene.contenders for number in (1, 2)}
    files.figure(figure(1, nodes=5))
    files.note("ended", "interrupted")
    files.add("remarks", "of both")
    both = recording.read(scene.path)
    assert [(one.round, one.part) for one in both.figures] == [(1, 1), (2, 2)], "rounds go on counting"
    assert {sample.part for sample in both.samples} == {1}
    assert [part.get("ended") for part in both.parts] == ["complete", "interrupted"]
    assert both.parts[1]["command"] == "more"
    assert both.manifest["remarks"][-1] == "of both"


@pytest.mark.parametrize("differs", [{"git": "other"}, {"host": {"processors": 64}}], ids=["commit", "machine"])
def test_continuing_a_run_on_another_machine_or_commit_is_refused(scene: Scene, differs: dict[str, Any]) -> None:
    scene.runner.files.figure(figure(1))
    earlier = recording.read(scene.path)
    before = (scene.path / recording.MANIFEST).read_bytes()
    with pytest.raises(Refused, match="Start a new run"):
        RunFiles(scene.path, {"git": None, **differs}, earlier)
    assert (scene.path / recording.MANIFEST).read_bytes() == before


def test_a_truncated_last_line_does_not_corrupt_the_next_appended_result(scene: Scene) -> None:
    scene.runner.files.figure(figure(1))
    with (scene.path / recording.FIGURES).open("ab") as lines:
        lines.write(b'{"system": "dk')
    RunFiles(scene.path, {"git": None}, recording.read(scene.path)).figure(figure(1))
    assert [one.round for one in recording.read(scene.path).figures] == [1, 2]


def test_a_run_that_ended_before_its_first_measurement_can_be_continued(tmp_path: Path) -> None:
    RunFiles(tmp_path, {"git": None, "remarks": ["no luck"]})
    nothing = recording.read(tmp_path)
    assert (nothing.samples, nothing.figures) == ((), ())
    RunFiles(tmp_path, {"git": None}, nothing).figure(figure(1))
    assert [one.part for one in recording.read(tmp_path).figures] == [2]


def test_a_manifest_with_a_byte_order_mark_and_crlf_is_read(tmp_path: Path) -> None:
    RunFiles(tmp_path, {"git": None})
    (tmp_path / recording.MANIFEST).write_bytes('{"title": "Größe"}\r\n'.encode("utf-8-sig"))
    assert recording.read(tmp_path).manifest == {"title": "Größe"}


def test_a_full_disk_is_reported_and_the_existing_manifest_is_kept(tmp_path: Path) -> None:
    files = RunFiles(tmp_path / "run", {"git": None})
    before = (files.path / recording.MANIFEST).read_bytes()
    (files.path / recording.FIGURES).unlink()
    (files.path / recording.FIGURES).symlink_to("/dev/full")
    (files.path / f"{recording.MANIFEST}.new").symlink_to("/dev/full")
    for act in (lambda: files.figure(figure(1)), lambda: files.note("ended", "complete")):
        with pytest.raises(Refused, match="No space left on device"):
            act()
    assert (files.path / recording.MANIFEST).read_bytes() == before
    with pytest.raises(Refused, match="choose another directory with --out"):
        RunFiles(files.path / recording.SAMPLES / "run", {"git": None})


def test_the_system_that_is_measured_first_changes_with_each_round() -> None:
    assert [in_turn("abc", number)[0] for number in range(4)] == ["a", "b", "c", "a"]
    assert in_turn((), 3) == []


@pytest.mark.asyncio
async def test_a_failing_measurement_group_does_not_stop_the_next_group(scene: Scene) -> None:
    async def fail(*_: object) -> None:
        raise HarnessError("no luck")

    async def succeed(runner: Runner, systems: Sequence[str], repetitions: int) -> None:
        for number in range(repetitions):
            runner.figure(systems[0], "f", number, random.random(), "s")

    groups = {"a": FigureGroup(fail, 1, 1, "a"), "b": FigureGroup(succeed, 3, 1, "b")}
    await commands.measure_figures(scene.runner, ("dkv",), groups, None)
    assert scene.runner.broken == ["figures a"]
    assert len(recording.read(scene.path).figures) == 3


def test_the_progress_table_has_a_column_per_system_and_blanks_for_missing_results() -> None:
    samples = synthetic.samples(random.Random(1), 3, ("etcd", "dkv"), [SET])[:5]
    restart = Figure(system="etcd", name="restart", round=1, value=2.5, unit="s", keys=1_000)
    systems, rows = medians(samples, [restart])
    assert systems == ["dkv", "etcd"]
    assert [row[0] for row in rows] == [matrix.name(SET), "restart 3n 1,000 keys"]
    assert all("/s  p99 " in shown for shown in rows[0][1:])
    assert rows[1][1:] == ("", "2.5 s")


def test_the_figures_option_selects_measurement_groups_by_name() -> None:
    assert commands.chosen_figures("none") == ()
    assert commands.chosen_figures("all") == tuple(commands.GROUPS)
    assert commands.chosen_figures("costs, failover,costs") == ("costs", "failover")
    with pytest.raises(UsageError, match="unknown --figures value 'speed'"):
        commands.chosen_figures("speed")


def test_the_fake_system_and_the_real_one_both_have_the_methods_that_a_run_uses() -> None:
    used = {"start", "pause_all", "resume_all", "wait_settled", "fill", "load", "targets", "pids"}
    assert all(callable(getattr(Contender, name)) and callable(getattr(Fake, name)) for name in used)


@pytest.mark.asyncio
async def test_cancelling_a_run_stops_all_systems_and_deletes_the_data_of_the_healthy_ones(scene: Scene) -> None:
    loading = asyncio.Event()

    async def load(*_: object) -> LoadResult:
        loading.set()
        await asyncio.Event().wait()
        raise AssertionError("nobody lets it go on")

    fake = scene.contenders["dkv"]
    fake.load = load  # type: ignore[method-assign,assignment]
    fake.broken = ["n1 did not like it"]
    fake.run_dir.path.mkdir(parents=True)
    scene.contenders["etcd"].run_dir.path.mkdir(parents=True)
    running = asyncio.create_task(scene.run(SET, GET))
    await loading.wait()
    running.cancel()
    with pytest.raises(asyncio.CancelledError):
        await running
    assert scene.calls[-2:] == [("dkv", "stop"), ("etcd", "stop")]
    assert not scene.contenders["etcd"].run_dir.path.exists()
    assert fake.run_dir.path.exists(), "whoever broke is looked at later"


# Who is loaded when.


SYSTEMS = ("dkv", "etcd", "zookeeper", "pysyncobj")


@given(st.integers(1, 9), st.lists(st.sampled_from(SYSTEMS), unique=True, min_size=1))
@pytest.mark.slow
def test_each_workload_has_a_warm_up_and_all_rounds_for_every_system_that_supports_it(
    rounds: int, systems: list[str]
) -> None:
    stages = run.stages(matrix.full(), systems, rounds, matrix.is_able)
    found = [(block.cell, block.system, block.round) for stage in stages for block in stage.blocks]
    wanted = {
        (cell, system, number)
        for cell in matrix.full()
        for system in systems
        if matrix.is_able(system, cell)
        for number in range(rounds + 1)
    }
    assert len(found) == len(set(found))
    assert set(found) == wanted


@given(st.integers(1, 9))
def test_the_order_of_systems_rotates_in_each_round(rounds: int) -> None:
    cell = Cell(operation="set", target="leader", connections=64)
    (stage,) = run.stages([cell], SYSTEMS, rounds, matrix.is_able)
    by_round = [[block.system for block in stage.blocks if block.round == number] for number in range(rounds + 1)]
    assert all(sorted(order) == sorted(SYSTEMS) for order in by_round)
    assert all(one[0] != other[0] for one, other in pairwise(by_round))
    assert [block.round for block in stage.blocks] == sorted(block.round for block in stage.blocks)


def test_workloads_are_grouped_into_one_stage_per_cluster_size() -> None:
    cells = [
        Cell(operation="set", target="leader", connections=1),
        Cell(operation="get", target="leader", connections=1, level="linearizable", nodes=5),
        Cell(operation="set", target="leader", connections=64),
    ]
    stages = run.stages(cells, SYSTEMS, 1, matrix.is_able)
    assert [(stage.nodes, len({block.cell for block in stage.blocks})) for stage in stages] == [(3, 2), (5, 1)]
    assert stages[1].systems == ("dkv", "etcd", "zookeeper")


def test_warm_up_rounds_are_short_and_excluded_from_the_results() -> None:
    cell = Cell(operation="set", target="leader", connections=1)
    warm_up, counted = (run.Block("dkv", cell, number) for number in (0, 1))
    assert (warm_up.counts, counted.counts) == (False, True)
    assert (run.block_s(warm_up, 60.0), run.block_s(counted, 60.0)) == (2.0, 60.0)


@pytest.mark.parametrize(
    ("system", "number", "is_first", "wanted"),
    [
        ("zookeeper", 0, True, (64, 40.0)),
        ("zookeeper", 0, False, (64, 6.0)),
        ("zookeeper", 1, False, (1, 3.0)),
        ("etcd", 0, True, (1, 2.0)),
    ],
)
def test_zookeeper_gets_a_longer_warm_up_with_more_connections_than_etcd(
    system: str, number: int, is_first: bool, wanted: tuple[int, float]
) -> None:
    block = run.Block(system, Cell(operation="set", target="leader", connections=1), number)
    cell, seconds = run.load_of(block, 3.0, is_first=is_first)
    assert (cell.connections, seconds) == wanted


def test_the_estimated_duration_of_the_quick_benchmark_against_etcd_is_about_twenty_minutes() -> None:
    stages = run.stages(matrix.quick(), ("dkv", "etcd-grpc", "etcd"), 5, matrix.is_able)
    assert 900.0 < run.estimate_s(stages, 4.0) <= 1_320.0


def test_a_continued_run_skips_completed_rounds_and_repeats_the_warm_up() -> None:
    cells = matrix.quick()[:2]
    stages = run.stages(cells, SYSTEMS, 3, matrix.is_able)
    first, second = ({(system, cell, number) for system in SYSTEMS for number in (1, 2, 3)} for cell in cells)
    (left,) = run.remaining(stages, first | {taken for taken in second if taken[2] == 1})
    assert {block.cell for block in left.blocks} == {cells[1]}
    for system in SYSTEMS:
        assert [block.round for block in left.blocks if block.system == system] == [0, 2, 3], "a warm-up again"
    assert run.remaining(stages, first | second) == ()
    assert run.remaining(stages, ()) == stages


def test_a_round_that_one_system_lacks_is_measured_again_for_all_systems() -> None:
    cell = matrix.quick()[0]
    stages = run.stages([cell], SYSTEMS[:2], 3, matrix.is_able)
    interrupted = {("dkv", cell, 1), ("etcd", cell, 1), ("etcd", cell, 2)}
    (left,) = run.remaining(stages, interrupted)
    for system in SYSTEMS[:2]:
        assert [block.round for block in left.blocks if block.system == system] == [0, 3, 4]
    more = run.stages([cell], SYSTEMS[:3], 1, matrix.is_able)
    (left,) = run.remaining(more, interrupted)
    assert {(block.system, block.round) for block in left.blocks if block.counts} == {
        (system, 3) for system in SYSTEMS[:3]
    }, "who joins later takes turns with everybody"
