"""An event's row lasts as long as its outage, and the running page follows that outage."""

import math
import re
from collections import Counter
from collections.abc import Callable, Iterator

import pytest
from dkv_harness.load.counters import requirement
from dkv_harness.load.counters.ledger import Ledger, Users, Wait
from dkv_harness.load.events.lengthening import Lengthening
from dkv_harness.load.events.running_table import RunningTable
from dkv_harness.load.pages import page
from dkv_harness.load.verdict import table
from dkv_harness.results import event_documents, event_table, repetitions
from dkv_harness.results.event_result import REST, EventResult, EventWindow, numbered

QUIET = EventWindow("quiet", 1, 1, 5)
KILL = EventWindow("kill", 5, 5.25, 9, done_s=5.25)
START = EventWindow("start", 20, 20.25, 25, done_s=21)
Answer = Callable[[float], tuple[float, str]]
"""Gives the latency and the code of a request that is due at a time."""


def refusing(from_s: float, to_s: float, every: int = 1) -> Answer:
    return lambda due_s: (0.01, "DOWN" if from_s <= due_s < to_s and round(due_s * 20) % every == 0 else "")


def hanging(from_s: float, to_s: float) -> Answer:
    return lambda due_s: (to_s - due_s + 0.01 if from_s <= due_s < to_s else 0.01, "")


def played(ledger: Ledger, answer: Answer, *pauses_s: float) -> Iterator[float]:
    """Send 20 requests per second into the ledger, and yield at each of these times."""
    ledger.keeps_requests = True
    pending = sorted((step / 20 + answer(step / 20)[0], step / 20) for step in range(round(20 * pauses_s[-1])))
    for now_s in pauses_s:
        while pending and pending[0][0] <= now_s:
            ended_s, due_s = pending.pop(0)
            ledger.note(ended_s, ended_s - due_s, "GET", "look", answer(due_s)[1])
        ledger.users[""] = Users([Wait(due_s, now_s - due_s, "GET", "look") for _, due_s in pending if due_s < now_s])
        yield now_s


def lengthening_of(ledger: Ledger) -> Lengthening:
    return Lengthening(ledger.requests_since, lambda quiet: RunningTable(ledger).finished_row(quiet).normal)


@pytest.mark.parametrize("asked_s", [[30], range(10, 31, 2)], ids=["at the end", "all along"])
@pytest.mark.parametrize(
    ("answer", "later", "ends_s"),
    [
        (refusing(5.25, 7.9), [], 9),
        (refusing(15, 18), [], 9),
        (refusing(5.25, 14.5), [], 15),
        (refusing(5.25, 14.5, every=30), [], 14),
        (hanging(5.25, 14.5), [], 15),
        (refusing(5.25, 22), [START], 20),
        (hanging(5.25, 22), [START], 20),
        (refusing(5.25, math.inf), [], 30),
        (refusing(5.25, math.inf, every=2), [], 28),
    ],
)
def test_an_event_window_is_extended_until_the_outage_ends_or_the_next_event_begins(
    answer, later, ends_s, asked_s
) -> None:
    lengthening = lengthening_of(ledger := Ledger(0))
    for now_s in played(ledger, answer, *asked_s):
        begun = [window for window in later if window.from_s < now_s]
        quiet, kill, *others = lengthening.windows([QUIET, KILL, *begun], now_s)
    assert (quiet, kill.to_s, others) == (QUIET, ends_s, later)
    assert kill.lengthened_s == ends_s - KILL.to_s


@pytest.mark.parametrize(
    ("to_s", "later", "recovery_ms", "shown", "found"),
    [
        (14.5, [], 9_210, "9.21 s", "9.21s in event 1"),
        (22, [START], math.inf, "> 14.8 s", "over 14.8 s in event 1, when the next event came"),
        (math.inf, [], math.inf, "never", "endless in event 1"),
        (math.inf, [EventWindow("add", left_out="no joins")], math.inf, "never", "endless in event 1"),
    ],
)
def test_a_recovery_reads_never_only_if_the_test_ended_during_the_outage(to_s, later, recovery_ms, shown, found):
    [now_s] = played(ledger := Ledger(0), refusing(5.25, to_s), 30)
    rows = table.rows(ledger, [], lengthening_of(ledger).windows([QUIET, KILL, *later], now_s), KILL.from_s)
    quiet, kill, *_ = rows
    assert kill.recovery_ms == pytest.approx(recovery_ms)
    assert not any(row.failures for row in quiet.outside.values())
    text = "\n".join(event_table.lines(rows))
    assert f"  {shown}  " in text
    assert ("the next event came before the recovery from event 1" in text) is (START in later)
    (finding,) = requirement.judge(requirement.parse_requirement("recovery<2s"), ledger.window.latencies, now_s, rows)
    assert (finding.held, str(finding)) == (False, f"recovery<2s (was {found})")
    kept = event_documents.whole(1, kill, 0)
    assert (kept["recovery_ms"] == "never") is math.isinf(recovery_ms)
    assert event_documents.from_whole(kept).unrecovered_ms == kill.unrecovered_ms


