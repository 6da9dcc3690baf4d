"""Runs the ``dkv`` command, so that the testbed administers a cluster with the same tool as a human operator."""

import os
from pathlib import Path
lazy import subprocess

from dkv_harness.cluster.processes.process import module_command, without_settings
from dkv_harness.errors import Refused, Undecided, describe_exit

COMMAND_S = 120.0
"""The usual timeout of a command. The slowest is ``recover``, which takes seconds for a million keys."""


def run_dkv(*words: str | Path, timeout_s: float = COMMAND_S) -> str:
    """Return what the command prints. Raises Refused if it fails, and Undecided if it does not end."""
    try:
        done = subprocess.run(
            [*module_command("dkv"), *words],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            errors="surrogateescape",  # It prints paths in the locale's encoding, which need not be UTF-8.
            timeout=timeout_s,
            env=without_settings(os.environ),
            check=False,
        )
    except subprocess.TimeoutExpired:
        raise Undecided(f"`dkv {words[0]}` did not end within {timeout_s:g} s and was killed") from None
    if done.returncode:
        said = " ".join((done.stderr or done.stdout).strip().splitlines()[-3:])
        raise Refused(f"`dkv {words[0]}` ended {describe_exit(done.returncode)}: {said}")
    return done.stdout
