"""One run of a curve: a new cluster, and a headless Locust that keeps its figures.

Each run has a new cluster, so that no run inherits the backlog of a search, or the nodes that an event has killed.
"""

from __future__ import annotations

import asyncio
import os
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.cluster.configuration.spec import ClusterSpec
from dkv_harness.cluster.processes.process import die_with_parent, module_command, without_settings
from dkv_harness.errors import HarnessError, Undecided, UsageError, describe_exit
from dkv_harness.load.clients.targets import OTHER_CLUSTER
from dkv_harness.load.options.flags import NEEDS_KV_USER
from dkv_harness.measures import recording
from dkv_harness.measures.recording import Recording
from dkv_harness.runtime import linux
from dkv_harness.systems.supervised.dkv import DkvSystem

LOG = "locust.log"
CLUSTER = "cluster"
"""The folder of a run's nodes. Their logs stay only if the run has failed."""
POLL_S = 0.1
SLACK_S = 300.0
SLACK_FACTOR = 5
"""Locust is given SLACK_FACTOR times its expected time, and SLACK_S more. After that it is taken to hang."""


class Unpaced(HarnessError):
    """The locustfile's users keep their own pace, so they can neither search for a limit nor hold a rate."""


async def check(words: Sequence[str]) -> None:
    """Run Locust without a cluster, and raise UsageError if it refuses these arguments.

    An exception in a locustfile is no refusal, since the file may need the cluster as soon as it is imported.
    """
    with tempfile.TemporaryDirectory(prefix="dkv-") as folder:
        log = Path(folder, LOG)
        if await _locust(words, {}, log, 0) and "Traceback" not in _text_of(log):
            raise UsageError(f"Locust refuses the words after --: {_last_line(log)}")


async def run(spec: ClusterSpec, words: Sequence[str], folder: Path, expected_s: float) -> Recording:
    """Return the run that Locust has kept in ``folder``, passed or not. Raises HarnessError if it has kept none."""
    run_dir = RunDir(folder / CLUSTER)
    system = DkvSystem(run_dir, spec)
    words = [*words, "--headless", "--only-summary", "--dkv-run-dir", str(run_dir.path), "--dkv-out", str(folder)]
    try:
        await system.start()
        code = await _locust(words, _variables_of(system), folder / LOG, expected_s)
    finally:
        await system.stop()
        run_dir.mask_commands()
        for private in (run_dir.secrets, *run_dir.path.glob("nodes/*/data")):
            shutil.rmtree(private, ignore_errors=True)
    if OTHER_CLUSTER in _text_of(folder / LOG):
        raise HarnessError("the load went to another cluster: give a KvUser no host, neither in its class nor by -H")
    if code == 0:
        shutil.rmtree(run_dir.path, ignore_errors=True)
    if (folder / recording.MANIFEST).exists():
        return recording.read(folder)
    if NEEDS_KV_USER in _text_of(folder / LOG):
        shutil.rmtree(folder)
        raise Unpaced(NEEDS_KV_USER)
    raise HarnessError(f"Locust kept no figures ({describe_exit(code)}): {_last_line(folder / LOG)}")


def _variables_of(system: DkvSystem) -> dict[str, str]:
    """Return the variables by which ``Client.from_env`` in a user's locustfile finds the cluster."""
    variables = {"DKV_NODES": ",".join(node.rest for node in system.roster.nodes)}
    if system.spec.production:
        variables["DKV_TLS_CA"] = str(system.run_dir.authority)
        variables["DKV_TOKEN_FILE"] = str(system.run_dir.root_token)
    return variables


async def _locust(words: Sequence[str], variables: Mapping[str, str], log: Path, expected_s: float) -> int:
    """Run Locust, and return its exit code. None of its processes outlives the call."""
    timeout_s = SLACK_FACTOR * expected_s + SLACK_S
    process = _spawn(words, variables, log)
    try:
        async with asyncio.timeout(timeout_s):
            while not linux.has_ended(process.pid):  # noqa: ASYNC110 - unreaped, it keeps its group's id in use
                await asyncio.sleep(POLL_S)
    except TimeoutError:
        raise Undecided(f"Locust did not end within {timeout_s:.0f} s") from None
    finally:
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()
    return process.returncode


def _spawn(words: Sequence[str], variables: Mapping[str, str], log: Path) -> subprocess.Popen[bytes]:
    with log.open("wb") as output:
        return subprocess.Popen(
            [*module_command("locust"), *words],
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            env={**without_settings(os.environ), **variables},
            start_new_session=True,
            preexec_fn=die_with_parent(os.getpid()),
        )


def _text_of(log: Path) -> str:
    return log.read_text(errors="replace")


def _last_line(log: Path) -> str:
    return _text_of(log).strip().rpartition("\n")[2]
