"""What the pages share: words for fields, nodes and links, and a layout that holds 25 nodes at any width."""

import asyncio
import re
from itertools import permutations, product
from pathlib import Path
from random import Random

import pytest
from dkv_harness.cluster.access.links import Broken, around, between
from dkv_harness.load.pages import chart, results
from dkv_harness.report import fields, files, theme
from dkv_harness.runtime.node_names import sides

from tests.browser import browser, program
from tests.harness.large_pages import NODES, large_live_page, large_load
from tests.harness.report import synthetic


@pytest.mark.parametrize(
    ("given", "words"),
    [
        ({"promise": None, "git": "", "nodes": [], "undone": 0}, "undone 0"),
        ({"memory_bytes": 25273532416, "log_bytes": 1023}, "memory 23.5 GiB, log 1023 B"),
        ({"first_write_s": 0.00612, "sent_per_s": 1200}, "first write 0.006 s, sent 1,200 per second"),
        ({"restored": [{"node": "n1"}, {"tls": True}]}, "restored node n1; TLS yes"),
        ({"began": "2026-12-28T09:39:57+00:00"}, "began 2026-12-28 09:39:57 UTC"),
    ],
)
def test_data_fields_are_formatted_as_readable_text(given: dict[str, object], words: str) -> None:
    assert fields.in_words(given) == words


@pytest.mark.parametrize(
    ("cuts", "words"),
    [
        (around(["n3"], NODES), "n3 ↮ n1 n2 n4..n25"),
        (between([NODES[:10:2], NODES[1:10:2]]), "n1 n3 n5 n7 n9 ↮ n2 n4 n6 n8 n10"),
        (around(NODES, NODES), "all links among n1..n25"),
        (frozenset(product(NODES[1:], ["n1"])), "n2..n25 ↛ n1"),
    ],
)
def test_many_cut_links_are_summarised_as_groups_of_nodes(cuts: frozenset[tuple[str, str]], words: str) -> None:
    assert Broken(cuts).sentences() == [f"cut: {words}"]


def test_the_summary_of_cut_links_covers_each_link_exactly_once() -> None:
    rng = Random(1)
    for _ in range(300):
        links, told = rng.sample([*permutations(NODES[:5], 2)], rng.randrange(13, 20)), []
        for part in sides(links, "=", ">", [rng.choice(NODES[:5])]):
            left, right = map(str.split, re.split("[=>]", part))
            told += [*product(left, right), *(product(right, left) if "=" in part else ())]
        assert sorted(told) == sorted(links)


def test_the_load_page_marks_the_longest_stall_and_draws_the_p99_line_on_top() -> None:
    page = results.page(large_load(), {"timeline": ""})
    assert re.findall("<mark>(.*?)</mark>", page) == ["700 ms"]
    assert page.index("<title>longest") < page.index("<title>p99")
    main, _, behind_a_click = page.partition("<details")
    assert all(f"<title>{name} stopped: " in main for name in NODES)
    assert ">17 others</text>" in main
    assert all(f">{name}</text>" in behind_a_click for name in NODES)


def test_a_standalone_svg_chart_needs_no_stylesheet() -> None:
    assert not re.search(r"var\(|light-dark", theme.standalone(chart.svg(large_load().timeline)))


CLIPPED = """[
  ...[...document.querySelectorAll('html, button')].filter(each => each.scrollWidth > each.clientWidth),
  ...[...document.querySelectorAll('.dkv text')].filter(each => {
    const [own, all] = [each, each.ownerSVGElement].map(one => one.getBoundingClientRect());
    return own.left < all.left || own.right > all.right;
  }),
].map(each => each.outerHTML.slice(0, 200))"""
LOOK = "['fontFamily', 'color', 'backgroundColor'].map(name => getComputedStyle(document.body)[name]).join()"


@pytest.mark.slow
@pytest.mark.skipif(program() is None, reason="no Chromium is installed")
def test_report_pages_with_25_nodes_share_one_style_and_cut_off_no_content(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(synthetic, "NODES", NODES)
    synthetic.write(tmp_path / "chaos", duration_s=9, rate=20)
    (live := tmp_path / "live.html").write_text(large_live_page(), "utf-8")
    (load := tmp_path / "load.html").write_text(results.page(large_load(), {"timeline": ""}), "utf-8")
    pages = {live: "#feed li", load: ".dkv dl", files.write(tmp_path / "chaos"): ".pair table"}

    async def looks(width: int, *, dark: bool) -> set[str]:
        found = set()
        async with browser(program() or "") as page:
            await page.open(width, 800, dark=dark)
            for path, last in pages.items():
                await page.visit(path.as_uri(), f"document.querySelector('{last}')")
                assert await page.evaluate(CLIPPED) == [], path
                found.add(await page.evaluate(LOOK))
        return found

    (light,), (dark,) = asyncio.run(looks(1280, dark=False)), asyncio.run(looks(400, dark=True))
    assert light != dark
