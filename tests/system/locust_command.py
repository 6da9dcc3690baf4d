"""Runs Locust and other programs as processes, without the variables of dkv and Locust that the caller has set."""

import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from tests.system.testbed import PATIENCE_S

LOCUST = (sys.executable, "-m", "locust")
LOCUSTS_DEPRECATIONS = re.compile(r"^.*/locust/[\w/]+\.py:\d+: DeprecationWarning: .*\n  .*\n", re.MULTILINE)
"""Locust always shows these about its own code, whatever ``-W`` says. They come and go with its dependencies."""
AFTER = """
import gevent
from locust import events

@events.spawning_complete.add_listener
def begin(**_):
    def wait():
        while not (%s):
            gevent.sleep(0.05)
        env.runner.quit()

    if "env" in globals() and not env.parsed_options.worker:  # A worker may hear this before its init.
        gevent.spawn(wait)

@events.init.add_listener
def init(environment, **_):
    global env
    env = environment
"""
"""A second locustfile, which ends the run when all users are there and something has become true."""
SHOP = Path(__file__).parents[2] / "harness" / "docs" / "shop"
SHOP_COMMAND = (sys.executable, "-m", "flask", "--app", str(SHOP / "app.py"), "run", "--port")


def clean(**more: str) -> dict[str, str]:
    return {name: value for name, value in os.environ.items() if not name.startswith(("DKV_", "LOCUST_"))} | more


def run(folder: Path, *command: str, **environ: str) -> tuple[int, str]:
    done = subprocess.run(
        command, cwd=folder, env=clean(**environ), input="", capture_output=True, text=True, timeout=2 * PATIENCE_S
    )
    assert "Traceback" not in done.stderr, done.stderr
    return done.returncode, done.stdout + LOCUSTS_DEPRECATIONS.sub("", done.stderr)


@contextmanager
def started(folder: Path, *command: str, **environ: str) -> Iterator[subprocess.Popen[bytes]]:
    """A process in a group of its own, whose output goes to the file ``told``."""
    with (folder / "told").open("wb") as told:
        pipes = {"stdin": subprocess.DEVNULL, "stdout": told, "stderr": told}
        with subprocess.Popen(command, cwd=folder, env=clean(**environ), process_group=0, **pipes) as process:
            try:
                yield process
            finally:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
