"""Contenders that start no process, and record what a benchmark does to them."""

import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any, cast

from dkv_harness.bench import matrix
from dkv_harness.bench import run as run_module
from dkv_harness.bench.contenders import ONE_EACH, Leader, Unmeasurable
from dkv_harness.bench.generator_process import LoadResult
from dkv_harness.bench.run import MatrixRun
from dkv_harness.bench.runner import Runner
from dkv_harness.bench.traffic import Traffic, Values
from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.generators.dialects import DkvDialect
from dkv_harness.results import recording
from dkv_harness.results.measurements import Cell, Figure, Sample
from dkv_harness.results.recording import RunFiles

NODES = ("n1", "n2", "n3")


class Fake:
    """A contender and its system. ``moves``: the blocks after which another node leads. ``broken``: its crashes."""

    dialect = DkvDialect()
    connection_counts: Sequence[int] = (ONE_EACH,)

    def __init__(self, name: str, path: Path, calls: list[tuple[str, ...]]) -> None:
        self.name, self.system, self.run_dir, self._calls = name, self, RunDir(path), calls
        self.moves: set[int] = set()
        self.broken: list[str] = []
        self.unable: set[str] = set()
        self.late = ""
        self.miscounted: set[int] = set()
        """The blocks of which its own counter misses a reply."""
        self.completed: dict[int, int] = {}
        """By the number of connections; 200 on any other."""
        self._loads, self._term, self._served = 0, 1, 0

    def note(self, *what: str) -> None:
        self._calls.append((self.name, *what))

    def generator(self, cell: Cell, connections: int) -> str:
        return "fake"

    def configuration(self) -> dict[str, Any]:
        return {"version": f"{self.name} 1", "durability": "none", "nodes": {}}

    def pids(self) -> dict[str, int]:
        return dict.fromkeys(NODES, os.getpid())

    def crashes(self) -> list[str]:
        return self.broken

    def targets(self, cell: Cell, leader: Leader) -> list[str]:
        return [leader.name]

    async def start(self) -> None:
        self.note("start")

    async def stop(self) -> None:
        self.note("stop")

    async def pause_all(self) -> None:
        self.note("pause")

    async def resume_all(self) -> Leader:
        self.note("resume")
        return await self.wait_settled()

    async def served(self, addresses: Sequence[str]) -> int:
        return self._served

    async def wait_settled(self, *, at_once: bool = False) -> Leader:
        return Leader("n1", self._term)

    async def fill(self, keys: int, values: Values) -> None:
        self.note("fill", str(values.size_bytes))

    async def load(
        self, cell: Cell, traffic: Traffic, addresses: Sequence[str], duration_s: float, connections: int
    ) -> LoadResult:
        self.note("load", cell.operation, str(connections))
        if cell.operation in self.unable:
            raise Unmeasurable("404")
        self._loads += 1
        self._term += self._loads in self.moves
        counts, done = {1_000: 90, 9_000: 10}, self.completed.get(connections, 200)
        self._served += done - (self._loads in self.miscounted)
        return LoadResult(
            duration_s=2.0, completed=done, replies=done, failed=1, cpu_s=1.9, latencies=counts, late=self.late
        )


class Remembered:
    """A watch that remembers."""

    def __init__(self) -> None:
        self.said: list[str] = []
        self.begun: list[tuple[str, float]] = []

    def say(self, sentence: str) -> None:
        self.said.append(sentence)

    def begin(self, what: str, left_s: float) -> None:
        self.begun.append((what, left_s))

    def sample(self, sample: Sample) -> None: ...

    def figure(self, figure: Figure) -> None: ...


class Scene:
    """Two systems; ``calls``: what was done to them."""

    def __init__(self, path: Path) -> None:
        self.calls: list[tuple[str, ...]] = []
        self.contenders = {system: Fake(system, path / "nodes" / system, self.calls) for system in ("dkv", "etcd")}
        self.progress, self.path = Remembered(), path / "run"
        files = RunFiles(self.path, {"seed": 1})
        make = cast(Any, lambda system, nodes, folder: self.contenders[system])
        self.runner = Runner(make, files, self.progress, seed=1)

    async def run(self, *cells: Cell, rounds: int = 2) -> recording.Recording:
        stages = run_module.stages(cells, tuple(self.contenders), rounds, matrix.is_able)
        await MatrixRun(self.runner, stages, 1.0, self._calibrate).run()
        self.runner.files.note("ended", "complete")
        return recording.read(self.path)

    async def _calibrate(self) -> None:
        self.calls.append(("machine", "load"))
