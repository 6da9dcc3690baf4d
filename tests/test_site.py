"""The manual builds as a site by the index's command: whole, without a dead link, and usable without a network."""

import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple
from urllib.parse import unquote, urlsplit

import dkv_harness.systems
import pytest

import dkv.client
from tests.browser import browser, program

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parent.parent
INDEX = ROOT / "dkv/docs/index.md"
PLANTED = "# Planted\n\n[a page](no-such-page.md) [a heading](install.md#no-such-heading)\n"
"""A page with two dead links, which the navigation lacks. With it, one build also shows that the checks can fail."""


class Site(NamedTuple):
    folder: Path
    warnings: list[str]


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Site:
    checkout = tmp_path_factory.mktemp("site").resolve() / "a checkout"
    for folder in ("dkv", "harness", "loadtests", "results", "tests"):
        shutil.copytree(ROOT / folder, checkout / folder, ignore=shutil.ignore_patterns("runs", "__pycache__"))
    shutil.copy(ROOT / "README.md", checkout)
    (checkout / "dkv/docs/planted.md").write_text(PLANTED)
    (line,) = re.findall(r"^sphinx-build (.*)", INDEX.read_text(), flags=re.MULTILINE)
    arguments = shlex.split(line, comments=True)
    command = [sys.executable, "-P", "-m", "sphinx", "--quiet", "--warning-file", "warnings.txt", *arguments]
    done = subprocess.run(command, cwd=checkout, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return Site(checkout / arguments[-1], (checkout / "warnings.txt").read_text().splitlines())


def test_only_the_deliberately_broken_page_causes_build_warnings(site: Site) -> None:
    assert [line for line in site.warnings if "planted.md" not in line] == []
    for mistake in ("no-such-page", "no-such-heading", "toc.not_included"):
        assert any(mistake in line for line in site.warnings), mistake


def test_site_links_resolve_and_no_external_resource_is_loaded(site: Site) -> None:
    pages = {path: path.read_text() for path in site.folder.rglob("*.html") if "_downloads" not in path.parts}
    anchors = {path: {"", *re.findall(r'\bid="([^"]+)"', text)} for path, text in pages.items()}
    dead = set()
    for path, text in pages.items():
        for tag, link in set(re.findall(r'<(a|img|link|script)\b[^>]*\b(?:href|src)="([^"]+)"', text)):
            url = urlsplit(link)
            if url.netloc:
                assert tag == "a", f"{path.name} loads {link}"
                continue
            target = (path.parent / unquote(url.path)).resolve() if url.path else path
            if not target.is_file() or unquote(url.fragment) not in anchors.get(target, {""}):
                dead.add((path.name, link))
    assert dead == {("planted.html", "no-such-page.md"), ("planted.html", "install.html#no-such-heading")}


def test_the_navigation_has_the_index_and_its_pages_in_order(site: Site) -> None:
    rows = "".join(re.findall(r"^\| \*\*.*", INDEX.read_text(), flags=re.MULTILINE))
    pages = [INDEX.resolve(), *((INDEX.parent / link).resolve() for link in re.findall(r"\]\((.+?)\)", rows))]
    expected = [str(page.relative_to(ROOT.resolve()).with_suffix(".html")) for page in pages]
    shown = re.findall(r'class="toctree-l1"><a [^>]*href="([^"]+)"', (site.folder / "index.html").read_text())
    assert [link for link in shown if not link.startswith("dkv/docs/site/")] == expected


def test_the_reference_has_every_public_name(site: Site) -> None:
    text = "".join(path.read_text() for path in (site.folder / "dkv/docs/site").glob("*.html"))
    described = set(re.findall(r'\bid="([\w.]+)"', text.replace('id="dkv.errors.', 'id="dkv.client.')))
    public = {f"{module.__name__}.{name}" for module in (dkv.client, dkv_harness.systems) for name in module.__all__}
    for client in (dkv.client.Client, dkv.client.AsyncClient):
        public |= {f"dkv.client.{client.__name__}.{name}" for name in dir(client) if not name.startswith("_")}
    public |= {"dkv_harness.pytest_plugin.dkv_cluster", "dkv_harness.fixtures.cluster.ClusterUnderTest.kill"}
    assert public - described == set()
    assert re.findall(r"~\w+\.[\w.]+", text) == [], "Sphinx shows a signature that it cannot parse as raw text"


@pytest.mark.skipif(program() is None, reason="no Chromium is installed")
@pytest.mark.asyncio
async def test_the_site_search_works_without_a_web_server(site: Site) -> None:
    async with browser(program() or "") as page:
        await page.open(1280, 800)
        found = "document.querySelector('#search-results a[href*=http-api]')"
        await page.visit(f"{(site.folder / 'search.html').as_uri()}?q=fencing", found)
        assert page.complaints == []


@pytest.mark.skipif(program() is None, reason="no Chromium is installed")
@pytest.mark.asyncio
async def test_no_text_overlaps_in_a_table_of_the_site(site: Site) -> None:
    found = {}
    async with browser(program() or "") as page:
        await page.open(1024, 768)
        for path in sorted(site.folder.rglob("*.html")):
            if "<table" in path.read_text() and "_downloads" not in path.parts:
                url = path.as_uri()
                await page.visit(url, f"location.href === '{url}' && document.readyState === 'complete'")
                found[url] = await page.overlaps()
    assert found
    assert {url: texts for url, texts in found.items() if texts} == {}
