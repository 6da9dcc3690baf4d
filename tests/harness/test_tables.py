"""No text overlaps in a table of any page.

The pages that need a server or a build are checked by their own tests: Locust's own, the API's and the manual.
"""

import asyncio
from dataclasses import replace
from itertools import product
from pathlib import Path

import msgspec
import pytest
from dkv_harness.compare import commands
from dkv_harness.live.meters import Answers, Pace, Route, Traffic
from dkv_harness.live.polls import Poll
from dkv_harness.live.timeline import Timeline
from dkv_harness.load.pages import page as load_page
from dkv_harness.load.pages import results
from dkv_harness.measure import results as measure_results
from dkv_harness.measure.factors import variants_of
from dkv_harness.measure.figures import Curve, Row
from dkv_harness.report import files
from dkv_harness.results import plots, statistics
from dkv_harness.results.changes import DEFAULTS
from dkv_harness.results.event_costs import costs
from dkv_harness.results.event_result import EventResult, EventWindow
from dkv_harness.results.request_log import Request

from tests.browser import browser, program
from tests.harness import sharded
from tests.harness.compare.load_tests import keep, load_test, with_names
from tests.harness.large_pages import NODES, large_live_page, large_load
from tests.harness.live.polls import page_of
from tests.harness.report import synthetic

pytestmark = [pytest.mark.slow, pytest.mark.skipif(program() is None, reason="no Chromium is installed")]

LONG_NAME = "/api/v2/customers/[id]/orders/[order]/shipments?expand=tracking,carrier,address"
LONG_COMMAND = f"partition {','.join(NODES[::2])}/{','.join(NODES[1::2])}"
LONG_FAILURE = "ConnectionResetError_while_reading_the_body_of_the_response_from_the_proxy"


@pytest.fixture(autouse=True)
def _fast(monkeypatch):
    monkeypatch.setattr(plots, "svg", lambda chart: "<svg></svg>")
    monkeypatch.setattr(statistics, "RESAMPLES", 400)


def written(path: Path, markup: str) -> Path:
    path.write_text(markup, "utf-8")
    return path


def trend(folder: Path) -> Path:
    """Nights with long names, whose last table has a long request name."""
    runs = [load_test(stall_s=0.2), *(with_names({LONG_NAME: ms, "buy": 9}) for ms in (10, 10, 50))]
    nights = [Path(keep(folder / f"{'a-long-name-' * 6}{day}", run)) for day, run in enumerate(runs, 1)]
    commands.compare_history(nights, out=folder / "trend.html", as_json=False, thresholds=DEFAULTS)
    return folder / "trend.html"


def load_with_long_texts() -> results.Outcome:
    made = large_load()
    made.verdict.window.latencies.succeeded(LONG_NAME, 0.01)
    requests = [Request(100 + n / 10, 0.002, n % 2 == 1, LONG_FAILURE * (n == 45)) for n in range(90)]
    windows = [EventWindow("quiet", 100, 100, 103), EventWindow(LONG_COMMAND, 103, 103, 109)]
    return replace(made, verdict=replace(made.verdict, costs=costs(requests, windows)))


def load_report(folder: Path) -> Path:
    return written(folder / "load.html", results.page(load_with_long_texts(), {"timeline": ""}))


def section_on_locusts_page(folder: Path) -> Path:
    made = load_with_long_texts()
    section = load_page.section(made.timeline, made.verdict.costs)
    markup = load_page.with_section('<meta charset="utf-8"><body></body>', section, "locust.css")
    return written(folder / "locust.html", markup)


def curve(folder: Path) -> Path:
    values = "env DKV_LOG_LEVEL=warning DKV_ELECTION_TIMEOUT_S=0.5 python -m dkv serve,env dkv serve"
    rows = [Row(variant) for variant in variants_of([f"node-command={values}"], {"rate": "100"})]
    event = EventResult(EventWindow(LONG_COMMAND), 180, p50_ms=2, p99_ms=90)
    for row, number in product(rows, (1, 2, 3)):
        row.add(f"round {number}", *with_names({LONG_NAME: 10 * number, "buy": 9}, events=(event,)).results)
    made = Curve(rows, is_complete=True, tolerance=0.1)
    measure_results.write_page(folder, made, {})
    return folder / "report.html"


def chaos_report(folder: Path) -> Path:
    synthetic.write(folder / "chaos", duration_s=9, rate=20, stale=True)
    return files.write(folder / "chaos")


def live_page(folder: Path) -> Path:
    answers = tuple(Answers("PUT", code, 1234.5) for code in ("200", "307", "412", "429", "503"))
    route = Route("/v1/locks/{key}/renewals", Pace(12345.6, 0.0123, 1.234), answers)
    dashboard = Timeline().see(Poll(100, sharded.survey()))
    return written(folder / "live.html", page_of(msgspec.structs.replace(dashboard, traffic=Traffic(routes=(route,)))))


def live_page_of_25_nodes(folder: Path) -> Path:
    return written(folder / "live-25.html", large_live_page())


def overlaps(*paths: Path) -> dict[str, list[str]]:
    async def visit_all() -> dict[str, list[str]]:
        found = {}
        async with browser(program() or "") as tab:
            await tab.open(1024, 768)
            for path in paths:
                is_ready = f"location.href === '{path.as_uri()}' && document.readyState === 'complete'"
                await tab.visit(path.as_uri(), f"{is_ready} && document.querySelector('td')")
                found[str(path)] = await tab.overlaps()
        return {path: texts for path, texts in found.items() if texts}

    return asyncio.run(visit_all())


def test_no_text_overlaps_in_a_table_of_any_page(tmp_path: Path) -> None:
    makers = trend, load_report, section_on_locusts_page, curve, chaos_report, live_page, live_page_of_25_nodes
    assert overlaps(*(make(tmp_path) for make in makers)) == {}


def test_the_check_finds_a_text_that_covers_its_neighbour(tmp_path: Path) -> None:
    cell = '<td style="max-width: 3em; white-space: nowrap; {}">a text that is too long<td>42'
    clipped = written(tmp_path / "clipped.html", f"<table>{cell.format('overflow: hidden')}</table>")
    covering = written(tmp_path / "covering.html", f"<table>{cell.format('')}</table>")
    ((path, texts),) = overlaps(clipped, covering).items()
    assert path == str(covering)
    assert "at 1024 px: a text that is too long covers 42" in texts
