"""Performs one run of ``measure``: it starts a new cluster, and runs a headless Locust that saves its result.

The cluster is new so that a run inherits nothing from the previous one, such as a backlog of requests or killed nodes.
"""

import asyncio
import json
import os
import shutil
import signal
import socket
import subprocess
import tempfile
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import msgspec

from dkv_harness.cluster import provisioning
from dkv_harness.cluster.access import security
from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.cluster.configuration.spec import DKV
from dkv_harness.cluster.processes.process import die_with_parent, module_command, without_settings
from dkv_harness.errors import HarnessError, Undecided, UsageError, describe_exit
from dkv_harness.load.options.flags import NEEDS_KV_USER, NeedsKvUser
from dkv_harness.measure.factors import Variant
from dkv_harness.measure.locust_words import OUTPUT_FOLDER, Settings, locustfiles
from dkv_harness.results import recording
from dkv_harness.results.record import Result, SearchStep
from dkv_harness.runtime import linux, signals
from dkv_harness.runtime.masking import hide_arguments, masked
from dkv_harness.systems.supervised.dkv import DkvSystem

LOG = "locust.log"
CLUSTER = "cluster"
"""The folder of a run's nodes. Their logs stay only if the run has failed."""
LOOPBACK = "127.0.0.1"
POLL_S = 0.1
SLACK_S = 300.0
SLACK_FACTOR = 5
"""Locust's timeout is SLACK_FACTOR times its expected duration, plus SLACK_S. After that it is assumed to hang."""


class Unpaced(HarnessError):
    """Raised if the locustfile's users cannot send at a given rate. Both the limit search and fixed-rate rounds need
    that.
    """


def settings(words: Sequence[str]) -> Settings:
    """Ask Locust which options the arguments ``words`` and its configuration set. Raises UsageError if it rejects them.

    An exception in a locustfile does not count as a rejection, since the file may need the cluster as soon as it is
    imported. Locust is then asked again without that file, and cannot know the flags that the file adds.
    """
    hide_arguments(words)
    with tempfile.TemporaryDirectory(prefix="dkv-") as folder:
        log = Path(folder, LOG)
        answer = Path(folder, "settings.json")
        asking = [*words, "--dkv-describe", str(answer), "-f"]
        signals.run(_locust([*asking, locustfiles(words)], {}, log, 0))
        has_raised = not answer.exists() and "Traceback" in _text_of(log)
        if has_raised:
            signals.run(_locust([*asking, locustfiles([])], {}, log, 0))
        if not answer.exists():
            raise UsageError(masked(f"Locust rejects the arguments after --, or its configuration: {_last_line(log)}"))
        found = msgspec.convert(json.loads(answer.read_text()), Settings)
    if found.unknown and not has_raised:
        refusal = f"Locust refuses its options: unrecognized arguments: {' '.join(found.unknown)}"
        if "locustfile" in found.configured:
            refusal += f". If your locustfile adds them, name it after --: -f {found.configured['locustfile']}"
        raise UsageError(masked(refusal))
    return found


def for_workers(count: int) -> list[str]:
    """Return Locust's arguments for starting ``count`` workers, with the master on a free loopback port.

    By default, Locust's master listens on a fixed port on all addresses.
    """
    if not count:
        return []
    with socket.create_server((LOOPBACK, 0)) as probe:
        port = probe.getsockname()[1]
    master = [f"--master-bind-host={LOOPBACK}", f"--master-bind-port={port}"]
    return [f"--processes={count}", *master, f"--master-host={LOOPBACK}", f"--master-port={port}"]


async def run(
    variant: Variant, words: Sequence[str], folder: Path, expected_s: float, on_step: Callable[[SearchStep], None]
) -> Result:
    """Run one load test on a new cluster, and return the result that it saved in ``folder``, whether it passed or not.

    Raises HarnessError if it saved no result.
    """
    run_dir = RunDir(folder / CLUSTER)
    cluster = _dkv_cluster if variant.spec.system == DKV else _other_cluster
    async with cluster(variant, run_dir) as (flags, variables):
        words = [*words, "--headless", "--only-summary", *flags, "--dkv-out", str(folder)]
        (folder / OUTPUT_FOLDER).mkdir()
        try:
            code = await _locust(words, variables, folder / LOG, expected_s, on_step)
        finally:
            with suppress(OSError):  # It stays if Locust has written to it.
                (folder / OUTPUT_FOLDER).rmdir()
    if not (folder / recording.RESULT).exists():
        if code == NeedsKvUser.EXIT_CODE:
            shutil.rmtree(folder)
            raise Unpaced(NEEDS_KV_USER)
        raise HarnessError(f"Locust saved no results ({describe_exit(code)}): {_last_line(folder / LOG)}")
    kept = recording.read(folder)
    if kept.manifest["conditions"] is None:  # They are known of every cluster of the testbed.
        raise HarnessError(
            "the load went to another cluster than the one that `measure` started: do not set a host for a KvUser, "
            "in its class or with -H"
        )
    if code == 0:
        shutil.rmtree(run_dir.path, ignore_errors=True)
    return kept.results[0]


@asynccontextmanager
async def _dkv_cluster(variant: Variant, run_dir: RunDir) -> AsyncIterator[tuple[list[str], dict[str, str]]]:
    """Run dkv's nodes and the services within a block, which gets the flags and the variables that lead there."""
    system = DkvSystem(run_dir, variant.spec)
    try:
        await system.start()
        await asyncio.to_thread(provisioning.provide, system.cluster, variant.setup)
        yield ["--dkv-run-dir", str(run_dir.path)], _variables_of(system)
    finally:
        system.cluster.cancelled.set()
        await system.stop()
        run_dir.mask_commands()
        for private in (run_dir.secrets, *run_dir.path.glob("nodes/*/data")):
            shutil.rmtree(private, ignore_errors=True)


@asynccontextmanager
async def _other_cluster(variant: Variant, run_dir: RunDir) -> AsyncIterator[tuple[list[str], dict[str, str]]]:
    """Let Locust start another system's nodes. ``TMPDIR`` puts their data on the same disk as that of dkv's nodes."""
    spec = variant.spec
    run_dir.path.mkdir(parents=True)
    try:
        yield [f"--dkv-system={spec.system}", f"--dkv-nodes={spec.count}"], {"TMPDIR": str(run_dir.path.absolute())}
    finally:
        shutil.rmtree(run_dir.path, ignore_errors=True)


def _variables_of(system: DkvSystem) -> dict[str, str]:
    """Return the variables by which ``Client.from_env`` in a user's locustfile finds the cluster."""
    return {"DKV_NODES": ",".join(node.rest for node in system.roster.nodes), **security.variables(system.run_dir)}


async def _locust(
    words: Sequence[str],
    variables: Mapping[str, str],
    log: Path,
    expected_s: float,
    on_step: Callable[[SearchStep], None] = lambda _: None,
) -> int:
    """Run Locust, and return its exit code. None of its processes outlives the call."""
    timeout_s = SLACK_FACTOR * expected_s + SLACK_S
    process = _spawn(words, variables, log)
    steps = recording.NewSteps(log.parent)
    try:
        async with asyncio.timeout(timeout_s):
            while not linux.has_ended(process.pid):  # Unreaped, it keeps its group's id in use.
                await asyncio.sleep(POLL_S)
                for step in steps.take():
                    on_step(step)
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
