"""Reads a run's directory and writes the reports into it."""

from dataclasses import replace
from functools import partial
from pathlib import Path

from dkv_harness.errors import Refused
from dkv_harness.report import elections, logs, page, summary, text, theme
from dkv_harness.report.recording import FILES, Recording, parse

PAGE = "report.html"
TEXT = "report.txt"
JUNIT = "junit.xml"


def write(run_directory: Path) -> Path:
    """Write PAGE, TEXT and JUNIT, and return the page's path. Raises Refused if the directory does not hold a run."""
    files = {name: path.read_bytes() for name in FILES if (path := run_directory / name).is_file()}
    if not files:
        raise Refused(f"{run_directory} is not the directory of a chaos run: it has none of {', '.join(FILES)}")
    recording = parse(str(run_directory), files)
    if recording.manifest.get("kind") == "locust":
        raise Refused(f"{run_directory} holds a load test, not a chaos run: its verdict is in its own {PAGE}")
    read = partial(_read, run_directory / "cluster" / "nodes")
    crashes = next(filter(None, (check.detail.get(logs.CRASH_OFFSETS) for check in recording.verdict.checks)), None)
    excerpt = logs.excerpt(recording.log_sizes, summary.moment_s(recording), read, crashes)
    samples = elections.with_logged_leaders(recording.samples, excerpt.lines)
    recording = replace(recording, logs=excerpt, samples=samples)
    for name, content in rendered(recording).items():
        (run_directory / name).write_text(content, "utf-8")
    return run_directory / PAGE


def _read(nodes: Path, name: str, start: int, end: int) -> bytes:
    """Read a range of a node's log. An unreadable log counts as empty, so that the verdict is still reported."""
    try:
        with (nodes / name).open("rb") as file:
            file.seek(start)
            return file.read(end - start)
    except OSError:
        return b""


def rendered(recording: Recording) -> dict[str, str]:
    """Render all reports, and return them by file name."""
    plain = text.render(recording)
    return {
        PAGE: page.render(recording, plain, {name: theme.asset(__package__, name) for name in page.ASSETS}),
        TEXT: plain,
        JUNIT: text.render_junit(recording, plain),
    }
