"""Which ends are crashes, which lines are bad ones, and what a fault excuses."""

import json
from typing import Any

import pytest
from dkv_harness.cluster import crashes
from dkv_harness.cluster.crashes import Armed, Life

TRACEBACK = 'Traceback (most recent call last):\n  File "x.py"\nAssertionError: two leaders in term 3\n'


def ended(node: str, **fields: Any) -> str:
    event = {"event": "ended", "node": node, "exit_code": 0, "asked": "start", "log_start": 0, "log_end": 10, **fields}
    return json.dumps(event)


def test_each_ended_node_process_is_parsed_from_the_supervisors_log() -> None:
    log = "\n".join(
        [
            json.dumps({"event": "started", "node": "n1"}),
            "garbage",
            ended("n1", exit_code=-9, asked="kill"),
            ended("n2"),
        ]
    )
    assert crashes.lives(log) == [Life("n1", 0, 10, -9, "kill"), Life("n2", 0, 10, 0, "start")]


def test_the_log_of_a_restarted_node_is_read_from_where_its_previous_process_ended() -> None:
    over = [Life("n1", 0, 10, -9, "kill"), Life("n1", 10, 30, 0, "stop")]
    assert crashes.with_the_living(over, ["n1", "n2"])[2:] == [Life("n1", 30), Life("n2", 0)]


@pytest.mark.parametrize(
    ("exit_code", "asked", "by", "expected"),
    [
        (0, "start", None, ["n1 ended with exit code 0 by itself"]),
        (0, "start", crashes.LEAVING, []),
        (70, "start", crashes.LEAVING, ["n1 ended with exit code 70 by itself"]),
        (-9, "kill", None, []),
        (1, "kill", None, []),
        (0, "stop", None, []),
        (-15, "stop", None, []),
        (-9, "stop", None, []),
        (70, "stop", None, ["n1 ended with exit code 70 when it was asked to stop"]),
        (70, "start", None, ["n1 ended with exit code 70 by itself"]),
        (70, "start", "disk", []),
        (70, "start", "points", ["n1 ended with exit code 70 by itself"]),
        (-9, "start", None, ["n1 ended by signal 9 by itself"]),
        (-9, "start", "points", []),
        (-9, "start", "disk", ["n1 ended by signal 9 by itself"]),
        (-11, "start", "points", ["n1 ended by signal 11 by itself"]),
        (2, "start", crashes.DISK_ERRORS, []),
        (2, "start", "disk", ["n1 ended with exit code 2 by itself"]),
    ],
)
def test_an_exit_counts_as_a_crash_unless_it_was_requested_or_caused_by_a_fault(
    exit_code: int, asked: str, by: str | None, expected: list[str]
) -> None:
    armed = [Armed("n1", 5, by)] if by else []
    life = Life("n1", 0, 10, exit_code, asked)
    assert list(crashes.sentences(life, b"", armed, crashes.dkv_sign)) == expected


@pytest.mark.parametrize(
    ("exits", "log", "told"),
    [
        (crashes.DKV_EXITS, b'{"event": "stopping: left the cluster"}', []),
        (crashes.Exits(usual=frozenset({0})), b"", []),
        (crashes.Exits(advice="say so"), b"stopping: error", ["n1 ended with exit code 0 by itself (say so)"]),
    ],
)
def test_an_unrequested_exit_with_code_0_is_a_crash_unless_the_log_gives_a_reason(
    exits: crashes.Exits, log: bytes, told: list[str]
) -> None:
    assert list(crashes.sentences(Life("n1", 0, len(log), 0), log, [], crashes.dkv_sign, exits)) == told


@pytest.mark.parametrize("armed", [Armed("n2", 5, "points"), Armed("n1", 11, "points")])
def test_an_exit_counts_as_a_crash_if_the_fault_was_aimed_at_another_node_or_process(armed: Armed) -> None:
    life = Life("n1", 0, 10, -9, "start")
    assert list(crashes.sentences(life, b"", [armed], crashes.dkv_sign)) == ["n1 ended by signal 9 by itself"]


