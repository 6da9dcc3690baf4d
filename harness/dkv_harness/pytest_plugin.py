"""A pytest plugin that gives users' own tests a real cluster as a fixture.

    def test_mine(dkv_cluster):
        cluster = dkv_cluster(n=5, faults="kill,partition", seed=7, time_s=10)
        with cluster.client(timeout_s=10) as client:
            while cluster.tormented:
                client.set("colour", "green")
        cluster.history.assert_linearizable()

A test makes faults of its own by ``with cluster.kill("leader"):``, or ``partition``, ``loss``, ``disk_full``
and others. It changes the members by ``cluster.add()``, ``leave`` and ``remove``.

The test may be a coroutine as well (``cluster.async_client()``). ``dkv_cluster_factory`` is the same for fixtures that
outlive a test, as ``tmp_path_factory`` is for directories; its clusters are stopped when the session ends.

pytest finds the plugin by its ``pytest11`` entry point. A failure's message says where the run's report is.
"""

from __future__ import annotations

import itertools
import os
import shlex
from collections.abc import Generator, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, Protocol, overload

import pytest

if TYPE_CHECKING:
    from dkv_harness.fixtures.cluster import ClusterUnderTest, ForeignCluster, PytestCluster
    from dkv_harness.systems import Adapter

_CLUSTERS: pytest.StashKey[list[ClusterUnderTest]] = pytest.StashKey()
"""The clusters that run, or that were stopped within the current test."""


class MakeCluster(Protocol):
    """The function that the fixtures provide: it starts a cluster of ``n`` nodes, and returns it once it serves.

    - ``faults``: the fault families and kinds, as for ``dkv-harness chaos``. They are injected from the start, for at
      most ``time_s`` seconds. With "none" there are only the faults that the test injects itself.
    - ``system``: a store other than dkv, given by its name or its adapter class.
    - ``setup``: a set-up file, whose keys the other arguments override. Without one or ``n``, there are five nodes.
    - ``more``: groups, replicas, zones, tls, tokens, production, round_trip_s, flush_s, cpu, fuse, writeback_s,
      network, node_command, port_offset, and force, which allows more nodes than this machine can be expected to hold.
    """

    @overload
    def __call__(
        self,
        n: int | None = None,
        *,
        system: Literal["dkv"] = "dkv",
        setup: str | os.PathLike[str] | None = None,
        faults: str = "none",
        seed: int = 0,
        time_s: float = 30.0,
        **more: Any,
    ) -> PytestCluster: ...

    @overload
    def __call__(
        self,
        n: int | None = None,
        *,
        system: str | type[Adapter],
        setup: str | os.PathLike[str] | None = None,
        faults: str = "none",
        seed: int = 0,
        time_s: float = 30.0,
        **more: Any,
    ) -> ForeignCluster: ...


@pytest.fixture
def dkv_cluster(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[MakeCluster]:
    """Provide a function that starts clusters in the test's own directory. They are stopped when the test ends."""
    yield from _clusters(tmp_path, f"pytest {shlex.quote(request.node.nodeid)}", request.config)


@pytest.fixture(scope="session")
def dkv_cluster_factory(tmp_path_factory: pytest.TempPathFactory, pytestconfig: pytest.Config) -> Iterator[MakeCluster]:
    """Like ``dkv_cluster``, but for fixtures of any scope.

    A cluster is stopped at the end of the session, or earlier if it is used in a ``with`` block.
    """
    yield from _clusters(tmp_path_factory.mktemp("dkv"), "pytest", pytestconfig)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None]:
    """Fail a test during which a service of its set-up file has crashed, even if the test asks for no verdict."""
    try:
        yield
    finally:
        for cluster in item.config.stash.get(_CLUSTERS, []) if _has_fixture(item) else ():
            cluster.check_services()


def _has_fixture(item: pytest.Item) -> bool:
    return not {"dkv_cluster", "dkv_cluster_factory"}.isdisjoint(getattr(item, "fixturenames", ()))


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_makereport(item: pytest.Item, call: pytest.CallInfo[None]) -> Generator[None, Any]:
    """Add each cluster's faults and logs to the report of a failed test, unless the test's exception already shows
    them.
    """
    report = (yield).get_result()
    clusters = item.config.stash.get(_CLUSTERS, [])
    if _has_fixture(item) and report.failed and call.excinfo and hasattr(report.longrepr, "addsection"):
        for cluster in clusters:
            if call.excinfo.value is not cluster.history.failure:
                report.longrepr.addsection("dkv cluster", cluster.describe())
    if call.when == "teardown":
        clusters[:] = [cluster for cluster in clusters if not cluster.is_stopped]


def _clusters(directory: Path, again: str, config: pytest.Config) -> Iterator[MakeCluster]:
    # Imported late, because most tests never ask for a cluster.
    from dkv_harness.cluster import setup_file
    from dkv_harness.fixtures.cluster import ForeignCluster, PytestCluster

    numbers = itertools.count(1)

    def make(n: int | None = None, *, faults: str = "none", seed: int = 0, time_s: float = 30.0, **more: Any) -> Any:
        setup = more["setup"] = setup_file.read(more.get("setup"))
        kind = PytestCluster if more.get("system", setup.options.get("system", "dkv")) == "dkv" else ForeignCluster
        path = directory / f"cluster-{next(numbers)}"
        trial = kind(path, n, faults=faults, seed=seed, time_s=time_s, again=f"{again}  # seed {seed}", **more)
        made.callback(trial.stop)
        trial.start()
        config.stash.setdefault(_CLUSTERS, []).append(trial)
        return trial

    with ExitStack() as made:  # If stopping one cluster fails, the others are still stopped.
        yield make
