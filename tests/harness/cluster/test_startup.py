"""How many nodes a machine is given, and what becomes of answers to the first write."""

from pathlib import Path
from unittest.mock import Mock

import click
import pytest
from click.testing import CliRunner
from dkv_harness.cli import lifecycle
from dkv_harness.cli.main import verbs
from dkv_harness.cluster import foreground, startup
from dkv_harness.cluster.access.exchange import Reply
from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.errors import Refused

GIB = 1 << 30


@pytest.mark.parametrize(
    ("processors", "free_bytes", "nodes"),
    [(2, 24 * GIB, 30), (1, 24 * GIB, 15), (64, 24 * GIB, 245), (8, GIB, 10), (2, 0, 1)],
)
def test_the_maximum_node_count_depends_on_cpus_and_free_memory(processors: int, free_bytes: int, nodes: int) -> None:
    assert startup.room(processors, free_bytes) == nodes


def test_more_nodes_than_the_machine_can_run_are_refused_with_the_reason(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("dkv_harness.runtime.linux.processors", lambda: 1)
    startup.check_room(1)
    with pytest.raises(Refused, match=r"99 nodes are more .* CPUs \(1\).*`up --force`"):
        startup.check_room(99)


FULL = Reply(507, {"error": "full", "code": "NO_SPACE", "retryable": True})
ELECTION = Reply(503, {"error": "nobody leads", "code": "NO_LEADER", "retryable": True})
BROKEN = Reply(500, {"error": "odd", "code": "INTERNAL", "retryable": False})


@pytest.mark.parametrize(
    ("answers", "ends"),
    [
        ([("a", FULL), ("a", FULL)], True),
        ([("a", BROKEN), ("a", BROKEN)], True),
        ([("a", FULL), ("b", ELECTION), ("a", FULL)], True),
        ([("a", FULL), ("a", ELECTION), ("a", FULL)], False),  # another one may lead by now
        ([("a", ELECTION), ("a", ELECTION)], False),
        ([("a", FULL), ("b", FULL)], False),
        ([("a", Reply(502, None)), ("a", Reply(502, None)), ("a", None)], False),
    ],
)
def test_startup_fails_only_if_the_cluster_keeps_refusing_the_first_write(
    answers: list[tuple[str, Reply | None]], ends: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(startup, "REFUSED_S", 0.0)
    refusals = startup.Refusals()
    for address, reply in answers[:-1]:
        refusals.hear(address, reply)
    if ends:
        with pytest.raises(Refused, match="takes no writes"):
            refusals.hear(*answers[-1])
    else:
        refusals.hear(*answers[-1])


def test_a_second_up_waits_until_the_first_ones_cluster_runs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(startup, "OTHER_UP_S", 3600)
    monkeypatch.setattr(RunDir, "supervisor_pid", Mock(side_effect=[None, None, 77]))
    with startup.one_up_at_a_time(RunDir(tmp_path)):
        refused = CliRunner().invoke(verbs, ["--dir", str(tmp_path), "up", "--detach"])
        assert "(supervisor 77), so nothing was started" in refused.output
        assert list(tmp_path.iterdir()) == []
        with startup.one_up_at_a_time(RunDir(tmp_path / "another")):
            pass


def test_up_does_not_wait_for_ever_for_one_that_is_suspended(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(startup, "OTHER_UP_S", 0)
    with startup.one_up_at_a_time(RunDir(tmp_path)), startup.one_up_at_a_time(RunDir(tmp_path)):
        pass


def test_up_ends_its_turn_before_it_stays_in_the_foreground(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def watch(*_: object) -> None:
        with startup.one_up_at_a_time(RunDir(tmp_path)):
            raise foreground.Ended

    monkeypatch.setattr(foreground, "watch", watch)
    monkeypatch.setattr(RunDir, "supervisor_pid", Mock(side_effect=AssertionError("the next up had to wait")))
    with click.Context(lifecycle.up) as context:
        context.with_resource(startup.one_up_at_a_time(RunDir(tmp_path)))
        lifecycle._stay(Mock(), Mock(), Mock(), Mock())
