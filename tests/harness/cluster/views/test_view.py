"""The table, on terminals of several widths and on paper."""

import re

import pytest
from dkv_harness.cli import examination
from dkv_harness.cli.doctor import Finding, counted
from dkv_harness.cli.doctor import State as Verdict
from dkv_harness.cluster.views.view import View
from dkv_harness.survey.status import NodeStatus
from dkv_harness.survey.survey import Member, State, Survey

SURVEY = Survey(
    (
        Member(
            "n1",
            "127.0.0.1:30001",
            State.RUNNING,
            pid=17_532,
            status=NodeStatus("follower", 7, 1_000_000, 999_990, ("n1", "n2")),
            memory_bytes=61 << 20,
            cpu_percent=10.0,
            gossip={"alive": ("n2", "n3"), "failed": ("n4",)},
        ),
        Member("n2", "127.0.0.1:30002", State.DEAD, exit_code=-9, gossip={"failed": ("n1",)}),
    )
)


def printed(capsys: pytest.CaptureFixture[str]) -> list[str]:
    """Lines as a terminal shows them."""
    return re.sub(r"\x1b\[[\d;]*m", "", capsys.readouterr().out).splitlines()


def table(capsys: pytest.CaptureFixture[str]) -> list[str]:
    View(as_json=False).survey(SURVEY)
    return [line for line in printed(capsys) if line.startswith("n")]


def test_the_status_table_has_all_columns_when_not_printed_to_a_terminal(capsys: pytest.CaptureFixture[str]) -> None:
    head, first, second = table(capsys)
    assert head.split() == ["name", "state", "role", "gossip", "term", "commit", "applied", "lag", "pid", "memory",
                            "cpu", "url"]  # fmt: skip
    assert "alive 2, failed 1" in first
    assert "http://127.0.0.1:30001" in first
    assert second.split()[:5] == ["n2", "dead", "(-9)", "–", "failed"]


def terminal(monkeypatch: pytest.MonkeyPatch, width: int) -> None:
    """Pretend that there is one of so many columns."""
    for name, value in {"COLUMNS": str(width), "FORCE_COLOR": "1", "NO_COLOR": "1", "TERM": "xterm"}.items():
        monkeypatch.setenv(name, value)


@pytest.mark.parametrize(("width", "whole"), [(30, False), (50, False), (80, False), (110, False), (140, True)])
def test_the_status_table_is_shortened_to_fit_the_terminal_width(
    width: int, whole: bool, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    terminal(monkeypatch, width)
    lines = table(capsys)
    assert len(lines) == 3, "a row a node"
    assert "…" not in "".join(lines)
    assert ("http://127.0.0.1:30001" in lines[1]) == whole
    assert lines[1].split()[0] == "n1"
    assert "127.0.0.1:30001" in lines[1]


def test_names_and_addresses_are_not_truncated_in_a_crowded_row(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    terminal(monkeypatch, 80)
    split = {"alive": ("n1", "n2"), "failed": ("n3", "n4"), "leaving": ("n5",)}
    status = NodeStatus("follower", 123_456, 10**12, 1, ("n99",))
    member = Member("n99", "10.0.0.99:34899", State.DEAD, exit_code=-15, status=status, gossip=split)
    View(as_json=False).survey(Survey((member,)))
    (row,) = (line for line in printed(capsys) if line.startswith("n99"))
    assert row.rstrip().endswith("10.0.0.99:34899")
    assert len(row) <= 80


def test_doctors_findings_fit_into_80_columns(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    terminal(monkeypatch, 80)
    kinds = ("partition-minority-leader", "power-loss-slow-disks")
    found = [Finding(kind, "partition", Verdict.NOT_AVAILABLE, "transport hook", "nobody can") for kind in kinds]
    examination.show(found, counted(found), "")
    lines = printed(capsys)
    assert [line.split()[0] for line in lines if "nobody can" in line] == [*kinds]
    assert max(map(len, lines)) <= 80
