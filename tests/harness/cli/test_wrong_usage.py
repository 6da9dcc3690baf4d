"""Exit code 64 for every command line that asks for something that does not exist; 2 is for what is unknown."""

import errno
from pathlib import Path

import msgspec
import pytest
from click.testing import CliRunner
from dkv_harness.cli.main import verbs
from dkv_harness.errors import Refused, in_words
from dkv_harness.experiment.files import RunFiles

import dkv
from tests.harness.chaos.runs import MANIFEST, planned
from tests.harness.command import PORT_OFFSET, Harness

UNKNOWN, TROUBLE, WRONG = 2, 3, 64


@pytest.mark.slow
@pytest.mark.parametrize(
    "command",
    [
        "",
        "fly",
        "--wings",
        "up many",
        "up 100",
        "up 1 --port-offset 4801",
        "up 1 --port-offset nan",
        "up 1 --node-command '",
        "--dir= down",
        "up 3 --wings",
        "status n1",
        "slow n1 soon",
        "slow n1 n2 n3 50ms",
        "kill n1 --signal LOUD",
        "chaos --system oracle",
        "chaos --system no_such_module:Store",
        "chaos --system json:JSONDecoder",
        "chaos --system dkv_harness.systems:Adapter",
        "chaos --network hook --system pysyncobj --workload lock",
        "chaos --network hook --system pysyncobj --faults points",
        "chaos --every soon",
        "chaos --every 1ms",
        "chaos --budget 0",
        "chaos --budget 1m --seeds 1",
        "chaos --seeds 9-1",
        "chaos --seeds 1-999999999999",
        "chaos --seeds 1-3 --seed 2",
        "chaos --known /dev/null",
        "chaos --network hook --faults flood",
        "chaos --network hook --setting keep_entries",
        "chaos --network hook --setting keep_entries=many",
        "chaos --time nan",
        "chaos --rate inf",
        "chaos --port-offset 99999",
        "chaos --network hook --replay .",
        "chaos --replay . --nodes 3",
        "chaos --replay . --shrink .",
        "check",
        "check --model poem history.jsonl",
        "doctor --wings",
        "report",
        "chaos --system etcd --tls",
        "scenario upgrade",
        "scenario upgrade --from /dev/null",
        "scenario restore --from .",
        "sweep --points lunch",
        "sweep --port-offset 4801",
        "sweep --points none --fsyncs 0",
        "sweep --only fsync",
    ],
)
def test_an_invalid_command_line_exits_with_64(command: str, tmp_path: Path) -> None:
    done = CliRunner().invoke(verbs, ["--dir", str(tmp_path), *command.split()])
    assert done.exit_code == WRONG, done.output


@pytest.mark.parametrize("verb", ["up 1", "status", "down", "logs", "kill n1", "clean", "top --once"])
@pytest.mark.parametrize("place", ["/dev/null", "/dev/null/run"])
def test_a_run_directory_path_that_is_not_a_directory_gives_a_one_line_error(place: str, verb: str) -> None:
    done = CliRunner().invoke(verbs, ["--dir", place, *verb.split()])
    assert done.exit_code == 1
    assert done.output.startswith("dkv-harness: /dev/null")
    assert len(done.output.splitlines()) == 1


@pytest.mark.slow
def test_an_unwritable_run_directory_gives_an_error_that_names_it() -> None:
    done = CliRunner().invoke(verbs, ["--dir", "/sys/dkv", "up", "1"])
    assert done.exit_code == 1
    assert done.output.startswith("dkv-harness: /sys/dkv: ")


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (OSError(errno.ENOSPC, "No space left on device", "/a/b"), "/a/b: no space is left on that disk"),
        (OSError(errno.ENOSPC, "No space left on device"), "could not be written or read: no space is left"),
        (OSError(errno.ELOOP, "Too many levels"), "Too many levels"),
        (OSError("odd"), "odd"),
        (TimeoutError(), "TimeoutError"),
    ],
    ids=repr,
)
def test_an_operating_system_error_is_turned_into_a_readable_refusal(error: OSError, expected: str) -> None:
    with pytest.raises(Refused, match=expected), in_words():
        raise error


@pytest.mark.slow
def test_chaos_with_an_unknown_node_setting_exits_with_64_and_names_it(harness: Harness, tmp_path: Path) -> None:
    run = ["chaos", "--network", "hook", "--nodes", "1", "--time", "3", "--port-offset", PORT_OFFSET]
    done = harness.run(*run, "--out", str(tmp_path / "out"), "--setting", "lunch=12")
    assert done.code == WRONG, done.err
    assert "lunch" in done.err


def test_an_internal_harness_error_is_reported_as_such_rather_than_as_a_test_result(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def broken(**_: object) -> int:
        raise ValueError("no number")

    monkeypatch.setattr("dkv_harness.chaos.commands.chaos", broken)
    done = CliRunner().invoke(verbs, ["chaos"])
    assert done.exit_code == TROUBLE
    assert "no verdict on the nodes" in done.output


def test_a_missing_history_file_gives_the_exit_code_for_unknown_rather_than_for_wrong_usage(tmp_path: Path) -> None:
    assert CliRunner().invoke(verbs, ["check", str(tmp_path / "absent.jsonl")]).exit_code == UNKNOWN


def test_the_harness_reports_the_same_version_as_dkv() -> None:
    assert CliRunner().invoke(verbs, ["--version"]).output == f"dkv-harness, version {dkv.__version__}\n"


@pytest.mark.parametrize("verb", ["", "chaos", "check", "doctor", "sweep"])
def test_each_commands_help_documents_exit_code_64(verb: str) -> None:
    done = CliRunner().invoke(verbs, [*verb.split(), "--help"])
    assert done.exit_code == 0
    assert "64" in done.output.partition("xit code")[2]


def test_replaying_a_plan_with_an_unsupported_fault_exits_with_64(tmp_path: Path) -> None:
    """etcd's links are cut by the kernel or by nobody."""
    pair = planned(1, "isolate-leader")
    plan = msgspec.structs.replace(pair[0], system="etcd")
    RunFiles(tmp_path / "run", MANIFEST, plan, pair[1]).close()
    done = CliRunner().invoke(verbs, ["chaos", "--network", "hook", "--replay", str(tmp_path / "run")])
    assert done.exit_code == WRONG, done.output
    assert "has isolate-leader among its faults" in done.output
