"""For other people's tests: a real cluster as a fixture.

    def test_mine(dkv_cluster):
        cluster = dkv_cluster(n=5, faults="kill,partition", seed=7, time_s=10)
        with cluster.client(timeout_s=10) as client:
            while cluster.tormented:
                client.set("colour", "green")
        cluster.history.assert_linearizable()

A test makes faults of its own by ``with cluster.kill("leader"):``, or ``cut``, ``slow``, ``pause``, ``fill_disk``,
``power_off`` and ``corrupt``.

The test may be a coroutine as well (``cluster.async_client()``). ``dkv_cluster_factory`` is the same for fixtures that
outlive a test, as ``tmp_path_factory`` is for directories; its clusters are stopped when the session ends.

Known to pytest by its entry point (``pytest11``). Where the run is kept after a failure is said in it.
"""

from __future__ import annotations

import itertools
import shlex
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, Protocol, overload

import pytest

if TYPE_CHECKING:
    from dkv_harness.fixtures.cluster import ForeignCluster, PytestCluster
    from dkv_harness.systems import Adapter


class MakeCluster(Protocol):
    """``n`` nodes that serve. ``faults``: families and kinds as of ``dkv-harness chaos``, from the start on and for
    ``time_s`` at most; "none": only what the test does itself. ``more``: groups, replicas, zones, tls, tokens, fuse,
    writeback_s, network, node_command, port_offset, force (more nodes than this machine can be expected to hold).
    ``system``: another store, by its name or its adapter."""

    @overload
    def __call__(
        self,
        n: int = 5,
        *,
        system: Literal["dkv"] = "dkv",
        faults: str = "none",
        seed: int = 0,
        time_s: float = 30.0,
        **more: Any,
    ) -> PytestCluster: ...

    @overload
    def __call__(
        self,
        n: int = 5,
        *,
        system: str | type[Adapter],
        faults: str = "none",
        seed: int = 0,
        time_s: float = 30.0,
        **more: Any,
    ) -> ForeignCluster: ...


@pytest.fixture
def dkv_cluster(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[MakeCluster]:
    """Makes clusters, each with the test's own directory; they are stopped at the test's end."""
    yield from _clusters(tmp_path, f"pytest {shlex.quote(request.node.nodeid)}")


@pytest.fixture(scope="session")
def dkv_cluster_factory(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MakeCluster]:
    """The same for fixtures of any scope. A cluster is stopped when the session ends, or when its ``with`` does."""
    yield from _clusters(tmp_path_factory.mktemp("dkv"), "pytest")


def _clusters(directory: Path, again: str) -> Iterator[MakeCluster]:
    from dkv_harness.fixtures.cluster import (  # most tests of most projects never ask for it
        ForeignCluster,
        PytestCluster,
    )

    numbers = itertools.count(1)

    def make(n: int = 5, *, faults: str = "none", seed: int = 0, time_s: float = 30.0, **more: Any) -> Any:
        kind = PytestCluster if more.get("system", "dkv") == "dkv" else ForeignCluster
        path = directory / f"cluster-{next(numbers)}"
        trial = kind(path, n, faults=faults, seed=seed, time_s=time_s, again=f"{again}  # seed {seed}", **more)
        made.callback(trial.stop)
        trial.start()
        return trial

    with ExitStack() as made:  # one that cannot be stopped in order keeps no other one from it
        yield make
