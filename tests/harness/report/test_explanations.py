"""A report explains its run, its checks and its faults, and the manual agrees with it."""

import re
from dataclasses import replace
from importlib import import_module
from random import Random

import pytest
from dkv_harness.checker.promises.ladder import Promise
from dkv_harness.experiment import checks
from dkv_harness.faults.catalog import KINDS
from dkv_harness.faults.descriptions import describe
from dkv_harness.faults.fault import ClusterShape
from dkv_harness.faults.plan.workloads import REPLIES
from dkv_harness.history.events import EventType
from dkv_harness.history.operations import Operation
from dkv_harness.history.records import CLAIMS, Check, Validity
from dkv_harness.report import account, page, summary, text
from dkv_harness.report.evidence import ONSET
from dkv_harness.report.recording import parse
from dkv_harness.report.statistics import Band

from tests.paths import ROOT

HARNESS = ROOT / "harness"
PAGES = "".join((HARNESS / f"docs/{name}.md").read_text() for name in ("chaos-reference", "shards", "scenarios"))
IN_NO_TABLE = {
    *Promise,
    "the flood was served",
    "every crash happened",
    "who died came back",
    "every step worked",
}


@pytest.fixture(scope="module")
def claims():
    for path in (HARNESS / "dkv_harness").rglob("*.py"):
        if "declare_check(" in path.read_text():
            import_module(".".join(path.relative_to(HARNESS).with_suffix("").parts))
    return CLAIMS


def test_the_tables_of_checks_have_the_lines_that_the_checks_declare(claims):
    tables = re.findall(r"^\| check \| what must hold \|\n\|-.*\n((?:\|.*\n)+)", PAGES, re.MULTILINE)
    plain = re.sub(r"\[(.*?)\]\(.*?\)", r"\1", "".join(tables)).replace("`", "").lower()
    rows = [line.strip("| ").split(" | ") for line in plain.splitlines()]
    assert {name for name, _ in rows} == claims.keys() - IN_NO_TABLE
    assert [
        name
        for name in claims.keys() - IN_NO_TABLE
        if not any(name == its and claims[name].lower() in row for its, row in rows)
    ] == []


def test_the_lists_of_faults_have_the_family_and_the_line_of_each_kind():
    """A line ends before a note in parentheses, or with its sentence."""
    lists = re.findall(r"^#+ `(\w+)`\n\n((?:- .*\n)+)", PAGES, re.MULTILINE)
    rows = [
        (family, *re.match(r"- `(.+?)` (.+?)(?: \(|\. |\.$)", item).groups())
        for family, items in lists
        for item in items.splitlines()
    ]
    assert sorted(rows) == sorted((kind.family, name, kind.does) for name, kind in KINDS.items())


@pytest.mark.parametrize("name", KINDS)
def test_each_kind_of_fault_says_what_it_does(name):
    kind = KINDS[name]
    assert type(kind).__dict__.get("does"), "it must not inherit the line of another kind"
    for turn in range(8):
        draft = kind.vary(kind.draw(Random(turn), ClusterShape(5)), turn)
        assert describe(kind, draft.parameters).line.startswith(kind.does)


@pytest.mark.parametrize(
    ("name", "parameters", "values"),
    [
        ("some-messages", {"shape": {"messages": {"RequestVote": {"loss": 0.503}}}}, "(RequestVote: 50 % lost)"),
        ("wall-rate", {"rate": 3.404}, "(3.4 times the clock's true rate)"),
        ("wall-jump", {"jump_s": -918.993}, "(919.0 s back)"),
        ("disk-full", {"full": True}, "a full disk"),
    ],
)
def test_a_fault_is_described_with_its_values(name, parameters, values):
    assert describe(KINDS[name], parameters).line.endswith(values)


def run_with(validity, *fired):
    operations = tuple(Operation(0, f, "k", None, 0, 1.0, EventType.OK, return_s=2.0) for f in ("read", "read", "cas"))
    faults = tuple(Band(1, "wall-rate", 0, 0, 1, fired=each, category="wrong clocks") for each in fired)
    verdict = checks.verdict([Check(name="linearizability", validity=validity)], [], {"clients": 2})
    return replace(parse("run", {}), operations=operations, faults=faults, verdict=verdict)


