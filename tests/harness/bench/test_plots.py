"""Charts and their images: what is drawn, that it is legible on both pages, and the same each time."""

import itertools
import re
import xml.etree.ElementTree as ElementTree
from random import Random

import pytest
from dkv_harness.bench.charts import charts_of
from dkv_harness.results import plots, wording
from dkv_harness.results.measurements import Figure, Loop
from dkv_harness.results.plots import Chart, Curves, Forest, Strip
from dkv_harness.results.recording import Recording

from tests.harness.bench import synthetic

pytestmark = pytest.mark.slow

SYSTEMS = ("dkv", "etcd", "zookeeper")


@pytest.fixture(scope="module")
def run() -> Recording:
    """A few cells of each kind."""
    wanted = [
        *(synthetic.set_cell(connections) for connections in (1, 64)),
        synthetic.set_cell(operation="get", level="linearizable"),
        synthetic.set_cell(nodes=7),
        synthetic.set_cell(keys=1_000_000),
        synthetic.set_cell(value_bytes=1_024),
        *(synthetic.set_cell(operation=f"ycsb-{letter}", level="linearizable") for letter in "ab"),
        *(synthetic.set_cell(loop=Loop.OPEN, offered_per_s=offered) for offered in (500, 2_000)),
    ]
    rng = Random(1)
    samples, figures = synthetic.samples(rng, 5, SYSTEMS, wanted), synthetic.figures(rng, SYSTEMS)
    return Recording("run", synthetic.MANIFEST, tuple(samples), tuple(figures))


@pytest.fixture(scope="module")
def drawn(run: Recording) -> dict[str, Chart]:
    return {chart.stem: chart for chart in charts_of(run, Random(1))}


@pytest.mark.slow
def test_a_full_run_gets_every_chart_each_with_a_unique_file_name(run: Recording, drawn: dict[str, Chart]) -> None:
    assert list(drawn) == [
        "ratios-etcd", "ratios-zookeeper", "throughput-set-leader", "latency-set-leader",
        "latency-linearizable-get-leader", "latency-set-leader-open-2000", "offered-set-leader",
        "rate-by-nodes", "rate-by-keys",
        "failover-3-nodes", "first-write-3-nodes", "first-write-5-nodes",
    ]  # fmt: skip
    assert len(drawn) == len(charts_of(run, Random(1))), "two charts would be one file"


def test_a_run_with_too_little_data_gets_no_charts() -> None:
    one = Figure(system="dkv", name="memory-per-key", round=0, value=371.0, unit="B")
    assert charts_of(Recording("run", {}, (), (one,)), Random(1)) == ()
    samples = synthetic.samples(Random(1), 1, ("etcd",), [synthetic.set_cell(16)])
    assert charts_of(Recording("run", {}, tuple(samples), ()), Random(1)) == ()


@pytest.mark.slow
def test_chart_titles_and_findings_match_the_plotted_data(drawn: dict[str, Chart]) -> None:
    throughput = drawn["throughput-set-leader"]
    assert isinstance(throughput, Curves)
    assert throughput.title == "Set at the leader: throughput by requests in flight"
    ours = next(line for line in throughput.lines if line.system == "dkv")
    assert re.match(rf"64 in flight: dkv does {ours.points[1].y.median:,.0f}/s, 2\.\d\d × etcd", throughput.finding)
    assert drawn["failover-3-nodes"].finding.startswith("Median: dkv 0.0")


def test_open_loop_latency_is_plotted_against_the_offered_rate(drawn: dict[str, Chart]) -> None:
    offered = drawn["offered-set-leader"]
    assert isinstance(offered, Curves)
    assert [name for _, name in offered.ticks] == ["500", "2k"]
    assert [line.system for line in offered.lines] == list(SYSTEMS)
    assert offered.finding.startswith("p99 at 2,000/s: dkv ")


def test_throughput_is_plotted_against_node_count_and_key_count(drawn: dict[str, Chart]) -> None:
    for stem, finding in (("rate-by-nodes", "From 3 to 7 nodes dkv"), ("rate-by-keys", "From 1k to 1M keys dkv")):
        chart = drawn[stem]
        assert isinstance(chart, Curves)
        assert chart.finding.startswith(finding)
        assert [len(line.points) for line in chart.lines] == [3, 3]


def test_the_ratio_chart_has_a_row_for_each_workload(drawn: dict[str, Chart]) -> None:
    forest = drawn["ratios-etcd"]
    assert isinstance(forest, Forest)
    assert [row.label for row in forest.rows][:3] == [
        "set at the leader · 1 in flight",
        "set at the leader · 64 in flight",
        "linearizable get at the leader · 64 in flight",
    ]
    assert forest.finding.startswith("dkv is ahead of etcd (JSON) in ")


