"""What the author of an adapter is told of a mistake, and what is no mistake."""

import asyncio
import errno
import re
import sys
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec
import pytest
from dkv_harness import exits
from dkv_harness.chaos import commands, execution
from dkv_harness.errors import Refused, UsageError
from dkv_harness.experiment import checks
from dkv_harness.experiment.target import Target, adapter_for
from dkv_harness.faults.plan import plan as plans
from dkv_harness.faults.plan.drawing import draw
from dkv_harness.history.events import Event, EventType
from dkv_harness.systems import Adapter, Connection, Node, NotApplied, Role, Status, Unknown, Version, registry
from dkv_harness.systems.clients.adapted_client import AdaptedClient, status_of, why_silent

from tests.harness.chaos.runs import executed, planned
from tests.harness.fake_system import FakeSystem
from tests.harness.virtual_time import run

NODES = [Node(1, "127.0.0.1", 1)]


class Careless(Connection):
    async def read(self, key: str) -> Any:
        return "a bare text"

    async def write(self, key: str, value: str) -> Version:
        return {}[key]

    def close(self) -> None: ...


class Mine(Adapter):
    def __init__(self, error: Exception | None = None) -> None:
        super().__init__()
        self.error = error

    def command(self, node: Node, nodes: Sequence[Node]) -> list[str]:
        return [Path("no such template").read_text()]

    async def connect(self, node: Node, nodes: Sequence[Node]) -> Connection:
        if self.error:
            raise self.error
        return Careless()


def client(error: Exception | None = None) -> AdaptedClient:
    return AdaptedClient(Mine(error), NODES, NODES, 1.0)


class Follower:
    """The client of a node that refuses all reads."""

    node = None

    async def read(self, key: str) -> Version:
        raise NotApplied("NOT_PRIMARY")

    async def close(self) -> None: ...


@pytest.mark.parametrize(
    ("reads_at_followers", "bugs", "validity", "told"),
    [
        (True, (), "invalid", "give the adapter `reads_at_followers = False`"),
        (False, (), "valid", "nothing wrong"),
        (False, ("lost write",), "invalid", ""),
    ],
)
@pytest.mark.slow
def test_refused_follower_reads_are_a_violation_unless_the_adapter_declares_leader_only_reads(
    reads_at_followers: bool, bugs: tuple[str, ...], validity: str, told: str, tmp_path: Path
) -> None:
    def target(fake: FakeSystem) -> Target:
        whole = fake.target()
        return replace(
            whole,
            client_at=lambda node, timeout_s: whole.client_at(node, timeout_s) if node == "n1" else Follower(),
            reads_at_followers=reads_at_followers,
        )

    verdict = executed(tmp_path, planned(2, "kill" if bugs else "", duration_s=12 if bugs else 3), bugs, target=target)
    assert (verdict.validity, told in verdict.sentence) == (validity, True), verdict.sentence


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (ConnectionRefusedError(errno.ECONNREFUSED, "refused"), "UNREACHABLE"),
        (TimeoutError(), "UNREACHABLE"),
        (Unknown("wrong password"), "UNREACHABLE: connect raised Unknown('wrong password')"),
        (OSError("no certificate"), "UNREACHABLE: connect raised OSError('no certificate')"),
    ],
)
def test_an_error_from_the_adapters_connect_method_explains_why_a_node_does_not_answer(
    error: Exception, code: str
) -> None:
    with pytest.raises(NotApplied) as refusal:
        run(client(error).write("k", "v"))
    assert refusal.value.code == code
    assert run(status_of(Mine(error), NODES[0], NODES)) is None
    assert repr(error) in run(why_silent(Mine(error), NODES[0], NODES))


def test_int_and_str_subclasses_from_a_client_library_are_accepted() -> None:
    number, text = type("Int64", (int,), {})(7), type("Text", (str,), {})("v")

    class Wrapping(Careless):
        async def read(self, key: str) -> Version:
            return Version(text, number)

    class Wrapped(Mine):
        async def connect(self, node: Node, nodes: Sequence[Node]) -> Connection:
            return Wrapping()

        async def status(self, node: Node, nodes: Sequence[Node]) -> Status:
            return Status(Role.LEADER, number, number, number)

    version = run(AdaptedClient(Wrapped(), NODES, NODES, 1.0).read("k"))
    told = msgspec.json.encode([version.value, run(status_of(Wrapped(), NODES[0], NODES))])
    assert told == b'["v",{"role":"leader","term":7,"commit":7,"applied":7}]'
    assert version.token is number


