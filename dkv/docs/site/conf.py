"""Sphinx's settings for the manual: ``sphinx-build -c dkv/docs/site . build/manual``, in the root of the checkout.

The pages stay plain Markdown. The navigation is made from the index's table of pages, so there is only one such list.
"""

import gc
import posixpath
import re
import shutil
import time
from pathlib import Path
from typing import Any

from dkv import __version__
from dkv.errors import DkvError

project = "dkv"
release = __version__
extensions = ["myst_parser", "sphinx.ext.autodoc"]

root_doc = "README"
include_patterns = ["README.md", "dkv/docs/**", "harness/docs/**", "results/**"]
exclude_patterns = [".*", "build", "runs", "results/runs", "results/[0-9][0-9][0-9][0-9]-*-bench-*"]
myst_heading_anchors = 4
highlight_language = "none"
smartquotes = False  # They would turn the two hyphens of a flag into a dash.

autodoc_default_options = {"members": True, "undoc-members": True, "inherited-members": "str, BaseException"}
autodoc_member_order = "bysource"
python_use_unqualified_type_names = True
python_maximum_signature_line_length = 110
add_module_names = False
toc_object_entries_show_parents = "hide"

html_theme = "furo"
html_title = f"dkv {release}"
html_logo = "../logo.svg"
html_theme_options = {"sidebar_hide_name": True}
html_static_path = ["manual.css"]
html_css_files = ["manual.css"]
html_copy_source = False
html_search_scorer = str(Path(__file__).with_name("scorer.js"))
html_show_search_summary = False  # Its excerpts are fetched, which browsers refuse to a page from a file.
html_show_copyright = False

INDEX = "dkv/docs/index.md"
REFERENCE = [f"dkv/docs/site/{name}" for name in ("client", "errors", "fixture", "adapters")]


def setup(app: Any) -> None:
    gc.set_threshold(100_000)  # At Python's own threshold, collections take a sixth of the build.
    app.connect("source-read", add_navigation)
    app.connect("autodoc-process-docstring", add_error_code)
    app.connect("autodoc-process-signature", tidy_signature)
    app.connect("build-finished", add_index_page)


def add_navigation(app: Any, page: str, source: list[str]) -> None:
    """Add a section to the manual's navigation for each row of the index's table of pages.

    The pages of stored runs, under ``results/``, are left out of the navigation and the search, and are reached only by
    links.
    """
    if page == root_doc:
        source[0] += _toctree("Contents", [INDEX])
        index = (app.srcdir / INDEX).read_text("utf-8")
        app.env.note_dependency(INDEX)  # The navigation is made again when only the index has changed.
        for caption, row in re.findall(r"^\| \*\*(.+?)\*\* \|(.+)", index, flags=re.MULTILINE):
            links = re.findall(r"\[(.+?)\]\((.+?)\)", row)
            source[0] += _toctree(caption, [f"{title} <{_from_root(link)}>" for title, link in links])
        source[0] += _toctree("Reference", REFERENCE)
    elif page.startswith("results/"):
        app.env.metadata[page].update(orphan=True, nosearch=True)


def _from_root(link: str) -> str:
    """Return the target of one of the index's links, as a path from the root of the checkout."""
    return posixpath.normpath(posixpath.join(posixpath.dirname(INDEX), link))


def _toctree(caption: str, entries: list[str]) -> str:
    return "\n".join(["", "```{toctree}", ":hidden:", f":caption: {caption}", "", *entries, "```", ""])


def add_error_code(app: Any, kind: str, name: str, value: object, options: object, lines: list[str]) -> None:
    """Append each error class's ``code`` to its documentation. Drop module docstrings, which are for contributors."""
    if kind == "module":
        lines.clear()
    elif isinstance(value, type) and issubclass(value, DkvError) and value is not DkvError:
        lines += ["", f"Its ``code`` is ``{value.code}``.", ""]


def tidy_signature(
    app: Any, kind: str, name: str, value: object, options: object, arguments: str | None, returns: str | None
) -> tuple[str, str | None] | None:
    """A Sphinx hook that tidies the signatures in the manual.

    It hides the constructor arguments of error classes, because users only catch these errors. It also shows the
    default value ``time.monotonic`` by its name, because Sphinx cannot parse the function's ``repr``.
    """
    if not arguments:
        return None
    if isinstance(value, type) and issubclass(value, DkvError):
        return "", None
    return arguments.replace(repr(time.monotonic), "time.monotonic"), returns


def add_index_page(app: Any, error: Exception | None) -> None:
    """A Sphinx hook that copies the manual's start page to ``index.html``, where web servers look for it."""
    if error is None and app.builder.name == "html":
        shutil.copy(app.outdir / f"{root_doc}.html", app.outdir / "index.html")
