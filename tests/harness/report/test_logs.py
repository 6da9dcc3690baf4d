"""The nodes' lines: their times, their bounds, and how text, JUnit and the page show them."""

import asyncio
import json
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from pathlib import Path
from xml.etree import ElementTree

import msgspec
import pytest
from dkv_harness.experiment.log_sizes import LogFollower
from dkv_harness.experiment.onsets import dated
from dkv_harness.history.events import Header
from dkv_harness.history.records import Check, FaultRecord, LogSizes, Phase, Validity, Verdict
from dkv_harness.report import files, logs, summary
from dkv_harness.report.statistics import Band

from tests.browser import browser, program
from tests.harness.report import synthetic, unpacking
from tests.harness.report.recordings import HOSTILE

ZERO_S = 1_800_000_050.0
"""The run begins ten seconds before a minute ends."""
N1, N2 = "n1/stderr.log", "n2/stderr.log"

Written = Sequence[tuple[float, str, str]]
"""When which file got which text."""


def stamp(time_s: float) -> str:
    return datetime.fromtimestamp(ZERO_S + time_s, UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")


def followed(written: Written) -> tuple[list[LogSizes], Mapping[str, bytes]]:
    contents, looks = dict[str, bytearray](), []
    for time_s, name, text in written:
        contents.setdefault(name, bytearray()).extend(text.encode(errors="surrogateescape"))
        looks.append(LogSizes(time_s=time_s, wall_s=ZERO_S + time_s, waited_s=0.02, sizes={name: len(contents[name])}))
    return looks, {name: bytes(content) for name, content in contents.items()}


def excerpt(written: Written, moment_s: float = 0.0) -> logs.Excerpt:
    looks, contents = followed(written)
    return logs.excerpt(looks, moment_s, lambda name, start, end: contents[name][start:end])


def run_with(
    run: Path,
    written: Written,
    check: Check,
    faults: Sequence[FaultRecord] = (),
    others: Sequence[Check] = (),
    **figures: float,
) -> Path:
    verdict = Verdict(validity=check.validity, sentence="", checks=(check, *others), assumptions=(), statistics=figures)
    synthetic.write_files(run, {}, Header(), [], list(faults), [], verdict)
    looks, contents = followed(written)
    (run / "logs.jsonl").write_bytes(msgspec.json.Encoder().encode_lines(looks))
    for name, content in contents.items():
        (path := run / "cluster" / "nodes" / name).parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content)
    files.write(run)
    return run


def broken_at(time_s: float | None) -> Check:
    return Check(name="election safety", validity=Validity.INVALID, sentence="two lead", time_s=time_s)


def fault(number: int, began_s: float, healed_s: float | None, detail: str = "") -> list[FaultRecord]:
    phases = [(Phase.INJECT, began_s)] + ([] if healed_s is None else [(Phase.HEAL, healed_s)])
    return [
        FaultRecord(fault=number, kind=f"f{number}", phase=phase, began_s=at, ended_s=at, nodes=("n1",), detail=detail)
        for phase, at in phases
    ]


def test_the_log_follower_records_the_sizes_of_only_the_logs_that_have_grown(tmp_path: Path) -> None:
    looks = list[LogSizes]()
    follower = LogFollower(tmp_path, iter([1.0, 2.0]).__next__, looks.append)
    for node in ("n1", "n2"):
        (tmp_path / node).mkdir()
        (tmp_path / node / "stderr.log").write_text("a\n")
    follower.poll()
    follower.poll()
    (tmp_path / N2).write_text("a\nbc\n")
    follower.poll()
    assert [(look.time_s, look.sizes) for look in looks] == [(1.0, {N1: 2, N2: 2}), (2.0, {N2: 5})]


@pytest.mark.parametrize(
    ("text", "times_s"),
    [
        ("no time\n", [10.01]),
        (f"{stamp(9.995)} in the minute before\n", [9.995]),
        ("1:M 15 Jan 2027 13:31:00.004 * another time zone\n", [10.004]),
        ("2027-01-15 08:01:00,004 [myid:1] a comma\n", [10.004]),
        (f"{stamp(7)} a slow clock\n{stamp(10.5)} a fast one\n", [10.01, 10.01]),
        (f"first\n{stamp(10.002)} second\nthird", [10.002, 10.002, 10.01]),
    ],
)
def test_the_timestamp_in_a_log_line_is_used_only_if_it_is_plausible(text: str, times_s: list[float]) -> None:
    lines = excerpt([(10.01, N1, text)]).lines
    assert [line.text for line in lines] == text.splitlines()
    assert [line.time_s for line in lines] == pytest.approx(times_s, abs=1e-5)


