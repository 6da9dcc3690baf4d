"""A reader of a tutorial, who saves its files, types its commands, and compares their output with the page."""

import json
import os
import re
import signal
import subprocess
import sys
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from tests.system.testbed import PATIENCE_S

ROOT = Path(__file__).parents[2]
MODULES = {"dkv": "dkv", "dkv-harness": "dkv_harness", "locust": "locust", "pytest": "pytest"}
SHELL = "".join(f'{name}() {{ "$PYTHON" -m {module} "$@"; }}\n' for name, module in MODULES.items())
SHELL += 'python() { "$PYTHON" "$@"; }\n'
"""Makes the page's programs those of the Python that runs the tests, whatever is on PATH."""


class Step(NamedTuple):
    """A command that follows ``$`` on the page, and the output below it."""

    command: str
    shown: str


def pattern_of(shown):
    """Numbers and so the nodes' names vary, as do units of time and widths of columns. … stands for anything."""
    pattern = r"\s+".join(map(re.escape, shown.removesuffix(" · …").split()))
    pattern = re.sub(r"\d+(?:,\d{3})*(?:\\\.\d+)?", r"[\\d,.]+", pattern)
    return re.sub(r"(?<=\]\+\\s\+)m?s\b", "m?s", pattern).replace("…", ".*")


def assert_shown(step, told):
    for line in step.shown.splitlines():
        assert re.search(pattern_of(line), told), f"{step.command}: {line!r} is not in {told}"


class Reader:
    """Follows the page at ``path`` in ``folder``. As a context manager, it stops the page's cluster at the end."""

    def __init__(self, path, folder):
        page = (ROOT / path).read_text()
        found = re.findall(r"^\$ (.*)\n((?:(?!\$ |```).*\n)*)", page.replace("\\\n", ""), re.MULTILINE)
        self.steps = [Step(*each) for each in found]
        self.files = dict(re.findall(r"Save this as `(\S+)`.*?```python\n(.*?)```", page, re.DOTALL))
        assert len(self.steps) == page.count("\n$ ")
        self.has_unsaved_code = len(self.files) != page.count("```python")
        self.folder = folder
        self.environment = {name: text for name, text in os.environ.items() if not name.startswith(("DKV_", "PYTEST_"))}
        self.environment["PYTHON"] = sys.executable
        self._addresses = {}
        self._save_files()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.run("dkv-harness down")

    def follow(self, step, exit_code=0):
        """Type the step's command, which must print what the page shows. Return all that it printed."""
        told = self.typed(step.command, exit_code)
        assert_shown(step, told)
        if step.command.startswith("dkv-harness up"):
            self._adopt_addresses()
        return told

    def typed(self, command, exit_code=0):
        done = self.run(command)
        assert done.returncode == exit_code, f"{command}: {done.stdout}{done.stderr}"
        return done.stdout

    def run(self, command):
        return subprocess.run(
            ["bash", "-c", SHELL + self._with_addresses(command)],
            cwd=self.folder,
            env=self.environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=3 * PATIENCE_S,
        )

    @contextmanager
    def started(self, command):
        """Leave a command running in a terminal, until Ctrl-C after the block. Yields the file with its output."""
        told = self.folder / "terminal.txt"
        words = ["bash", "-c", SHELL + self._with_addresses(command)]
        with told.open("wb") as output:
            pipes = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output}
            with subprocess.Popen(words, cwd=self.folder, env=self.environment, process_group=0, **pipes) as process:
                try:
                    yield told
                    os.killpg(process.pid, signal.SIGINT)
                    process.wait(PATIENCE_S)
                finally:
                    with suppress(ProcessLookupError):
                        os.killpg(process.pid, signal.SIGKILL)

    def _adopt_addresses(self):
        nodes = json.loads(self.typed("dkv-harness status -o json"))["nodes"]
        self._addresses = {node["name"]: node["url"].removeprefix("http://") for node in nodes}
        if self._addresses["n1"] != "127.0.0.1:30001":  # The ports were taken.
            self.environment["DKV_NODES"] = ",".join(self._addresses.values())
        self._save_files()

    def _with_addresses(self, text):
        return re.sub(r"127\.0\.0\.1:3000(\d)", lambda found: self._addresses.get(f"n{found[1]}", found[0]), text)

    def _save_files(self):
        for name, code in self.files.items():
            (self.folder / name).write_text(self._with_addresses(code))
