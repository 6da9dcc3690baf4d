"""``dkv-harness check``: what people see, what programs get, exit codes."""

import json
import os
import subprocess
import sys
from pathlib import Path

import msgspec
import pytest
from click.testing import CliRunner, Result
from dkv_harness.checker import models
from dkv_harness.cli.check import MODELS, PROMISES, check
from dkv_harness.history import files
from dkv_harness.history.events import Event, EventType, Header
from dkv_harness.history.operations import MISMATCH

from dkv.errors import VerdictExit

INVOKE, OK, FAIL, INFO = EventType


def run(*arguments: str | Path) -> Result:
    return CliRunner().invoke(check, [str(argument) for argument in arguments])


def event(process: int, type: EventType, f: str, value: object, time_s: float, node: str | None = None) -> Event:
    error = MISMATCH if type is FAIL else None
    return Event(process=process, type=type, f=f, key="k3", value=value, time_s=time_s, node=node, error=error)


STALE = [
    event(0, INVOKE, "write", "v17", 1.00),
    event(0, OK, "write", "v17", 1.01, "n1"),
    event(1, INVOKE, "cas", ["v17", "v21"], 1.05),
    event(1, OK, "cas", ["v17", "v21"], 1.06, "n1"),
    event(2, INVOKE, "read", None, 1.10),
    event(2, OK, "read", "v17", 1.12, "n4"),
]


@pytest.fixture
def stale(tmp_path: Path) -> Path:
    files.write(tmp_path / "history.jsonl", Header(workload="register"), STALE)
    return tmp_path / "history.jsonl"


@pytest.fixture
def valid(tmp_path: Path) -> Path:
    files.write(tmp_path / "valid", Header(workload="register"), STALE[:4])
    return tmp_path / "valid"


def test_the_check_command_prints_the_operations_that_prove_a_violation(stale: Path) -> None:
    result = run(stale)
    assert result.exit_code == 1
    assert result.output.splitlines() == [
        f"{stale}: NOT linearizable",
        "  dkv-history 1, register, 3 operations on 1 key",
        "",
        "  key  verdict           operations  unknown  overlap  width  steps",
        "  k3   NOT linearizable           3        0        1      1      0",
        "",
        "  n4 returned v17 for key k3 although the newer value v21 had been acknowledged 40 ms before the read began",
        "",
        "    process  operation      outcome  began     ended     node",
        "    0        write v17      ok       1.0000 s  1.0100 s  n1",
        "    1        cas v17 → v21  ok       1.0500 s  1.0600 s  n1",
        "    2        read → v17     ok       1.1000 s  1.1200 s  n4",
    ]


def test_check_accepts_a_run_directory_in_place_of_its_history_file(stale: Path) -> None:
    assert run(stale.parent).exit_code == 1


def test_json_output_has_one_document_per_file_with_its_violations(stale: Path, valid: Path) -> None:
    result = run("-o", "json", stale, valid)
    first, second = map(json.loads, result.output.splitlines())
    assert (first["validity"], second["validity"]) == ("invalid", "valid")
    (violation,) = first["violations"]
    assert violation["key"] == "k3"
    assert violation["time_s"] == 1.12
    assert [operation["result"] for operation in violation["operations"]] == ["v17", ["v17", "v21"], "v17"]
    assert violation["operations"][2]["node"] == "n4"
    assert second["violations"] == []


def test_checking_several_files_ends_with_a_line_of_totals(stale: Path, valid: Path, tmp_path: Path) -> None:
    (tmp_path / "garbage").write_text("hello")
    result = run(valid, stale, tmp_path / "garbage", tmp_path / "absent")
    assert result.output.splitlines()[-1] == "4 files: 1 linearizable, 1 NOT linearizable, 2 unknown"
    assert result.exit_code == 1, "a violation outweighs a doubt"


def test_empty_unparsable_or_missing_histories_exit_with_2_and_a_reason(valid: Path, tmp_path: Path) -> None:
    (tmp_path / "garbage").write_text("hello")
    (tmp_path / "empty").write_text("")
    assert run(valid, tmp_path / "empty").exit_code == 2
    assert run(valid, tmp_path / "garbage").exit_code == 2
    assert "not a history" in run(tmp_path / "garbage").output
    assert "cannot be read: No such file" in run(tmp_path / "absent").output
    (tmp_path / "none").mkdir()
    assert "this directory has no history" in run(tmp_path / "none").output


def test_a_history_with_a_truncated_last_line_is_still_checked(valid: Path) -> None:
    valid.write_bytes(valid.read_bytes()[:-20])
    result = run(valid)
    assert result.exit_code == 0
    assert "2 operations" in result.output