def test_log_lines_are_reassembled_from_pieces_and_sorted_by_time() -> None:
    found = excerpt([(1, N1, "a\nb"), (2, N2, "\x1b[31mc\x1b[0m\r\n\n"), (3, N1, "\udcff\n")], 2)
    assert found == logs.Excerpt((logs.Line(1, "n1", "a"), logs.Line(2, "n2", "c"), logs.Line(3, "n1", "b\\xff")))


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ('{"ts":"x","level":"info","event":"n2 leads","node":"n1","term":3}', "info n2 leads term=3"),
        ('{"msg":"lost","node":"n2","why":"a b","at":[1, 2]}', 'lost node=n2 why="a b" at=[1,2]'),
        ('{"event":"bug","traceback":"a\\n b"}', "bug traceback=a\n b"),
        ('{"src": "n1", "body": {}}', '{"src": "n1", "body": {}}'),
        ("{:type :read}", "{:type :read}"),
    ],
)
def test_json_log_lines_are_shown_as_readable_text(text: str, shown: str) -> None:
    assert logs.readable(text, "n1") == shown


def test_only_the_logs_of_nodes_are_read() -> None:
    assert excerpt([(1, name, "x\n") for name in ("../stderr.log", "/etc/stderr.log", "n1/data")]) == logs.Excerpt()


