"""The index of all results: generated, and as it is committed."""

import re
from pathlib import Path

import pytest

from tests import results_index as index

RESULTS = Path(__file__).parent.parent / "results"


def test_the_committed_index_matches_the_one_generated_from_the_result_directories() -> None:
    """If this fails: ``python -m tests.results_index results``."""
    assert (RESULTS / index.README).read_text("utf-8") == index.index(RESULTS)


def test_no_result_file_contains_an_absolute_local_path() -> None:
    files = [path for run in index.kept_runs(RESULTS) for path in run.rglob("*") if path.is_file()]
    assert [path for path in files if re.search(rb"(?<![\w.])/(tmp|home|root|work|Users)/", path.read_bytes())] == []


def test_every_result_has_a_description_in_the_index() -> None:
    rows = [line for line in index.index(RESULTS).splitlines() if line.startswith("| [")]
    assert len(rows) >= 4
    assert [row for row in rows if len(row.split(" | ")[1]) < 30] == []


@pytest.mark.parametrize(
    ("page", "said"),
    [
        ("# Title\n\nA paragraph.\n\n> What it is,\n> in two lines.\n\n> Another.\n", "What it is, in two lines."),
        (
            "# Title\n\n![plot](x.svg)\n\n- list\n\nWhat it is, in\ntwo lines. More of it.\n",
            "What it is, in two lines.",
        ),
        ("# Title\n\n**Question.** Is it?\n", "**Question.** Is it?"),
        ("# Title\n", ""),
        ("", ""),
    ],
)
def test_the_summary_sentence_of_a_page_is_extracted(page: str, said: str) -> None:
    assert index.sentence(page) == said


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-le"])
def test_the_index_reads_pages_with_windows_encodings_and_line_endings(tmp_path: Path, encoding: str) -> None:
    (tmp_path / "a").mkdir()
    (tmp_path / "a" / "README.md").write_bytes("# Größe\r\n\r\nPlain words\r\nof it.\r\n".encode(encoding))
    (tmp_path / "b").mkdir()
    (tmp_path / "b" / "manifest.json").write_bytes('{\r\n"question": "Is it?"}'.encode(encoding))
    assert index.index(tmp_path) == index.HEAD + (
        "| [a](a/README.md) | Plain words of it. |\n| [b](b/manifest.json) | Is it? |\n"
    )


def test_a_page_in_a_legacy_encoding_is_refused_with_its_name_and_line(tmp_path: Path) -> None:
    (tmp_path / "PAGE.md").write_bytes("# P\n\nGröße\n".encode("cp1252"))
    with pytest.raises(ValueError, match=r"PAGE\.md: line 3 is neither UTF-8 nor UTF-16"):
        index.index(tmp_path)


def test_the_index_links_to_each_result_by_a_relative_path_and_omits_itself(tmp_path: Path) -> None:
    for name, content in {
        "b/summary.md": "# B\n\n> See [here](x.md), [there](https://example.org/y), [a part](#part) | and more.\n",
        "b/README.md": "> Not this.\n",
        "a/README.md": "# A\n\nPlain words.\n",
        "c/manifest.json": '{"question": "Does it?"}',
        "2027-01-01-120000-bench-quick/summary.md": "> A default run of bench.\n",
        "d/samples.jsonl": "",
        "PAGE.md": "# P\n\nOne sentence. Another one.\n",
        "README.md": "old",
    }.items():
        path = tmp_path / name
        path.parent.mkdir(exist_ok=True)
        path.write_text(content)
    assert index.write(tmp_path).read_text() == index.HEAD + (
        "| [a](a/README.md) | Plain words. |\n"
        "| [b](b/summary.md) | See [here](b/x.md), [there](https://example.org/y), [a part](#part) \\| and more. |\n"
        "| [c](c/manifest.json) | Does it? |\n"
        "\n[PAGE.md](PAGE.md): One sentence.\n"
    )
    assert index.index(tmp_path) == (tmp_path / "README.md").read_text(), "the index is not part of itself"
