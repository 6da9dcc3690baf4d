"""``dkv-harness check`` with histories as others write them, with promises, and with a user's own model."""

import json
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner
from dkv_harness.checker.promises.ladder import Promise
from dkv_harness.cli.check import PROMISES, check


@pytest.fixture
def run(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))

    def checked(history, options=""):
        Path("history").write_text(history if isinstance(history, str) else json.dumps(history))
        return CliRunner().invoke(check, ["history", *options.split()])

    return checked


def record(client, call, end, asked, told=None):
    return {"ClientId": client, "Input": asked, "Call": call, "Output": told, "Return": end}


PUT, GET, EMPTY = {"Op": 1, "Key": "k", "Value": "a"}, {"Op": 0, "Key": "k", "Value": ""}, {"Value": ""}
EVENTS = [
    {"ClientId": id, "Kind": kind, "Value": value, "Id": id}
    for id, kind, value in ((0, False, PUT), (0, True, EMPTY), (1, False, GET), (1, True, EMPTY))
]
WRITE, CAS = {"Op": 1, "Arg1": 1, "Arg2": 0}, {"Op": 2, "Arg1": 1, "Arg2": 2}
SPANS, ENDS = "client,op,key,value,start,end\n", "process,f,key,value\n"
STALE = SPANS + "1,read,k,,3,4\n0,write,k,1,1,2\n"
TWO_KEYS = SPANS + "0,read,x,1,1,2\n0,read,y,2,3,4\n"
BOTH = [{"process": 0, "f": "txn", "value": [["r", "x", 1], ["r", "y", 2]]}]
OVERDRAWN = "{:process 0 :type :ok :f :read :value {0 -1, 1 4}}"


@pytest.mark.parametrize(
    ("history", "options", "code", "words"),
    [
        ([record(0, 1, 2, PUT), record(1, 3, 4, GET, EMPTY)], "", 1, "Porcupine's records, kv"),
        ([record(0, 1, 2, PUT), record(1, 2, 4, GET, EMPTY)], "", 0, ""),
        ([record(0, 1, 5, PUT), record(0, 3, 4, GET, EMPTY)], "", 0, "clients are not named"),
        ([record(1, 1, 2**63 - 1, PUT), record(1, 3, 4, GET, EMPTY)], "", 0, ""),
        ([record(0, 1, 2, WRITE), record(1, 3, 4, CAS, {"Ok": False})], "", 1, "refused a cas"),
        ([record(0, 1, 2, WRITE), record(1, 3, 4, CAS, {"Ok": False, "Unknown": True})], "", 0, ""),
        ([record(0, 1, 2, {})], "", 2, "with a capital letter"),
        (EVENTS, "", 1, ""),
        ([EVENTS[place] for place in (0, 2, 1, 3)], "", 0, ""),
        (EVENTS[1:], "", 2, "needs one call"),
        (STALE, "", 1, "CSV, register, 2 operations"),
        ("My test\n\n" + STALE.replace(",", " ; ").upper(), "", 1, "2 operations"),
        (STALE.replace("1,1,2", "1,1,"), "", 0, ""),
        (STALE.replace("3,4", "4,3"), "", 2, "line 2: the operation ends before"),
        (STALE.replace(",,", ",N/A,"), "", 2, "a value or no value"),
        (STALE + "0,cas,k,[1,2],5,6\n", "", 2, "line 4 has more cells"),
        (STALE + "0,write,k\n", "", 2, "line 4"),
        ("process,type,f,value\n0,invoke,write,1\n0,ok,write,1\n1,invoke,read,\n1,ok,read,1.0\n", "", 0, ""),
        (ENDS + "0,write,k,1\n0,read,k,1\n", "", 0, ""),
        (ENDS + "0,write,k,1\n1,read,k,\n", "", 2, "no invocations"),
        (ENDS + "0,write,k,1\n1,read,k,\n", "--promise sequential", 0, "sequential holds"),
        (ENDS + "0,write,k,1\n1,read,k,\n1,read,k,\n", "", 1, ""),
        (TWO_KEYS, '--initial-values {"x":1,"y":2}', 0, ""),
        (TWO_KEYS, '--initial-values {"x":1} --initial 2', 0, ""),
        (TWO_KEYS, '--initial-values {"x":1}', 1, "key y"),
        (TWO_KEYS, '--initial-values {"x":1,"y":2} --model store', 0, ""),
        (BOTH, '--initial-values {"x":1,"y":2}', 0, ""),
        (BOTH, '--initial-values {"x":1}', 1, ""),
        (OVERDRAWN, "--model bank", 1, "balance of -1"),
        (OVERDRAWN, "--model bank --allow-negative-balances", 0, ""),
        (OVERDRAWN, '--model bank --initial-values {"0":9} --promise snapshot-isolation', 1, "wrong total"),
        (EVENTS, "--promise sequential", 0, ""),
        (STALE, "--promise causal --picture cycle.svg", 0, "no cycle to draw"),
        ('{"format":"dkv-history","version":1,"workload":"this:Model"}\n', "", 2, "there is no model"),
    ],
)
def test_histories_from_other_tools_get_the_expected_exit_code_and_message(run, history, options, code, words):
    result = run(history, options)
    assert (result.exit_code, words in result.output) == (code, True), result.output


@pytest.mark.parametrize("options", ["--model nowhere:Mine", "--initial-values [1]", "--picture cycle.svg"])
def test_wrong_options_are_refused(run, options):
    assert options.split()[0] in run(STALE, options).stderr


def test_a_violation_report_lists_the_weaker_consistency_levels_that_still_hold(run):
    result = run(STALE, "--promise linearizable -o json --picture cycle.svg --page page.html")
    document = json.loads(result.output)
    assert (result.exit_code, [each["edge"] for each in document["cycle"]]) == (1, ["realtime", "rw"])
    assert [each["validity"] for each in document["promises"].values()] == ["invalid"] + ["valid"] * 7
    assert "T1 is ‘write 1’ of process 0" in document["violations"][0]["sentence"]
    assert tuple(document["promises"]) == PROMISES == tuple(Promise)
    assert all("stale read" in Path(name).read_text() for name in ("cycle.svg", "page.html"))


def test_a_user_defined_model_is_imported_from_the_working_directory(run):
    step = "def step(self, total, call): return call.result == total, total + call.value"
    Path("adders.py").write_text(f"class Adder:\n    initial = 0\n    {step}\n")
    for answer, code in ((5, 0), (0, 1)):
        assert run([record(0, 1, 2, 5, 0), record(1, 3, 4, 1, answer)], "--model adders:Adder").exit_code == code
