"""Clocks of programs without hooks: the offsets, and what a real process reads."""

import asyncio
import random
import sys
import time
from collections.abc import Sequence
from contextlib import closing
from itertools import pairwise
from pathlib import Path

import pytest
from dkv_harness.cluster.configuration.spec import ClusterSpec
from dkv_harness.errors import Refused
from dkv_harness.experiment.nemesis import Nemesis
from dkv_harness.experiment.observer import Observer
from dkv_harness.experiment.target import build
from dkv_harness.faults.fault import Fault
from dkv_harness.faults.injectors import faketime
from dkv_harness.faults.injectors.faketime import Skews
from dkv_harness.history.records import FaultRecord, Phase
from dkv_harness.systems import Adapter, Node

from tests.harness.command import PORT_OFFSET
from tests.system.idle_adapter import Idle
from tests.waiting import until

PATIENCE_S = 60.0
needs_the_library = pytest.mark.skipif(faketime.obstacle() is not None, reason=str(faketime.obstacle()))


@pytest.mark.parametrize(
    ("is_monotonic", "rates", "gained_s"),
    [
        (False, {"n1": 3.0}, [2.0, 0.0]),
        (False, {"n1": 0.5}, [-0.5, 0.0]),
        (True, {"n1": 3.0}, [2.0, 0.0]),
        (True, {"n1": 0.5}, [0.0, 1.0]),
        (True, {"n1": 0.5, "n2": 2.0}, [0.0, 3.0]),
    ],
)
def test_clock_offsets_grow_according_to_the_drift_rates(
    is_monotonic: bool, rates: dict[str, float], gained_s: list[float]
) -> None:
    skews = Skews(is_monotonic, {"n1": 0.0, "n2": 0.0})
    for name, rate in rates.items():
        skews.drift(name, rate=rate)
    skews.advance(1.0)
    for name in rates:
        skews.drift(name)
    skews.advance(1.0)
    assert list(skews.offsets_s.values()) == gained_s


def test_a_monotonic_clock_never_goes_back() -> None:
    rng, skews = random.Random(1), Skews(True, dict.fromkeys(("n1", "n2", "n3"), 0.0))
    for _ in range(1000):
        before = dict(skews.offsets_s)
        skews.drift(rng.choice([*before]), rng.choice((0.0, rng.random())), rng.choice((1.0, rng.uniform(0.3, 3.0))))
        skews.advance(rng.random())
        assert all(skews.offsets_s[name] >= offset_s for name, offset_s in before.items())


TELL = """
import select, sys, time
with open(sys.argv[1], "a", buffering=1) as log:
    while not any(select.select([], [], [], 0.005)):
        log.write(f"{time.time()} {time.monotonic()}\\n")
"""


class Telling(Idle):
    """It writes down what its clocks show."""

    def command(self, node: Node, nodes: Sequence[Node]) -> list[str]:
        return [sys.executable, "-c", TELL, str(node.file("times"))]


async def under_fault(
    adapter: type[Adapter], path: Path, kind: str, parameters: dict[str, float]
) -> tuple[bool | None, list[list[float]]]:
    """Whether the fault has fired, and the steps of the node's wall clock and monotonic clock."""
    target = build(ClusterSpec(system=adapter, nodes=1, port_offset=int(PORT_OFFSET)), path, kinds=[kind])
    clock, records, times = asyncio.get_running_loop().time, list[FaultRecord](), path / "nodes/n1/data/times"
    world = target.world(clock)

    def lines() -> list[str]:
        return times.read_text().split("\n")[:-1] if times.exists() else []

    async def until_more(_: object = None) -> None:
        enough = len(lines()) + 20
        await until(lambda: not (adapter is Telling and len(lines()) < enough))

    await target.system.start()
    try:
        await until_more()
        await Observer(world, clock, lambda _: None, lambda: None).poll(digests=False)
        fault = Fault(number=1, kind=kind, start_s=0.0, duration_s=0.0, targets=("n1",), parameters=parameters)
        await Nemesis(world, 0, clock, records.append, prolong=until_more).run([fault])
        await until_more()
        pid = target.system.facts("n1")["pid"]
        await target.system.kill(["n1"])
    finally:
        await target.system.stop()
    assert not [*faketime.SHARED.glob(f"*faketime_*_{pid}")]
    (fired,) = (record.fired for record in records if record.phase is Phase.PROBE)
    clocks = zip(*(map(float, line.split()) for line in lines()), strict=True)
    return fired, [[later - earlier for earlier, later in pairwise(shown)] for shown in clocks]


