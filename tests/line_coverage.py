"""``python -m tests.line_coverage [PYTEST ARGUMENTS]`` measures with coverage.py which lines the tests run.

``COVERAGE_PROCESS_START`` starts coverage.py in every Python process. Its core ``sysmon`` needs no help with threads
or greenlets. But it saves only when a process exits, and none of its options helps against SIGKILL, which is how most
nodes and Locust processes end. So this module is also a plugin, which marks each line at once in a file that all
processes map into memory. That covers ``os._exit``, ``exec`` and forks too, and takes no thread or file descriptor.
"""

import json
import mmap
import os
import shutil
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator, Mapping
from pathlib import Path
from types import CodeType
from typing import Any

from coverage import Coverage
from coverage.sysmon import SysMonitor

from tests.paths import ROOT

PACKAGES = (ROOT / "dkv", ROOT / "harness" / "dkv_harness")
NOT_INSTALLED = (ROOT / "dkv" / "build.py", ROOT / "dkv" / "docs")
MARKS = "marks"
"""The file with one byte for each line of each source file. The byte is 1 once any process has run the line."""
PLACES = "places.json"
"""The file that maps each source file to the start and the end of its bytes in ``MARKS``."""
SETTINGS = """
[run]
core = sysmon
include = {include}
plugins = tests.line_coverage

[tests.line_coverage]
folder = {folder}
"""


def coverage_init(_registry: object, options: Mapping[str, str]) -> None:
    """Extend coverage.py's handler of a line's first run. coverage.py calls this in each process, before it starts."""
    folder = Path(options["folder"])
    places = json.loads((folder / PLACES).read_bytes())
    with (folder / MARKS).open("r+b") as file:
        marks = mmap.mmap(file.fileno(), 0, trackfd=False)
    record = SysMonitor.sysmon_line_lines

    def record_and_mark(monitor: Any, code: CodeType, line: int) -> Any:
        start, end = places.get(monitor.should_trace_cache[code.co_filename].source_filename, (0, 0))
        if start < start + line <= end:
            marks[start + line - 1] = 1
        return record(monitor, code, line)

    SysMonitor.sysmon_line_lines = record_and_mark
    Coverage.save = lambda _: None  # A data file for each process would only repeat the marks.


def prepare(folder: Path) -> dict[str, str]:
    """Create ``folder``, and return the variables with which a Python process records its lines there."""
    folder.mkdir(parents=True)
    places = {}
    size = 0
    for package in PACKAGES:
        for path in sorted(package.rglob("*.py")):
            if not any(map(path.is_relative_to, NOT_INSTALLED)):
                start, size = size, size + len(path.read_bytes().splitlines())
                places[str(path)] = start, size
    (folder / PLACES).write_text(json.dumps(places))
    (folder / MARKS).write_bytes(bytes(size))
    include = ", ".join(f"{package}/*" for package in PACKAGES)
    (folder / "settings").write_text(SETTINGS.format(folder=folder, include=include), "utf-8")
    return {"COVERAGE_PROCESS_START": str(folder / "settings")}


def marked_lines(folder: Path) -> dict[str, list[int]]:
    """Return the lines that ran, for each source file."""
    marks = (folder / MARKS).read_bytes()
    places = json.loads((folder / PLACES).read_bytes())
    return {path: [line for line, mark in enumerate(marks[slice(*place)], 1) if mark] for path, place in places.items()}


def analyse(lines: Mapping[str, list[int]], folder: Path) -> dict[Path, Any]:
    """Save ``lines`` as coverage.py's data file ``total``, and return the entry of each file in its JSON report."""
    coverage = Coverage(data_file=folder / "total", config_file=False)
    coverage.get_data().add_lines(lines)
    coverage.json_report(outfile=str(folder / "report.json"))
    files = json.loads((folder / "report.json").read_bytes())["files"]
    return {Path(name).resolve(): file for name, file in files.items()}


def functions_that_never_ran(files: Mapping[Path, Any]) -> Iterator[str]:
    for path, file in sorted(files.items()):
        for name, function in file["functions"].items():
            if name and function["missing_lines"] and not function["executed_lines"]:
                yield f"{path.relative_to(ROOT)}:{function['start_line']} {name}"


def package_table(files: Mapping[Path, Any]) -> Iterator[str]:
    """Yield a row for each of ``PACKAGES`` as a whole, and for each package directly inside it."""
    statements: Counter[str] = Counter()
    ran: Counter[str] = Counter()
    for path, file in files.items():
        package = next(filter(path.is_relative_to, PACKAGES))
        folders = path.parent.relative_to(package.parent).parts
        for name in {folders[0], ".".join(folders[:2])}:
            statements[name] += file["summary"]["num_statements"]
            ran[name] += file["summary"]["covered_lines"]
    yield f"{'package':<28}{'statements':>11}{'ran':>8}{'share':>8}"
    for name, count in sorted((+statements).items()):
        yield f"{name:<28}{count:>11}{ran[name]:>8}{ran[name] / count:>8.1%}"


def main(arguments: list[str]) -> int:
    """Run pytest, print the report also if tests have failed, and return pytest's exit code."""
    if str(ROOT) not in sys.path[1:]:  # Otherwise processes would miss the plugin, or run a compiled dkv.
        sys.exit("Install this checkout first: pip install -e '.[dev]'")
    folder = ROOT / "runs" / "coverage"
    shutil.rmtree(folder, ignore_errors=True)
    code = subprocess.call([sys.executable, "-m", "pytest", *arguments], env=os.environ | prepare(folder))
    files = analyse(marked_lines(folder), folder)
    functions = [*functions_that_never_ran(files)]
    print(f"\nFunctions that never ran: {len(functions)}", *functions, "", *package_table(files), sep="\n")
    return code


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