def test_a_running_test_never_shows_a_recovery_as_never() -> None:
    ledger = Ledger(0)
    lengthening = lengthening_of(ledger)
    [now_s] = played(ledger, lambda due_s: (0.01 if due_s < 5.25 else 0.1, ""), 12.9)
    rows = RunningTable(ledger).rows(lengthening.windows([QUIET, KILL], now_s), now_s)
    text = "\n".join(event_table.lines(rows))
    assert (rows[1].recovery_ms, "  > " in text, "never" in text, "next event" in text) == (
        math.inf,
        True,
        False,
        False,
    )


def test_a_repeated_event_shows_the_least_that_its_median_recovery_can_be() -> None:
    windows = [EventWindow("kill", at_s, at_s, at_s + 4, number=1, repetition=at_s // 5) for at_s in (5, 10, 15)]
    rows = [EventResult(window, recovery_ms=ms) for window, ms in zip(windows, (10, math.inf, math.inf), strict=True)]
    _, kill = repetitions.summarised(table.with_unrecovered([EventResult(QUIET), *rows]))
    assert (kill.recovery_ms, kill.unrecovered_ms) == (math.inf, 4_000)


def test_an_extended_event_window_keeps_its_length_after_its_requests_are_aggregated() -> None:
    ledger = Ledger(0)
    running = RunningTable(ledger)
    lengthening = Lengthening(ledger.requests_since, lambda quiet: running.finished_row(quiet).normal)
    for now_s in played(ledger, refusing(5.25, 199.5), *range(20, 401, 20)):
        windows = lengthening.windows([QUIET, KILL], now_s)
        list(ledger.fold(now_s, windows))
    quiet, kill = table.rows(ledger, [], windows, KILL.from_s)
    assert (kill.window.to_s, kill.is_incomplete, kill.failures) == (200, False, ledger_failures(ledger))
    assert not quiet.outside[REST].failures


def ledger_failures(ledger: Ledger) -> dict[str, int]:
    return {code: count for (_, code), count in ledger.window.latencies.failures.items()}


@pytest.mark.parametrize("answer", [refusing(5.25, 25.25), hanging(5.25, 25.25)], ids=["refusals", "a hang"])
def test_the_live_event_table_shows_all_failures_and_the_growing_stall_during_an_outage(answer) -> None:
    running = RunningTable(ledger := Ledger(0))
    for now_s in played(ledger, answer, *range(10, 41, 2)):
        rows = running.rows([QUIET, KILL], now_s)
        assert sum(row.failures.total() for _, row in numbered(rows)) == sum(ledger_failures(ledger).values())
        assert rows[1].stall_ms == pytest.approx(1e3 * min(now_s - 5.25, 20.01))
        assert (rows[1].recovery_ms is None) is (now_s < 27)
        assert rows[1].is_unfinished, "this window is not lengthened, so it has no recovery"


def test_the_top_of_the_page_shows_the_stall_and_failures_of_a_lasting_event() -> None:
    [now_s] = played(ledger := Ledger(0), refusing(5.25, math.inf), 8.25)
    lasting = EventWindow("kill <n1>", 5, 5.25)
    markup = page.worst_event(RunningTable(ledger).rows([QUIET, lasting, EventWindow("heal")], now_s))
    assert "Event 1, kill &lt;n1&gt;:" in markup
    assert "stall 3.00 s, 60 failures so far" in markup
    assert 'href="#dkv-events"' in markup


def text_of(markup: str) -> str:
    return re.sub("<[^>]*>", "", markup)


def test_the_top_of_the_page_shows_an_outage_and_not_only_its_repair() -> None:
    [now_s] = played(ledger := Ledger(0), refusing(5.25, 22), 30)
    windows = lengthening_of(ledger).windows([QUIET, KILL, START], now_s)
    for rows in (RunningTable(ledger).rows(windows, now_s), table.rows(ledger, [], windows, KILL.from_s)):
        assert text_of(page.worst_event(rows)) == (
            "Worst: event 1, kill: stall 16.8 s, 315 failures "
            "Latest: event 2, start: stall 2.01 s, 20 failures Table of events"
        )


def test_the_top_of_the_page_shows_the_latest_event_once_if_it_is_the_worst() -> None:
    played_s = played(ledger := Ledger(0), lambda due_s: refusing(*((6, 7) if due_s < 10 else (21, 24)))(due_s), 30)
    rows = RunningTable(ledger).rows([QUIET, KILL, START], *played_s)
    assert text_of(page.worst_event(rows)) == (
        "Worst: event 2, start: stall 3.01 s, 60 failures Table of events (80 failures in all)"
    )


def test_an_event_with_a_failure_is_worse_than_one_with_a_longer_stall() -> None:
    failing = EventResult(KILL, stall_ms=20, failures=Counter(TIMEOUT=1))
    rows = [EventResult(QUIET), failing, EventResult(START, stall_ms=3_000)]
    assert text_of(page.worst_event(rows)).startswith("Worst: event 1, kill: stall 20.0 ms, 1 failure ")