def test_a_run_in_which_nothing_succeeds_names_the_commonest_error() -> None:
    events = [Event(process=0, type=EventType.FAIL, f="write", error=error) for error in ("A", "B", "B")]
    assert checks.worked(events, 0, 3).sentence.endswith("the commonest error was B")


@pytest.mark.parametrize(
    ("work", "told"),
    [
        (
            lambda: asyncio.run(client().write("k", "v")),
            f"the adapter failed, .*: Careless.write \\({re.escape(__file__)}, line",
        ),
        (lambda: asyncio.run(client().read("k")), "the adapter failed, .*: its read returned 'a bare text'"),
        (lambda: Mine().command(NODES[0], NODES), "the adapter failed, .*: Mine.command .* raised FileNotFoundError"),
        (lambda: registry.find("unfinished:Store"), "the adapter failed, .* raised NameError.* while it was imported"),
        (lambda: {}["k"], "the testbed itself failed"),
    ],
)
def test_an_unexpected_exception_is_reported_as_a_bug_of_the_adapter_or_of_the_harness(
    work: Any, told: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "unfinished.py").write_text("class Store(Adapter): ...\n")
    monkeypatch.setattr(sys, "path", [*sys.path, str(tmp_path)])
    with pytest.raises(SystemExit, match="3"):
        exits.ended(lambda _: work(), as_json=False)
    said = capsys.readouterr().err
    assert "Traceback" in said
    assert re.search(f"dkv-harness: {told}", said), said


def test_settings_are_parsed_as_integers_or_strings_and_survive_in_a_saved_plan() -> None:
    settings = commands._settings(["a=10", "b=always", "c=0.5", "d=x=y"], "nats")
    assert settings == {"a": 10, "b": "always", "c": "0.5", "d": "x=y"}
    plan, _ = draw(
        seed=1, duration_s=3, nodes=1, kinds=(), workload="write", clients=1, rate=1, system="nats", settings=settings
    )
    assert plans.from_json(plans.to_json(plan)).settings == settings


@pytest.mark.parametrize(("typed", "system"), [("a", "nats"), ("a=", "nats"), ("a=1\n2", "nats"), ("a=b", "dkv")])
def test_a_malformed_setting_option_is_refused(typed: str, system: str) -> None:
    with pytest.raises(UsageError, match="--setting takes NAME="):
        commands._settings([typed], system)


@pytest.mark.parametrize(
    ("system", "right", "wrong"),
    [
        ("pysyncobj", "raftMinTimeout", "raftMinTimeot"),
        ("zookeeper", "syncLimit", "synclimit"),
        ("zookeeper", "snapCount", "snapCont"),
    ],
)
def test_a_misspelt_setting_is_refused(system: str, right: str, wrong: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("ZOOKEEPER_CLASSPATH", raising=False)
    try:
        assert adapter_for(system, "register", None, {right: 1}).settings[right] == 1
    except Refused as refusal:
        pytest.skip(str(refusal))
    with pytest.raises(UsageError, match=f"has no setting {wrong}: did you mean {right}"):
        adapter_for(system, "register", None, {wrong: 1})


def test_the_log_line_in_which_a_node_refuses_a_setting_is_found() -> None:
    log = ["name is n1", "flag provided but not defined: -snapshot-cont", "Usage:"]
    assert execution._refusal(log, ["name", "snapshot_cont"]) == log[1]
    assert execution._refusal(log, ["name", "snapshot"]) == ""


def test_settings_cause_a_warning_if_the_adapter_cannot_check_their_names(
    capsys: pytest.CaptureFixture[str],
) -> None:
    commands._warn_of_unchecked("dkv_harness.systems.zookeeper:SyncReads", ["a=1"])
    assert capsys.readouterr().err == ""
    commands._warn_of_unchecked("dkv_harness.systems.etcd:Etcd", ["a=1"])
    assert "has no setting_names()" in capsys.readouterr().err