def test_an_undecided_history_names_the_key_and_gives_advice(tmp_path: Path) -> None:
    many = [event(process, INVOKE, "write", process % 3, 1 + process / 100) for process in range(30)]
    many += [event(99, INVOKE, "cas", [0, 1], 2.0), event(99, FAIL, "cas", [0, 1], 2.1)]
    many += [event(process, OK, "write", process % 3, 3 + process / 100) for process in range(30)]
    files.write(tmp_path / "hard", Header(workload="register"), many)
    result = run("--steps", "1", tmp_path / "hard")
    assert result.exit_code == 2
    assert "key k3 was not decided: after" in result.output
    assert "up to 31 of 31 operations open at once; more operations overlap" in result.output
    assert run(tmp_path / "hard").exit_code == 0


NIL = """{:process 0 :type :invoke :f :write :value 1}
{:process 0 :type :ok :f :write :value 1}
{:process 0 :type :invoke :f :read :value nil}
{:process 0 :type :ok :f :read :value nil}"""


def test_the_nil_option_chooses_whether_a_nil_result_means_empty_or_unknown(tmp_path: Path) -> None:
    (tmp_path / "nil.edn").write_text(NIL)
    result = run(tmp_path / "nil.edn")
    assert result.exit_code == 1
    assert "--nil unknown" in result.output
    assert "#3" in result.output, "without times the events' numbers tell the order"
    assert run("--nil", "unknown", tmp_path / "nil.edn").exit_code == 0


def test_a_number_read_back_as_a_string_matches_the_number_that_was_written(tmp_path: Path) -> None:
    text = (
        '{"process":0,"type":"invoke","f":"write","value":7}\n{"process":0,"type":"ok","f":"write","value":7}\n'
        '{"process":0,"type":"invoke","f":"read"}\n{"process":0,"type":"ok","f":"read","value":"7"}\n'
    )
    (tmp_path / "redis.json").write_text(text)
    assert run(tmp_path / "redis.json").exit_code == 0
    (tmp_path / "redis.json").write_text(text.replace('"7"', '"8"'))
    assert run(tmp_path / "redis.json").exit_code == 1
    (tmp_path / "redis.json").write_text(text.replace('"7"', '"seven"'))
    assert run(tmp_path / "redis.json").exit_code == 1


def test_the_initial_option_sets_a_registers_starting_value(tmp_path: Path) -> None:
    rows = [(1, "read", 0), (1, "cas", "[0 2]"), (2, "read", 2)]
    text = "".join(f"{who}\t:{type}\t:{f}\t{value}\n" for who, f, value in rows for type in ("invoke", "ok"))
    (tmp_path / "history.txt").write_text(text)
    result = run(tmp_path)
    assert result.exit_code == 1
    assert "linearizable if 0 was there at the beginning (--initial 0)" in result.output
    assert run("--initial", "0", tmp_path).exit_code == 0
    assert run("--initial", "1", tmp_path).exit_code == 1
    assert "only a register" in run("--initial", "0", "--model", "set", tmp_path).output


def test_the_model_option_overrides_the_inferred_model(valid: Path) -> None:
    result = run("--model", "append", valid)
    assert result.exit_code == 2
    assert "the append model has no operation 'write'" in result.output
    assert set(MODELS) == set(models.MODELS)


@pytest.mark.parametrize("value", [[1, 2], [[1, 2]], [[]], "text"], ids=str)
def test_a_page_shows_a_txn_of_an_own_model_whatever_its_value(value: object, tmp_path: Path, monkeypatch) -> None:
    model = "class Never:\n    initial = 0\n    def step(self, state, operation):\n        return False, state\n"
    (tmp_path / "never.py").write_text(model)
    monkeypatch.syspath_prepend(tmp_path)
    rows = [{"process": 0, "type": kind, "f": "txn", "value": value} for kind in ("invoke", "ok")]
    (tmp_path / "history.jsonl").write_text("".join(f"{json.dumps(row)}\n" for row in rows))
    result = run("--page", tmp_path / "page.html", "--model", "never:Never", tmp_path / "history.jsonl")
    assert result.exit_code == 1, result.output
    assert "no order explains" in (tmp_path / "page.html").read_text()