@pytest.mark.usefixtures("claims")
@pytest.mark.parametrize(
    ("validity", "fired", "faults", "meaning"),
    [
        (Validity.VALID, [True, False], "1 of 2 faults took effect: wrong clocks (1).", "even under these faults."),
        (Validity.VALID, [False], "Of 1 fault, none was seen to take effect.", "but no fault tested that."),
        (Validity.UNKNOWN, [], "No fault was recorded.", "does not show that the system is right."),
        (Validity.INVALID, [], "No fault was recorded.", "that explains every response."),
    ],
)
def test_a_report_begins_with_what_was_done_and_what_that_shows(validity, fired, faults, meaning):
    recording = run_with(validity, *fired)
    work, of_faults, shown = account.sentences(recording)
    assert work == "2 clients and the testbed's own checks made 2 reads and 1 compare-and-set on 1 key."
    assert (of_faults, shown.endswith(meaning)) == (faults, True)
    assert work in text.render(recording).partition("RUN")[0]


@pytest.mark.usefixtures("claims")
def test_a_report_of_failed_replies_does_not_say_that_there_was_no_fault():
    trials = Check(name=REPLIES.check, validity=Validity.VALID, detail={"tried": 702})
    verdict = checks.verdict([Check(name="linearizability", validity=Validity.VALID), trials], [], {})
    assert account.sentences(replace(run_with(Validity.VALID), verdict=verdict))[1:] == [
        "In 702 trials, a reply to a Python client was cut, late or lost.",
        "No other fault was recorded.",
        "Each answer was one that a single server could have given, but no fault of the nodes tested that.",
    ]


CUT = Band(1, "isolate-leader", 0.5, 0.5, None, links=(("n1", "n2"), ("n2", "n1")))
KILL = Band(2, "kill", 0.25, 0.25, 0.75, nodes=("n3",), fired=True)
UNCHECKED = "The effect of 1 fault is unknown."


@pytest.mark.parametrize(
    ("faults", "detail", "told"),
    [
        ([CUT], {}, f"At the violation (1.00 s), 1 fault was on: isolate-leader n1 ↔ n2 since 0.50 s. {UNCHECKED}"),
        ([KILL, CUT], {}, f"n2 since 0.50 s. 1 of 1 checked fault took effect: kill (1). {UNCHECKED}"),
        ([replace(KILL, healed_s=2), CUT], {}, "2 faults were on: kill n3 since 0.25 s and isolate-leader"),
        ([KILL], {}, "no fault was on. The last one, kill n3, was healed at 0.75 s."),
        ([replace(CUT, began_s=2)], {ONSET: 1}, "At the onset of the violation (1.00 s), no fault had begun."),
        ([replace(KILL, refusal="no node", fired=False)], {}, "no fault had begun. Of 1 fault, none was seen"),
    ],
)
def test_a_red_report_begins_with_the_faults_that_were_on_at_the_violation(faults, detail, told):
    verdict = checks.verdict([Check(name="own", validity=Validity.INVALID, time_s=1.0, detail=detail)], [], {})
    assert told in " ".join(account.sentences(replace(parse("run", {}), faults=tuple(faults), verdict=verdict)))


def test_a_report_of_failed_replies_has_that_name_and_a_table_of_its_programs():
    counts = {"planned": 28, "tried": 7, "conclusive": 5, "cancelled": 2}
    statistics = {"covered": {"workloads": {"replies": 1}}, summary.PROGRAMS: {"scan": counts}}
    recording = replace(parse("run", {}), verdict=checks.verdict([], [], statistics))
    assert re.search(r"workload +replies\n.*scan +7 of 28 +5 +2\n", text.render(recording), re.DOTALL)
    assert page.document(recording)["answer"]["programs"][1:] == [("scan", "7 of 28", "5", "2")]
