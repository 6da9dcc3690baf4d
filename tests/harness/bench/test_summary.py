"""What a run's directory holds after ``summary.write``, and what becomes of directories that are not whole."""

import json
import re
from pathlib import Path
from random import Random
from typing import Any

import msgspec
import pytest
from dkv_harness.bench import summary
from dkv_harness.bench.summary import markdown_table
from dkv_harness.errors import Refused
from dkv_harness.results import plots, recording, wording
from dkv_harness.results.measurements import Figure, Loop
from dkv_harness.results.statistics import Interval, spread

from tests.harness.bench import synthetic

pytestmark = pytest.mark.slow

SYSTEMS = ("dkv", "etcd")
CELLS = [
    synthetic.set_cell(1),
    synthetic.set_cell(64),
    synthetic.set_cell(64, value_bytes=65_536),
    synthetic.set_cell(64, operation="ycsb-b", level="linearizable"),
    synthetic.set_cell(64, loop=Loop.OPEN, offered_per_s=500),
]


def make(directory: Path, rounds: int = 5) -> Path:
    rng = Random(1)
    return synthetic.write(directory, synthetic.samples(rng, rounds, SYSTEMS, CELLS), synthetic.figures(rng, SYSTEMS))


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Summed up."""
    directory = make(tmp_path_factory.mktemp("bench") / "run")
    summary.write(directory)
    return directory


def page(run: Path) -> str:
    return (run / summary.MARKDOWN).read_text("utf-8")


@pytest.mark.slow
def test_the_summary_page_has_its_headings_in_the_expected_order(run: Path) -> None:
    headings = [line for line in page(run).splitlines() if line.startswith("#")]
    assert headings == [
        "# Side by side: dkv, etcd (JSON)", "## Operations", "### Set at the leader", "### Mixed loads at the leader",
        "### Set at the leader, open loop", "## Individual measurements", "## Caveats", "## Plots", "## Set-up",
    ]  # fmt: skip
    assert "\n**Question.** How fast is dkv compared with its peers" in page(run)


@pytest.mark.slow
def test_the_summary_page_quotes_the_same_abstract_as_the_json_summary(run: Path) -> None:
    (quote,) = (line for line in page(run).splitlines() if line.startswith("> "))
    found = json.loads((run / summary.JSON).read_bytes())
    assert quote == f"> {found['abstract']}"
    assert re.match(r"> dkv, etcd \(JSON\) in turn, 5 rounds: 5 cells and 12 measurements\.", quote)
    assert re.search(r"Set at the leader, 64 in flight: dkv [\d,]+/s \([\d,]+–[\d,]+\), etcd", quote)


@pytest.mark.slow
def test_the_summary_page_links_exactly_the_generated_plots(run: Path) -> None:
    shown = re.findall(r"!\[[^]]+\]\(([^)]+)\)", page(run))
    assert sorted(shown) == sorted(f"plots/{path.name}" for path in (run / "plots").iterdir())


def test_every_median_in_a_summary_table_is_shown_with_its_range(run: Path) -> None:
    table = page(run).split("### Set at the leader\n\n")[1].split("\n\n")[0].splitlines()
    rows = [line.strip("| ").split(" | ") for line in table[2:]]
    assert [row[:2] for row in rows] == [
        [load, system]
        for load in ("1 in flight", "64 in flight", "64 in flight, 64 KiB")
        for system in ("dkv", "etcd (JSON)")
    ]
    for row in rows:
        assert row[2:4] == [row[0].split()[0], "5"]
        assert all(re.fullmatch(r"\S+ \(\S+–\S+\)", row[column]) for column in (4, 5, 6, 8, 9, 10)), row
    assert all(re.fullmatch(r"\S+ \[\S+, \S+\]", row[7]) for row in rows[1::2])


def test_open_loop_results_are_compared_by_p99_latency() -> None:
    cell = CELLS[-1]
    samples = [
        synthetic.sample(Random(1), system, cell, number, completed=500, p99_ms=p99_ms)
        for number in range(5)
        for system, p99_ms in (("dkv", 4.0), ("etcd", 8.0))
    ]
    ((heading, table),) = summary.operations(recording.Recording("run", {}, tuple(samples), ()), Random(1))
    assert heading == "Set at the leader, open loop"
    assert "| p99: dkv / system, pair by pair |" in table
    assert table.splitlines()[-1].count(" 0.500 [0.500, 0.500] ") == 1


def test_the_set_up_section_shows_the_contents_of_the_manifest(run: Path) -> None:
    setup = page(run).split("## Set-up")[1]
    assert "- host: system Linux-6.18, processors 2, memory 24 GiB, load average before 0.310\n" in setup
    assert "- missing: rqlite is not installed\n" in setup
    assert "- dkv, 3 nodes: 0.1.0; fsync on a majority\n" in setup
    assert "- command: `dkv-harness bench --matrix full`\n" in setup
    assert "closed loop and open loop" in setup
    assert "5 rounds, blocks of 5 s; load by wrk" in setup


@pytest.mark.slow
def test_the_summary_has_a_part_column_only_for_a_run_that_was_resumed(run: Path, tmp_path: Path) -> None:
    assert "| part |" not in page(run)
    later = {"began": "2026-11-23T13:00:00+00:00", "command": "dkv-harness bench --into run", "ended": "interrupted"}
    figures = [msgspec.structs.replace(one, part=2) for one in synthetic.figures(Random(1), SYSTEMS)]
    samples = synthetic.samples(Random(1), 5, SYSTEMS, CELLS)
    manifest = synthetic.MANIFEST | {"continued": [later]}
    directory = synthetic.write(tmp_path / "run", samples, figures, manifest)
    summary.write(directory)
    told = page(directory)
    assert "| part |" in told
    assert "- part 2: `dkv-harness bench --into run`, begun 2026-11-23T13:00:00+00:00" in told
    assert "**Part 2 of the run did not finish** (interrupted)" in told
    assert "measured in 2 parts" in told
    (failover,) = (line for line in told.splitlines() if line.startswith("| leader killed") and "| dkv |" in line)
    assert failover.endswith("| 2 |")


def test_the_json_summary_has_quartiles_for_each_workload_and_system(run: Path) -> None:
    found = json.loads((run / summary.JSON).read_bytes())
    assert len(found["cells"]) == len(CELLS) * len(SYSTEMS)
    rate = found["cells"][0]["rate_per_s"]
    assert rate["low"] <= rate["q1"] <= rate["median"] <= rate["q3"] <= rate["high"]
    assert rate["count"] == 5


@pytest.mark.slow
def test_the_same_run_gives_byte_identical_summary_files(run: Path, tmp_path: Path) -> None:
    other = make(tmp_path / "run")
    (other / "plots").mkdir()
    (other / "plots" / "stale.svg").write_text("of an earlier look")
    summary.write(other)
    files = sorted(path.relative_to(run) for path in run.rglob("*") if path.is_file())
    assert files == sorted(path.relative_to(other) for path in other.rglob("*") if path.is_file())
    assert [name for name in files if (run / name).read_bytes() != (other / name).read_bytes()] == []


def test_without_matplotlib_the_summary_is_written_without_plots(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def absent(chart: object) -> str:
        raise ImportError("No module named 'matplotlib'")

    monkeypatch.setattr(plots, "svg", absent)
    directory = make(tmp_path / "run", rounds=1)
    summary.write(directory)
    assert "There are no plots: No module named 'matplotlib'" in page(directory)
    assert "## Operations" in page(directory)
    assert not (directory / "plots").exists()


@pytest.mark.slow
def test_a_run_without_throughput_samples_still_gets_a_summary(tmp_path: Path) -> None:
    summary.write(synthetic.write(tmp_path / "run", [], synthetic.figures(Random(1), SYSTEMS)))
    assert re.search(r"in turn: 12 measurements\. .*: dkv [\d.]+ s \(", page(tmp_path / "run"))
    assert "## Operations" not in page(tmp_path / "run")


def test_a_truncated_last_line_of_the_samples_file_is_ignored(tmp_path: Path) -> None:
    directory = make(tmp_path / "run", rounds=1)
    path = directory / recording.SAMPLES
    whole = recording.read(directory).samples
    path.write_bytes(path.read_bytes()[:-20])
    assert recording.read(directory).samples == whole[:-1]


def test_a_directory_without_a_readable_run_is_refused_and_left_unchanged(tmp_path: Path) -> None:
    with pytest.raises(Refused, match="is not a benchmark directory"):
        summary.write(tmp_path)
    (tmp_path / recording.SAMPLES).write_text('{"system": 1}\n')
    with pytest.raises(Refused, match=r"cannot be read: .* Nothing was written"):
        summary.write(tmp_path)
    assert [path.name for path in tmp_path.iterdir()] == [recording.SAMPLES]


def test_a_run_that_contains_the_same_round_twice_is_refused(tmp_path: Path) -> None:
    sample = synthetic.sample(Random(1), "dkv", synthetic.set_cell(), 3)
    with pytest.raises(Refused, match=r"round 3 of dkv twice .* two runs written into one"):
        summary.write(synthetic.write(tmp_path / "run", [sample, sample]))


@pytest.mark.parametrize(
    ("value", "text"),
    [
        (12_345.6, "12,346"), (999.7, "1,000"), (100.4, "100"), (99.96, "100"), (12.34, "12.3"), (0.99996, "1.00"),
        (0.0588, "0.0588"), (0.00001, "0.0000"), (0.0, "0"), (-3.456, "-3.46"), (float("inf"), "∞"),
    ],
)  # fmt: skip
def test_numbers_are_formatted_for_the_summary_as_expected(value: float, text: str) -> None:
    assert wording.number(value) == text


@pytest.mark.parametrize(
    ("changes", "text"),
    [
        ({}, "set at the leader, 64 in flight"),
        ({"operation": "get", "level": "none", "target": "follower"}, "stale get at a follower, 64 in flight"),
        ({"operation": "get", "level": "weak", "nodes": 5}, "weak get at the leader, 64 in flight, 5 nodes"),
        ({"operation": "mixed-95", "level": "linearizable"}, "mixed 95/5 at the leader, 64 in flight"),
        ({"operation": "ycsb-f", "target": "spread"}, "YCSB F over all nodes, 64 in flight"),
        ({"operation": "batch-100", "connections": 1}, "batch of 100 at the leader, 1 in flight"),
        ({"value_bytes": 100, "keys": 1_000_000}, "set at the leader, 64 in flight, 100 B, 1M keys"),
        ({"loop": Loop.OPEN, "offered_per_s": 500}, "set at the leader, 64 connections, 500/s offered"),
    ],
)  # fmt: skip
def test_a_workloads_settings_are_described_in_words(changes: dict[str, Any], text: str) -> None:
    assert wording.place(synthetic.set_cell(**changes)) == text


def test_spreads_and_ratios_are_formatted_with_their_range_or_interval() -> None:
    values = spread([1.0, 2.0, 4.0])
    assert wording.spread(values) == "2.00 (1.00–4.00)"
    assert wording.spread(values, "/s") == "2.00/s (1.00–4.00)"
    assert wording.ratio(2.0, Interval(1.0, 4.0, 0.75)) == "2.00 [1.00, 4.00]"
    assert wording.ratio(2.0, Interval(2.0, 2.0, 0.5)) == "2.00", "of two rounds there is no interval"


def test_a_vertical_bar_in_a_markdown_table_cell_is_escaped() -> None:
    assert markdown_table(("a", " b"), [("x|y", "1")]) == "| a | b |\n| --- | ---: |\n| x\\|y | 1 |\n"


def test_the_abstract_of_a_run_against_another_build_states_the_throughput_ratio() -> None:
    cells = [synthetic.set_cell(connections) for connections in (64, 256)]
    done = {("dkv", 64): 1_000, ("dkv-0.1.0", 64): 500, ("dkv", 256): 900, ("dkv-0.1.0", 256): 1_000}
    samples = tuple(
        msgspec.structs.replace(synthetic.sample(Random(1), "dkv", cell, number), system=system, completed=completed)
        for cell in cells
        for (system, connections), completed in done.items()
        for number in range(5)
        if connections == cell.connections
    )
    told = summary.abstract(recording.Recording("run", {}, samples, ()))
    assert "5 rounds: dkv has 0.900 to 2.00 × the throughput of dkv-0.1.0 in 2 cells." in told
    etcd = synthetic.sample(Random(1), "etcd", cells[0], 0)
    assert "dkv makes" not in summary.abstract(recording.Recording("run", {}, (*samples, etcd), ()))


@pytest.mark.parametrize(("part", "is_paired"), [(1, True), (2, False)])
def test_results_are_paired_by_round_only_if_measured_in_the_same_invocation(part: int, is_paired: bool) -> None:
    figures = []
    for number in range(1, 6):
        figures.append(Figure(system="dkv", name="restart", round=number, value=2 * number, unit="s"))
        figures.append(Figure(system="etcd", name="restart", round=number, value=number, unit="s", part=part))
    table = summary.figures_table(recording.Recording("run", synthetic.MANIFEST, (), tuple(figures)), Random(1))
    assert (wording.ratio(2, Interval(2, 2, 0.9375)) in table) is is_paired