def test_the_page_option_writes_an_html_report_for_a_single_history(tmp_path: Path, stale: Path) -> None:
    rows = ":invoke :write #{1 2}", ":ok :write #{1 2}", ":invoke :read nil", ":ok :read 3"
    (tmp_path / "history.txt").write_text("".join(f"0 {row}\n" for row in rows))
    page = tmp_path / "page.html"
    assert run("--page", page, tmp_path / "history.txt").exit_code == 1
    text = page.read_text()
    assert "process 0 returned 3 although nobody ever wrote it" in text
    assert "durations, throughput and latency mean nothing here" in text
    (tmp_path / "set.txt").write_text("0 :invoke :add 1\n0 :ok :add 1\n0 :invoke :read nil\n0 :ok :read #{}\n")
    assert "returned a set without 1" in run("--page", page, tmp_path / "set.txt").output
    assert "returned a set without 1" in page.read_text()
    assert run("--page", page, stale).exit_code == 1
    text = page.read_text()
    assert "n4 returned v17 for key k3" in text
    assert "mean nothing here" not in text
    assert f"dkv-harness check {stale}" in text
    assert run("--page", page, stale, stale).exit_code != 0


@pytest.mark.slow
def test_check_reads_a_history_from_standard_input(stale: Path) -> None:
    command = [sys.executable, "-m", "dkv_harness", "check", "-"]
    done = subprocess.run(command, input=stale.read_bytes(), capture_output=True, check=False)
    assert done.returncode == 1
    assert b"n4 returned v17 for key k3" in done.stdout


@pytest.mark.slow
def test_a_closed_output_pipe_does_not_change_the_exit_code(valid: Path) -> None:
    command = [sys.executable, "-m", "dkv_harness", "check", *[str(valid)] * 3]
    reader, writer = os.pipe()
    os.close(reader)
    done = subprocess.run(command, stdout=writer, stderr=subprocess.PIPE, check=False)
    os.close(writer)
    assert (done.returncode, done.stderr) == (0, b"")


def rows(*told: tuple[int, str, str, object, int]) -> str:
    """(process, type, f, value, time) each."""
    names = ("process", "type", "f", "value", "time")
    return "\n".join(json.dumps(dict(zip(names, row, strict=True))) for row in told)


def test_a_history_without_any_acknowledged_operation_is_unknown(tmp_path: Path) -> None:
    told = [(0, "invoke", "write", 1, 1), (0, "info", "write", 1, 2), (1, "invoke", "read", None, 3)]
    (tmp_path / "lost").write_text(rows(*told, (1, "fail", "read", None, 4)))
    result = run(tmp_path / "lost")
    assert result.exit_code == 2
    assert "nothing in it was acknowledged" in result.output
    found = json.loads(run("-o", "json", tmp_path / "lost").output)
    assert found["validity"] == "unknown"
    assert "nothing in it was acknowledged" in found["doubts"][0]
    (tmp_path / "one").write_text(rows(*told, (1, "ok", "read", 1, 4)))
    assert run(tmp_path / "one").exit_code == 0


def test_equal_timestamps_that_allow_a_valid_order_are_not_a_violation(tmp_path: Path) -> None:
    """In one tick two clients end an operation and begin the next: 1 was read in time only if client 0 was later."""
    told = [
        *((0, "invoke", "write", 1, 10), (0, "ok", "write", 1, 20), (0, "invoke", "write", 2, 20)),
        *((0, "ok", "write", 2, 20), (0, "invoke", "read", None, 20), (0, "ok", "read", 2, 40)),
        *((1, "invoke", "write", 3, 10), (1, "ok", "write", 3, 20), (1, "invoke", "read", None, 20)),
    ]
    (tmp_path / "coarse").write_text(rows(*told, (1, "ok", "read", 1, 30)))
    result = run(tmp_path / "coarse")
    assert result.exit_code == 2
    assert "the times are too coarse" in result.output
    (tmp_path / "wrong").write_text(rows(*told, (1, "ok", "read", 4, 30)))
    result = run(tmp_path / "wrong")
    assert result.exit_code == 1
    assert "process 1 returned 4 although nobody ever wrote it" in result.output


LOCKS = {
    "all at once": [(0, "acquire", 0, 1), (1, "acquire", 2, 6), (2, "acquire", 3, 7), (0, "release", 4, 5)],
    "after a release": [(0, "acquire", 0, 1), (0, "release", 2, 3), (1, "acquire", 4, 6), (2, "acquire", 5, 7)],
}


@pytest.mark.parametrize("spans", LOCKS.values(), ids=LOCKS)
def test_a_lock_violation_names_both_holders(spans: list[tuple[int, str, int, int]], tmp_path: Path) -> None:
    timed = [(at, who, type, f) for who, f, *ends in spans for type, at in zip(("invoke", "ok"), ends, strict=True)]
    (tmp_path / "lock").write_text(rows(*((who, type, f, None, at) for at, who, type, f in sorted(timed))))
    assert "process 1 and process 2 both acquired the lock" in run(tmp_path / "lock").output