@needs_the_library
@pytest.mark.slow
@pytest.mark.asyncio
async def test_a_wall_clock_jump_and_its_healing_leave_the_monotonic_clock_unchanged(tmp_path: Path) -> None:
    fired, (wall, monotonic) = await under_fault(Telling, tmp_path, "wall-jump", {"jump_s": -3000.0})
    assert fired
    assert [round(step, -3) for step in wall if abs(step) > 1000] == [-3000, 3000]
    assert 0 <= min(monotonic) <= max(monotonic) < 1000


@needs_the_library
@pytest.mark.slow
@pytest.mark.asyncio
@pytest.mark.parametrize(("kind", "parameters"), [("clock-jump", {"jump_s": 3000.0}), ("clock-rate", {"rate": 1e5})])
async def test_a_monotonic_clock_fault_moves_the_clock_forward_permanently(
    kind: str, parameters: dict[str, float], tmp_path: Path
) -> None:
    began_s = time.monotonic()
    fired, (_, monotonic) = await under_fault(Telling, tmp_path, kind, parameters)
    assert fired
    assert min(monotonic) >= 0
    assert sum(monotonic) > time.monotonic() - began_s + 500


class Deaf(Idle):
    """It takes the time from elsewhere, as a Go program does."""

    def command(self, node: Node, nodes: Sequence[Node]) -> list[str]:
        return ["env", "-u", "LD_PRELOAD", "sleep", "200"]


@needs_the_library
@pytest.mark.slow
@pytest.mark.asyncio
async def test_a_clock_fault_counts_as_not_fired_if_the_program_never_reads_the_clock(tmp_path: Path) -> None:
    assert await under_fault(Deaf, tmp_path, "clock-rate", {"rate": 2.0}) == (False, [])


class Allergic(Idle):
    def command(self, node: Node, nodes: Sequence[Node]) -> list[str]:
        return ["sh", "-c", '[ -z "$LD_PRELOAD" ]']

    async def connect(self, node: Node, nodes: Sequence[Node]) -> None:
        raise ConnectionRefusedError


@needs_the_library
@pytest.mark.slow
@pytest.mark.asyncio
async def test_a_failed_start_under_libfaketime_mentions_the_library(tmp_path: Path) -> None:
    target = build(ClusterSpec(system=Allergic, nodes=1, port_offset=int(PORT_OFFSET)), tmp_path, kinds=["wall-jump"])
    with pytest.raises(Refused, match="ran under libfaketime"):
        await target.system.start()


@pytest.mark.asyncio
@pytest.mark.parametrize(("which", "left_s"), [(faketime.WALL, 0.0), (faketime.MONOTONIC, 42.0)])
async def test_healing_restores_the_rate_of_a_clock_and_undoes_its_jumps_unless_it_is_monotonic(
    which: str, left_s: float, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(faketime, "obstacle", lambda: None)  # The test reads the offsets in the library's place.
    monkeypatch.setattr(faketime, "SHARED", tmp_path)
    with closing(faketime.FakeClocks(which)) as clocks:
        for name in ("n1", "n2"):
            clocks.entry(name, tmp_path / name)
            await clocks.clock(name, {which: {"jump_s": 30.0}})
        await clocks.clock("n1", {which: {"jump_s": 12.0, "rate": 2.0}})
        await clocks.heal("n1")
        assert [float((tmp_path / name / "offset").read_text()) for name in ("n1", "n2")] == [left_s, 30.0]
        assert await clocks.state("n1") == {"clock": {which: {"rate": 1.0, "offset_s": left_s}}}