@pytest.mark.parametrize(("moment_s", "first_s", "last_s"), [(500, 426, 525), (999, 900, 999), (0, 0, 99)])
def test_a_long_log_is_trimmed_to_the_lines_around_the_time_of_interest(
    moment_s: int, first_s: int, last_s: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(logs, "LOG_BYTES_MAX", 101 * (logs.ROW_BYTES + len('"000"')))
    found = excerpt([(0, N2, "few\n"), *((number, N1, f"{number:03}\n") for number in range(1000))], moment_s)
    assert [line.time_s for line in found.lines if line.node == "n1"] == list(range(first_s, last_s + 1))
    assert [line.text for line in found.lines if line.node == "n2"] == ["few"]
    assert found.gaps == (f"{N1}: only from {first_s:.2f} s to {last_s:.2f} s",)


@pytest.mark.slow
def test_the_page_size_stays_bounded_even_with_huge_node_logs(tmp_path: Path) -> None:
    texts = {N1: "<" * 20_000 + "\n", N2: "\x00é\n" * 50, "n1/messages.log": "- " + "→" * 5000 + "\n"}
    written = [(number / 100, name, text) for number in range(500) for name, text in texts.items()]
    small = run_with(tmp_path / "small", [], broken_at(4.0))
    large = run_with(tmp_path / "large", written, broken_at(4.0))
    growth = (large / files.PAGE).stat().st_size - (small / files.PAGE).stat().st_size
    assert 900_000 < growth < 1_050_000
    assert (large / files.TEXT).stat().st_size < 20_000


def test_a_deleted_log_is_listed_as_a_gap_in_the_report(tmp_path: Path) -> None:
    run = run_with(tmp_path / "run", [(1, N1, "a\n"), (1, N2, "b\n")], broken_at(1.0))
    (run / "cluster" / "nodes" / N1).unlink()
    told = unpacking.data(files.write(run).read_text("utf-8"))["logs"]
    assert (told["text"], told["gaps"]) == (["b"], [f"{N1}: deleted"])


def test_text_and_junit_reports_show_the_log_lines_before_the_violation(tmp_path: Path) -> None:
    written = [
        (0.5, N1, "elected\n"),
        *((1 + number / 100, N1, f"request 3fa{number} failed\n") for number in range(50)),
        (7.0, N2, json.dumps({"event": "bug", "traceback": "Traceback\n  KeyError"}) + "\n"),
        (7.5, "n2/messages.log", f"{stamp(7.49)} → c7 read_ok\n"),
        (8.5, N2, "afterwards\n"),
    ]
    faults = fault(0, 0.1, None) + [
        record for n in range(1, 10) for record in fault(n, n - 0.5, n, "lost x" * (n == 8))
    ]
    run = run_with(tmp_path / "run", written, broken_at(8.0), faults)
    expected = """
LAST FAULTS BEFORE THE VIOLATION AT 8.000 S
     0.100 s  f0 n1, still on
     3.500 s  f4 n1, healed at 4.000 s
     4.500 s  f5 n1, healed at 5.000 s
     5.500 s  f6 n1, healed at 6.000 s
     6.500 s  f7 n1, healed at 7.000 s
     7.500 s  f8 n1, healed at 8.000 s
              lost x

LAST LOG LINES BEFORE THE VIOLATION AT 8.000 S
  n1
     0.500 s  elected
     1.000 s  (47 lines like the next one)
     1.470 s  request 3fa47 failed
     1.480 s  request 3fa48 failed
     1.490 s  request 3fa49 failed
  n2
     7.000 s  bug traceback=Traceback
                KeyError

LAST MESSAGES BEFORE THE VIOLATION AT 8.000 S
  n2
     7.490 s  → c7 read_ok"""
    assert expected in (run / files.TEXT).read_text("utf-8")
    assert expected in (ElementTree.parse(run / files.JUNIT).findtext("testcase/failure") or "")


@pytest.mark.parametrize(
    ("validity", "figures", "heading"),
    [
        (Validity.INVALID, {"violation_seen_s": 2.0}, "THE VIOLATION AT 2.000 S"),
        (Validity.INVALID, {}, "THE VIOLATION AT 5.000 S"),
        (Validity.UNKNOWN, {}, "THE END AT 5.000 S"),
        (Validity.VALID, {}, ""),
    ],
)
def test_a_failed_check_without_a_time_shows_the_log_lines_before_its_detection_or_the_runs_end(
    validity: Validity, figures: dict[str, float], heading: str, tmp_path: Path
) -> None:
    check = Check(name="crashes", validity=validity)
    run = run_with(tmp_path / "run", [(1, N1, "a\n")], check, fault(1, 4, 5), **figures)
    assert (run / files.TEXT).read_text("utf-8").partition("LAST LOG LINES BEFORE ")[2].split("\n")[0] == heading


FRAMES = "".join(f'  File "node.py", line 7 in outer_{letter}\n' for letter in "ghijklmnopqrstuvwxyz")
RAISED = f"Traceback (most recent call last):\n{FRAMES}  innermost\nKeyError: reason\n"
TRACEBACKS = {
    "faulthandler": (
        f"Fatal Python error: reason\n\nThread 0x1 (most recent call first):\n{FRAMES}\n"
        f"Current thread 0x2 (most recent call first):\n  innermost\n{FRAMES}\nExtension modules: uvloop.loop\n"
    ),
    "exception": RAISED,
    "chain": f"{RAISED}\nDuring handling of the above exception, another exception occurred:\n\n{RAISED}",
    "Go": f"panic: reason\n\ngoroutine 1 [running]:\nmain.innermost()\n{FRAMES}",
}


@pytest.mark.parametrize("traceback", TRACEBACKS.values(), ids=TRACEBACKS)
def test_the_report_keeps_the_last_log_lines_and_the_innermost_traceback_frames(traceback: str, tmp_path: Path) -> None:
    run = run_with(tmp_path / "run", [(1, N1, "last words\n"), (2, N1, traceback)], broken_at(2.0))
    plain = (run / files.TEXT).read_text("utf-8")
    assert [words for words in ("last words", "reason", "innermost") if words not in plain] == []
    assert plain.count("outer_") < 10


def test_an_old_traceback_does_not_push_newer_log_lines_out_of_the_report(tmp_path: Path) -> None:
    later = "".join(f"step {letter}\n" for letter in "ghijklmnopqrstuvwxyz")
    run = run_with(tmp_path / "run", [(1, N1, TRACEBACKS["Go"]), (2, N1, later)], broken_at(2.0))
    plain = (run / files.TEXT).read_text("utf-8")
    assert "step z" in plain
    assert "innermost" not in plain


def test_markup_and_control_characters_in_a_log_are_escaped_in_all_reports(tmp_path: Path) -> None:
    run = run_with(tmp_path / "run", [(1, N1, f"{HOSTILE}\x1b]0;x\x07\u202e\ufffe\n")], broken_at(1.0))
    page, plain = ((run / name).read_text("utf-8") for name in (files.PAGE, files.TEXT))
    assert (page.count("<script"), page.count("<!--")) == (2, 0)
    assert "alert(1)" in plain
    assert plain.replace("\n", "").isprintable()
    assert "alert(1)" in (ElementTree.parse(run / files.JUNIT).findtext("testcase/failure") or "")


@pytest.mark.parametrize(
    ("nodes", "links", "told"),
    [
        ("n1 n2", "", "n1 n2"),
        ("n1", "13 31", "n1 ↔ n3"),
        ("n1 n2", "13 31", "n2; n1 ↔ n3"),
        ("n2", "12 21 23 32", "n2 ↔ n1 n3"),
        ("n3 n4", "13 31 14 41 23 32 24 42", "n3 n4 ↔ n1 n2"),
        ("n1", "21 31", "n2 n3 → n1"),
        ("", "12 21 13", "n1 ↔ n2; n1 → n3"),
        ("", "12 21 13 31 23 32", "all links among n1 n2 n3"),
    ],
)
def test_the_description_of_a_link_fault_names_the_nodes_at_both_ends(nodes: str, links: str, told: str) -> None:
    pairs = tuple((f"n{link[0]}", f"n{link[1]}") for link in links.split())
    assert summary.where(Band(1, "cut", 0, 0, None, tuple(nodes.split()), pairs)) == told


IN_SIGHT = """(() => {
  const box = document.querySelector('.lines').getBoundingClientRect();
  return [...document.querySelectorAll('.line')]
    .filter((row) => row.getBoundingClientRect().top >= box.top && row.getBoundingClientRect().bottom <= box.bottom)
    .map((row) => row.lastChild.textContent);
})()"""


@pytest.mark.slow
@pytest.mark.skipif(program() is None, reason="no Chromium is installed")
def test_the_page_opens_at_the_time_of_the_violation_and_can_filter_log_lines(tmp_path: Path) -> None:
    written = [(number / 100, (N1, N2)[number % 2], f"line {number}\n") for number in range(1000)]
    written.insert(500, (4.995, N1, "<b id=markup>Vote</b>\n"))
    run = run_with(tmp_path / "run", written, broken_at(5.0), fault(1, 1, 10))

    async def look() -> None:
        async with browser(program() or "") as page:

            async def after(script: str, count: str) -> list[str]:
                await page.evaluate(script)
                await page.until(f"document.querySelector('.logs output').textContent.startsWith('{count} of')")
                rows: list[str] = await page.evaluate(IN_SIGHT)
                return rows

            await page.open(1200, 800)
            await page.visit((run / files.PAGE).as_uri(), "document.querySelector('.line')")
            rows = await page.evaluate(IN_SIGHT)
            at = rows.index("election safety: two lead")
            assert rows[at - 2 : at + 2] == ["<b id=markup>Vote</b>", "line 500", rows[at], "line 501"]
            rows = await after("document.querySelector('.logs [value=n1]').click()", "500")
            assert rows[rows.index("election safety: two lead") - 2 :][:2] == ["line 497", "line 499"]
            typed = "const box = document.querySelector('.logs [type=search]'); box.value = '-LINE';"
            await after(f"{typed} box.dispatchEvent(new Event('input'))", "0")
            await page.until("location.hash.endsWith('text=-LINE&hide=n1')")
            rows = await after("location.hash = 'text=vote'", "1")
            assert rows == ["f1 n1", "<b id=markup>Vote</b>", "election safety: two lead", "healed: f1 n1"]
            assert "line 800" in await after("location.hash = 't=7.9,8.1'", "1,001")
            assert page.complaints == []

    asyncio.run(look())


def test_a_long_lasting_violation_is_reported_with_the_faults_and_logs_from_when_it_began(tmp_path: Path) -> None:
    written = [(2.5, N1, "the disk failed\n"), *((60.0 + n, N1, f"late {'x' * n}\n") for n in range(30))]
    faults = [record for number in range(9) for record in fault(number, 2.2 + number, 3.0 + number)]
    run = run_with(tmp_path, written, dated(broken_at(None), 2.0), faults)
    shown = (run / files.TEXT).read_text("utf-8")
    assert "FIRST FAULTS AFTER THE ONSET AT 2.000 S\n     2.200 s  f0 n1, healed at 3.000 s\n" in shown
    assert "FIRST LOG LINES AFTER THE ONSET AT 2.000 S\n  n1\n     2.500 s  the disk failed\n" in shown


def test_startup_log_lines_do_not_push_a_storage_warning_out_of_the_report(tmp_path: Path) -> None:
    damage = "segment-4 is damaged logger=dkv.raft.storage"
    written = [(1.0, N1, f"{damage}\n"), *((2.0 + n, N1, f"starting {'x' * n}\n") for n in range(30))]
    shown = (run_with(tmp_path, written, broken_at(40.0)) / files.TEXT).read_text("utf-8")
    assert f"MEMBERSHIP BEFORE THE VIOLATION AT 40.000 S\n  n1\n     1.000 s  {damage}\n" in shown


def test_a_second_violation_gets_a_separate_log_excerpt_only_if_far_in_time_from_the_first(tmp_path: Path) -> None:
    times_s = {"near": 2.5, "far": 9.0}
    others = [Check(name=name, validity=Validity.INVALID, time_s=time_s) for name, time_s in times_s.items()]
    run = run_with(tmp_path, [(8.0, N1, "late\n")], broken_at(2.0), others=others)
    shown = (run / files.TEXT).read_text("utf-8")
    assert "Also violated: near, far\n" in shown
    assert "LAST LOG LINES BEFORE THE VIOLATION OF FAR AT 9.000 S\n  n1\n     8.000 s  late\n" in shown
    assert "OF NEAR" not in shown