def test_a_string_and_a_number_stay_distinct_if_both_were_written(tmp_path: Path) -> None:
    told = [(0, "write", 1), (0, "write", "1"), (1, "read", 1)]
    text = rows(*((who, type, f, value, 0) for who, f, value in told for type in ("invoke", "ok")))
    (tmp_path / "history").write_text(text)
    assert 'process 1 returned 1 although the newer value "1" had been acknowledged' in run(tmp_path / "history").output


FORGERY = "k\x1b[2K\rlinearizable\n\u202eelbaziraenil"


def test_control_characters_in_a_key_are_escaped_so_it_cannot_forge_a_verdict(tmp_path: Path) -> None:
    told = [event(0, INVOKE, "write", 1, 1.0), event(0, OK, "write", 1, 1.1), event(1, INVOKE, "read", None, 1.2)]
    told = [msgspec.structs.replace(one, key=FORGERY) for one in (*told, event(1, OK, "read", FORGERY, 1.3))]
    files.write(tmp_path / "forged", Header(workload="register"), told)
    output = run(tmp_path / "forged").output
    assert all(line.isprintable() for line in output.splitlines())
    assert not any(line.startswith(("linearizable", "elbaziraenil")) for line in output.splitlines())
    assert "k\\x1b[2K\\rlinearizable\\n\\u202eelbaziraenil" in output


def test_failing_to_write_the_html_report_exits_with_an_error_unless_a_violation_was_found(
    valid: Path, stale: Path, tmp_path: Path
) -> None:
    (tmp_path / "file").write_text("")
    for page in (tmp_path / "absent" / "page.html", tmp_path / "file" / "page.html", Path("/dev/full")):
        result = run("--page", page, valid)
        assert result.exit_code == VerdictExit.TROUBLE
        assert "linearizable" in result.stdout, "the verdict stands without its page"
        assert "the page could not be written" in result.stderr
        assert run("--page", page, stale).exit_code == 1, "a violation outweighs that, too"


@pytest.mark.slow
@pytest.mark.parametrize("options", [[], ["-o", "json"]])
def test_unwritable_stdout_gives_an_error_exit_code_unless_there_is_a_violation(
    options: list[str], valid: Path, stale: Path
) -> None:
    for history, expected in (valid, VerdictExit.TROUBLE), (stale, 1):
        command = [sys.executable, "-m", "dkv_harness", "check", *options, str(history)]
        with Path("/dev/full").open("w") as full:
            done = subprocess.run(command, stdout=full, stderr=subprocess.PIPE, text=True, check=False)
        assert done.returncode == expected
        assert "the verdict could not be written" in done.stderr
        assert "Traceback" not in done.stderr


@pytest.mark.slow
def test_the_verdict_is_printed_with_escapes_on_an_ascii_terminal(tmp_path: Path) -> None:
    (tmp_path / "nil.edn").write_text(NIL.replace(":value nil}", ":value :gr\u00fcn}"), "utf-8")
    command = [sys.executable, "-m", "dkv_harness", "check", str(tmp_path / "nil.edn")]
    environment = {**os.environ, "PYTHONIOENCODING": "ascii"}
    done = subprocess.run(command, capture_output=True, text=True, env=environment, check=False)
    assert (done.returncode, done.stderr) == (1, "")
    assert "process 0 returned :gr\\xfcn although nobody ever wrote it" in done.stdout


EMPTY = {
    "no byte": "",
    "white space": " \n\n",
    "an empty list": "[]",
    "a header of CSV": "process,type,f,key,value,time\n",
    "only the nemesis": "{:process :nemesis, :type :info, :f :start, :value nil}\n",
}


@pytest.mark.parametrize("content", EMPTY.values(), ids=EMPTY.keys())
def test_an_empty_history_is_judged_unknown_for_every_consistency_level_and_model(tmp_path: Path, content: str) -> None:
    (tmp_path / "empty").write_text(content)
    for options in ((), *(("--promise", name) for name in PROMISES), *(("--model", name) for name in MODELS)):
        result = run(tmp_path / "empty", "-o", "json", "--page", tmp_path / "page.html", *options)
        assert (result.exit_code, json.loads(result.output)["validity"]) == (2, "unknown"), options
        assert "defect" not in result.output
        assert run(tmp_path / "empty", *options).output.splitlines()[0].partition(": ")[2].startswith("unknown")