@pytest.mark.parametrize(
    ("log", "exit_code", "by", "is_crash"),
    [
        (b"dkv: no room on the disk for log.db", 2, "full", False),
        (b"dkv: no room on the disk for log.db", 2, "points", True),
        (b"dkv: no room on the disk for log.db", 70, "full", True),
        (b"dkv: log.db is damaged", 2, "full", True),
    ],
)
def test_refusing_to_start_on_a_deliberately_filled_disk_does_not_count_as_a_crash(
    log: bytes, exit_code: int, by: str, is_crash: bool
) -> None:
    life = Life("n1", 0, len(log), exit_code)
    assert any(crashes.sentences(life, log, [Armed("n1", 0, by)], crashes.dkv_sign)) == is_crash


def test_an_error_line_is_attributed_to_the_node_process_that_logged_it() -> None:
    first, second = b'{"event": "ready"}\n', b"dkv: this node is broken and stops: term\n"
    lives = [Life("n1", 0, len(first), -9, "kill"), Life("n1", len(first), None)]
    told = [list(crashes.sentences(life, first + second, [], crashes.dkv_sign)) for life in lives]
    assert told == [[], ["n1 logged: dkv: this node is broken and stops: term"]]


@pytest.mark.parametrize(
    ("log", "expected"),
    [
        ("dkv: this node is broken and stops: EIO\nTraceback (most recent call last):\nOSError: EIO\n", []),
        (TRACEBACK, ["n1 logged: AssertionError: two leaders in term 3"]),
    ],
)
def test_fatal_errors_during_a_disk_fault_count_as_crashes_only_if_an_assertion_failed(
    log: str, expected: list[str]
) -> None:
    life = Life("n1", 0, len(log), 70, "start")
    assert list(crashes.sentences(life, log.encode(), [Armed("n1", 0, "disk")], crashes.dkv_sign)) == expected


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ('{"level": "info", "event": "ready"}', None),
        ('{"level": "warning", "event": "the disk is slow"}', None),
        (
            '{"level": "error", "event": "unhandled: x", "traceback": "a\\nValueError: 3"}',
            "unhandled: x: ValueError: 3",
        ),
        ('{"level": "critical", "event": "broken invariant"}', "broken invariant"),
        ("dkv: this node is broken and stops: x", "dkv: this node is broken and stops: x"),
        ("AssertionError: x", "AssertionError: x"),
        ("dkv: --rest is taken", None),
        ("", None),
        ("[1]", None),
    ],
)
def test_dkv_log_lines_that_indicate_a_crash_are_recognised(line: str, expected: str | None) -> None:
    assert crashes.dkv_sign(line) == expected


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ('{"level":"warn","msg":"apply request took too long"}', None),
        ('{"level":"error","msg":"failed to publish"}', None),
        ('{"level":"fatal","msg":"failed to recover"}', "failed to recover"),
        ('{"level":"panic","msg":"tocommit(5) is out of range"}', "tocommit(5) is out of range"),
        ("panic: runtime error", "panic: runtime error"),
        ("fatal error: all goroutines are asleep", "fatal error: all goroutines are asleep"),
        ("goroutine 1 [running]:", None),
    ],
)
def test_etcd_log_lines_that_indicate_a_crash_are_recognised(line: str, expected: str | None) -> None:
    assert crashes.etcd_sign(line) == expected


@pytest.mark.parametrize(("start", "is_excused"), [(0, False), (10, True), (20, True)])
def test_an_exit_before_the_node_was_asked_to_leave_counts_as_a_crash(start: int, is_excused: bool) -> None:
    life, armed = Life("n1", start, start + 10, 0), [Armed("n1", 15, crashes.LEAVING)]
    found = list(crashes.sentences(life, b"", armed, crashes.dkv_sign))
    assert found == ([] if is_excused else ["n1 ended with exit code 0 by itself"])


def test_an_internal_error_on_a_connection_is_reported_even_during_a_disk_fault() -> None:
    log = json.dumps({"event": "internal error", "connection_errors": 1, "traceback": "KeyError: 1"}).encode()
    found = crashes.sentences(Life("n1", 0), log, [Armed("n1", 0, "disk")], crashes.dkv_sign)
    assert [*found] == ["n1 logged: internal error: KeyError: 1"]
