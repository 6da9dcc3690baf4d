"""Which lines of a log are kept, and at which times."""

from __future__ import annotations

from pathlib import Path

import pytest
from dkv_harness.experiment import log_excerpts
from dkv_harness.experiment.log_excerpts import LINE_CHARS_MAX, LINES_AFTER, LINES_BEFORE, LogExcerpts


def written(path: Path, pieces: list[bytes]) -> LogExcerpts:
    """A piece a second."""
    now_s = 0
    excerpts = LogExcerpts(lambda: {("n1", "log"): path, ("n2", "log"): path.with_name("none")}, lambda: now_s)
    with path.open("wb", buffering=0) as file:
        for piece in pieces:
            file.write(piece)
            excerpts.look()
            now_s += 1
    return excerpts


@pytest.mark.parametrize(
    ("read_bytes", "first", "end"), [(10**6, 501 - LINES_BEFORE, 501 + LINES_AFTER), (40, 492, 511)]
)
def test_the_lines_around_a_moment(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, read_bytes: int, first: int, end: int
) -> None:
    monkeypatch.setattr(log_excerpts, "READ_BYTES_MAX", read_bytes)
    lines = written(tmp_path / "log", [b"%d\n" % number for number in range(1000)]).around(500)
    assert [(line.time_s, line.text) for line in lines] == [(number, str(number)) for number in range(first, end)]


def test_a_line_has_the_time_of_its_end_and_a_bounded_length(tmp_path: Path) -> None:
    first, second = written(tmp_path / "log", [b"be", b"gun \xff\n\n", b"a" * 9000 + b"end"]).around(9)
    assert (first.time_s, first.text) == (1, "begun \ufffd")
    assert (second.time_s, len(second.text), second.text[-3:]) == (2, LINE_CHARS_MAX, "end")