def test_a_duration_chart_has_a_row_for_each_system(drawn: dict[str, Chart]) -> None:
    failover, start = drawn["failover-3-nodes"], drawn["first-write-5-nodes"]
    assert isinstance(failover, Strip)
    assert isinstance(start, Strip)
    assert [system for system, _ in failover.rows] == list(SYSTEMS)
    assert {values.count for _, values in failover.rows} == {20}


def test_tail_latency_curves_are_drawn_only_for_systems_with_histograms(drawn: dict[str, Chart]) -> None:
    latency = drawn["latency-set-leader"]
    assert isinstance(latency, Curves)
    curves = {line.system: line.curve for line in latency.lines}
    assert curves["zookeeper"] == ()
    assert len(curves["dkv"]) > 20
    at_p99 = next(ms for nines, ms in curves["dkv"] if nines >= 2)
    p99 = next(line for line in latency.lines if line.system == "dkv").points[2]
    assert p99.x == pytest.approx(2.0)
    assert p99.y.low <= at_p99 <= p99.y.high, "all rounds together lie within them"
    assert all(later[1] >= earlier[1] for earlier, later in itertools.pairwise(curves["dkv"]))


@pytest.mark.slow
def test_svg_charts_are_well_formed_small_and_labelled(drawn: dict[str, Chart]) -> None:
    for chart in drawn.values():
        image = plots.svg(chart)
        texts = [element.text for element in ElementTree.fromstring(image).iter("{http://www.w3.org/2000/svg}text")]
        assert chart.title in texts
        assert len(image) < 60_000, chart.stem
        assert "prefers-color-scheme:dark" in image
        assert "DejaVu" not in image, "the reader's own font"
        if isinstance(chart, Curves):
            assert {wording.style(line.system).label for line in chart.lines} <= set(texts)


@pytest.mark.slow
def test_rendering_a_chart_twice_gives_identical_svg_bytes(drawn: dict[str, Chart]) -> None:
    for stem in ("ratios-etcd", "latency-set-leader", "failover-3-nodes"):
        image = plots.svg(drawn[stem])
        assert image == plots.svg(drawn[stem])
        assert not re.search(r"<dc:date>|20\d\d-\d\d-\d\d", image)


@pytest.mark.slow
def test_infinite_values_are_left_out_of_charts() -> None:
    cells = [synthetic.set_cell(connections) for connections in (64, 256)]
    samples = synthetic.samples(Random(1), 5, ("dkv", "etcd"), cells)
    dead = [
        synthetic.sample(Random(1), "zookeeper", cell, number, completed=0) for cell in cells for number in range(5)
    ]
    for chart in charts_of(Recording("run", {}, (*samples, *dead), ()), Random(1)):
        image = ElementTree.fromstring(plots.svg(chart))
        outlines = " ".join(path.get("d", "") for path in image.iterfind(".//{*}path"))
        assert outlines.strip()
        assert not re.search(r"\b(inf|nan)\b", " ".join([outlines, *image.itertext()])), chart.stem


def luminance(colour: str) -> float:
    """Relative, by WCAG 2."""
    parts = [int(colour[place : place + 2], 16) / 255 for place in (1, 3, 5)]
    linear = [part / 12.92 if part <= 0.04045 else ((part + 0.055) / 1.055) ** 2.4 for part in parts]
    return 0.2126 * linear[0] + 0.7152 * linear[1] + 0.0722 * linear[2]


def contrast(one: str, other: str) -> float:
    dark, light = sorted((luminance(one), luminance(other)))
    return (light + 0.05) / (dark + 0.05)


@pytest.mark.parametrize("style", [*wording.SYSTEMS.values(), *wording.OTHER_STYLES], ids=lambda style: style.label)
def test_system_colours_have_enough_contrast_in_light_and_dark_mode(style: wording.Style) -> None:
    """WCAG 2.2, 1.4.11: 3 to 1 for whatever is not text."""
    assert contrast(style.light, plots.PAPER) >= 3
    assert contrast(style.dark, plots.DARK[plots.PAPER]) >= 3


def test_chart_text_has_enough_contrast_in_light_and_dark_mode() -> None:
    """WCAG 2.2, 1.4.3: 4.5 to 1."""
    for ink in (plots.INK, plots.MUTED):
        assert contrast(ink, plots.PAPER) >= 4.5
        assert contrast(plots.DARK[ink], plots.DARK[plots.PAPER]) >= 4.5


def test_each_system_has_its_own_colour_and_marker() -> None:
    styles = [*wording.SYSTEMS.values(), *wording.OTHER_STYLES]
    for kind in ("light", "dark", "marker"):
        assert len({getattr(style, kind) for style in styles}) == len(styles), kind
    assert wording.style("consul").light not in {style.light for style in wording.SYSTEMS.values()}
    assert wording.style("consul").label == "consul"
