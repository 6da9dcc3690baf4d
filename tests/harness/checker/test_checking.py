"""What strangers feed: a file that cannot be understood is unknown, with a reason, and never a verdict."""

from pathlib import Path

import pytest
from click.testing import CliRunner
from dkv_harness.cli import checking
from dkv_harness.cli.check import check

INVOKE = "{:process 0, :type :invoke, :f :write, :value 1}\n"
STRANGE = {
    "a time that is a list": "{:process 0, :type :invoke, :f :write, :value 1, :time [1]}",
    "a time that is a word": '{:process 0, :type :invoke, :f :write, :value 1, :time "x"}',
    "a transaction without a value": "{:process 0, :type :invoke, :f :txn, :value [[:append 5]]}",
    "a namespaced map": "#:jepsen{:process 0, :type :invoke, :f :write, :value 1}",
    "a map without its end": INVOKE + "{:process 0, :type :ok",
    "a type that is none": INVOKE + "{:process 0, :type :done, :f :write, :value 1}",
    "no type": INVOKE + "{:process 0, :f :write, :value 1}",
    "two at once": INVOKE + INVOKE,
    "an end without a beginning": "{:process 7 :type :invoke :f :read} {:process 0, :type :ok, :f :write, :value 1}",
    "an operation that nobody knows": "{:process 0, :type :invoke, :f :swap, :value 1}",
    "a cas of one value": "{:process 0, :type :invoke, :f :cas, :value 1}\n{:process 0, :type :ok, :f :cas, :value 1}",
    "transactions that append and write": "{:process 0, :type :invoke, :f :txn, :value [[:append 5 1] [:w 6 1]]}",
    "a text about jepsen": "we ran jepsen, and all was well",
    "JSON that is cut in the middle": '{"process":0,"type":"inv\n{"process":0,"type":"invoke","f":"read"}\n',
}


@pytest.mark.parametrize("text", STRANGE.values(), ids=STRANGE)
def test_an_unparsable_history_gets_no_verdict_and_exit_code_2(text: str, tmp_path: Path) -> None:
    path = tmp_path / "history"
    path.write_text(text)
    verdict = checking.check_file(path)
    assert verdict.judgement is None
    assert verdict.trouble
    assert checking.exit_code([verdict]) == 2


def test_a_file_without_any_operations_gets_exit_code_2(tmp_path: Path) -> None:
    log, empty = tmp_path / "etcd.log", tmp_path / "empty.edn"
    log.write_text("INFO  jepsen.core - Setting up nodes\nINFO  jepsen.core - Everything looks fine\n")
    empty.write_text("[]")
    assert checking.exit_code([checking.check_file(log)]) == 2
    verdict = checking.check_file(empty)
    assert checking.exit_code([verdict]) == 2
    assert "nothing was judged" in checking.render(verdict)


def test_a_jepsen_run_directory_is_checked_through_its_history_edn(tmp_path: Path) -> None:
    (tmp_path / "history.edn").write_text(INVOKE)
    assert checking.check_file(tmp_path).format == "EDN"


def test_an_internal_checker_error_exits_with_2_and_is_reported_as_a_bug(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def broken(*_: object) -> checking.FileVerdict:
        raise AssertionError("rule 12")

    monkeypatch.setattr(checking, "check_file", broken)
    (tmp_path / "history").write_text(INVOKE)
    result = CliRunner().invoke(check, [str(tmp_path / "history")])
    assert result.exit_code == 2
    assert "a bug in" in result.output
    assert "rule 12" in result.output
