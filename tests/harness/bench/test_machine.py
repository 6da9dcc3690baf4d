"""The machine's own measure: a real server, a real load, and what is kept of it."""

import json
import os
import threading
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, cast

import pytest
from dkv_harness.bench import machine_speed, process_usage, stall_detector
from dkv_harness.bench.contenders import Unmeasurable
from dkv_harness.bench.progress import LineProgress
from dkv_harness.bench.runner import ATTEMPTS, Runner
from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.errors import HarnessError
from dkv_harness.results.recording import MANIFEST, RunFiles


@pytest.mark.slow
@pytest.mark.asyncio
async def test_each_machine_baseline_measurement_is_written_to_the_manifest_immediately(tmp_path: Path) -> None:
    files = RunFiles(tmp_path, {"seed": 1})
    async with machine_speed.calibrating(files) as measure:
        for count in (1, 2):
            await measure()
            rates = json.loads((tmp_path / MANIFEST).read_bytes())[machine_speed.MANIFEST_KEY]
            assert len(rates) == count
            assert min(rates) > 0


# A machine that stood still, and what is done again because of it.


def test_a_slow_disk_flush_is_detected_as_a_machine_stall(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    flushed = threading.Event()
    monkeypatch.setattr(stall_detector, "FLUSH_PERIOD_S", 0.001)
    monkeypatch.setattr("dkv.runtime.linux.sync_data", lambda _: flushed.wait(10.0))
    with stall_detector.StallDetector(tmp_path) as found:
        while found.longest_s < 0.05:
            time.sleep(0.001)
    flushed.set()
    longest_s = found.longest_s
    assert longest_s >= 0.05, "also of one that nobody waited for"
    time.sleep(0.002)
    assert found.longest_s == longest_s, "nobody looks any more"


def pausing(monkeypatch: pytest.MonkeyPatch, *pauses_s: float) -> None:
    """Of these lengths, one after the other, and then none."""
    left = list(pauses_s)

    class Told:
        def __init__(self, _: Path) -> None:
            self.longest_s = left.pop(0) if left else 0.0

        def __enter__(self) -> Told:
            return self

        def __exit__(self, *_: object) -> None: ...

    monkeypatch.setattr("dkv_harness.bench.runner.StallDetector", Told)


@pytest.fixture
def runner(tmp_path: Path) -> Runner:
    """Without contenders."""
    return Runner(cast(Any, None), RunFiles(tmp_path, {}), LineProgress(as_json=False), seed=1)


def blocks(*ends: str | HarnessError) -> Callable[[], Awaitable[str]]:
    """One that ends otherwise each time."""
    left = iter(ends)

    async def block() -> str:
        if isinstance(end := next(left), HarnessError):
            raise end
        return end

    return block


@pytest.mark.asyncio
async def test_a_measurement_is_repeated_if_the_machine_stalled_during_it(
    runner: Runner, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    pausing(monkeypatch, 61.0, 30.0)
    assert await runner.retry_after_stalls("a block", blocks("slow", HarnessError("no end"), "quick")) == "quick"
    assert json.loads((runner.files.path / MANIFEST).read_bytes())[stall_detector.PAUSES] == [61.0, 30.0]
    assert capsys.readouterr().out.splitlines() == [
        f"a block: the machine stalled for {seconds:.1f} s, so the measurement is repeated" for seconds in (61, 30)
    ]


@pytest.mark.asyncio
async def test_a_failed_measurement_is_retried_only_if_the_machine_stalled_during_it(
    runner: Runner, monkeypatch: pytest.MonkeyPatch
) -> None:
    pausing(monkeypatch, 0.1, 61.0)
    with pytest.raises(HarnessError, match="no end"):
        await runner.retry_after_stalls("a block", blocks(HarnessError("no end")))
    with pytest.raises(Unmeasurable):
        await runner.retry_after_stalls("a block", blocks(Unmeasurable("404")))


@pytest.mark.asyncio
async def test_the_result_of_the_last_allowed_attempt_is_kept_even_if_the_machine_stalled(
    runner: Runner, monkeypatch: pytest.MonkeyPatch
) -> None:
    pausing(monkeypatch, *[9.0] * ATTEMPTS * 2)
    assert await runner.retry_after_stalls("a block", blocks(*["slow"] * (ATTEMPTS - 1), "last")) == "last"
    with pytest.raises(HarnessError, match="never"):
        await runner.retry_after_stalls("a block", blocks(*["slow"] * (ATTEMPTS - 1), HarnessError("never")))


class Failing:
    """A contender that does not start ``failures`` times."""

    name, failures = "fake", 1

    def __init__(self, path: Path) -> None:
        self.system, self.run_dir = self, RunDir(path)

    async def start(self) -> None:
        self.run_dir.path.mkdir(parents=True)
        if Failing.failures:
            Failing.failures -= 1
            raise HarnessError("the supervisor did not answer")

    async def wait_settled(self) -> None: ...

    async def stop(self) -> None: ...

    def crashes(self) -> list[str]:
        return []

    def configuration(self) -> dict[str, Any]:
        return {"version": "fake 1"}


@pytest.mark.asyncio
async def test_a_cluster_start_that_failed_during_a_machine_stall_is_retried_in_a_new_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    files = RunFiles(tmp_path, {})
    make = cast(Any, lambda system, nodes, folder: Failing(files.nodes / folder))
    pausing(monkeypatch, 20.0)
    async with Runner(make, files, LineProgress(as_json=False), seed=1).up("fake", 3, "x") as contender:
        assert contender.system.run_dir.path.name == "fake-3-x-2"
    assert [path.name for path in files.nodes.iterdir()] == ["fake-3-x"], "what broke is looked at later"


# What the kernel tells of a process, on this one.


def test_cpu_use_counts_a_busy_process_and_ignores_a_missing_one() -> None:
    pids = {"n1": os.getpid(), "n2": 2**22 + 1}
    before = process_usage.cpu_s(pids)
    until = time.process_time() + 0.1
    while time.process_time() < until:
        pass
    after = process_usage.cpu_s(pids)
    used = process_usage.cores(before, after, 0.1)
    assert used.servers >= 0.8, "counted in ticks of 10 ms"
    assert used.busiest == used.servers, "who is gone uses nothing"


def test_memory_use_allocated_disk_space_and_written_bytes_can_be_measured(tmp_path: Path) -> None:
    assert process_usage.memory_bytes(os.getpid()) > 1 << 20
    (tmp_path / "a").mkdir()
    (tmp_path / "a" / "file").write_bytes(os.urandom(1 << 20))
    with (tmp_path / "sparse").open("wb") as file:
        file.truncate(1 << 30)
    assert 1 << 20 <= process_usage.disk_bytes([tmp_path]) < 1 << 22, "what is only reserved does not count"
    assert process_usage.written_bytes(os.getpid()) >= 0


def test_a_file_that_is_deleted_while_the_disk_is_measured_does_not_count(tmp_path, monkeypatch):
    (tmp_path / "kept").write_bytes(b"x" * 8192)
    kept_bytes = process_usage.disk_bytes([tmp_path])
    monkeypatch.setattr(process_usage.os, "walk", lambda path: [(path, [], ["deleted", "kept"])])
    assert process_usage.disk_bytes([tmp_path]) == kept_bytes > 0
