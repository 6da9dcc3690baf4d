"""Runs a program in a new interpreter."""

import subprocess
import sys


def run_python(code: str, *args: str) -> str:
    """What it prints; it may write nothing else, such as a warning."""
    command = [sys.executable, "-W", "always::ResourceWarning", "-W", "ignore::DeprecationWarning", "-c", code, *args]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert (done.returncode, done.stderr) == (0, ""), done
    return done.stdout
