"""Which operations an owner's violation shows."""

from unittest.mock import AsyncMock, MagicMock, Mock

import pytest
from dkv_harness.workloads.owners.model.notes import Note, shown
from dkv_harness.workloads.owners.model.operations import Answer, Batch, Command, Result
from dkv_harness.workloads.owners.model.promises import Broken, Tally
from dkv_harness.workloads.owners.model.timeline import Timeline
from dkv_harness.workloads.owners.model.writes import judge_repetition
from dkv_harness.workloads.owners.reader import Reader
from dkv_harness.workloads.owners.watcher import Watcher
from dkv_harness.workloads.owners.wire import Response, request

from dkv.client import WatchEvent
from tests.harness.workloads.owners.sessions import session_with

WRITE = Note(0, 1, f'n1 POST / {"x" * 400} "own/k" {"x" * 400}', "y" * 400, "id")


def test_only_operations_on_the_violated_key_are_shown_without_truncation():
    assert "x … x" not in shown([WRITE], (), "own/k", "own/")[0]
    assert "x … x" in shown([WRITE], (), "own/other", "own/")[0]


def test_a_report_shows_the_first_attempt_of_a_write_and_marks_the_retries_as_the_same_id():
    retries = [WRITE._replace(sent_s=time_s, ended_s=time_s + 1) for time_s in range(1, 40)]
    first, *_, last = shown([WRITE, *retries], (), "own/k", "own/")
    assert first.startswith("  0.000 to 1.000 s  n1")
    assert last.startswith("  39.000 to 40.000 s  (same id as at 0.000 s) n1")


def test_differing_answers_to_a_retried_batch_are_reported_with_the_affected_command():
    batch = Batch([Command("get", "a"), Command("get", "b")])
    answers = [Answer([Result(False), Result(True, revision)]) for revision in (5, 6)]
    with pytest.raises(Broken, match=r"broken: Command\(cmd='get', key='b'\) got Result\(found=True, revision=5\), "):
        judge_repetition(Tally(), batch, *answers)


@pytest.mark.asyncio
async def test_a_violation_found_long_after_a_scan_still_shows_all_pages_of_the_scan():
    pages = [{"items": [], "next": "more"}, {"items": [{"key": "own/k", "val": "v", "revision": 7}], "next": None}]
    session = session_with(Mock(side_effect=[Response(200, body) for body in [*pages, *[{}] * 20]]))
    timeline = Timeline(session.shared.tally)
    timeline.open()
    await Reader(session, timeline, Mock()).scan_strongly()
    for _ in range(20):
        await session.send(request("GET", "/later"))
    with session.reporting():
        timeline.settle()
    first, second = session.shared.report.call_args.args[2]
    assert "prefix=…/" in first
    assert second.startswith(">")
    assert "token=more" in second


@pytest.mark.asyncio
async def test_the_report_of_a_wrong_watch_event_shows_where_the_watch_started():
    session = session_with(lambda _: Response(200, {"items": [], "next": None, "token": "cursor"}))
    events = MagicMock(aclose=AsyncMock())
    events.__anext__ = AsyncMock(return_value=Mock(WatchEvent, kind="expire", key="own/k", val=None, revision=9))
    client = Mock(watch=Mock(return_value=events))
    watcher = Watcher(session, Timeline(session.shared.tally), client, "own/", "late", is_key=False)
    await watcher.open(by_scan=True)
    for _ in range(20):
        await session.send(request("GET", "/later"))
    with session.reporting():
        await watcher.follow(None)
    scan, start, *_, event = session.shared.report.call_args.args[2]
    assert "'token': 'cursor'" in scan
    assert start.endswith("late watch …/ → starts at the cursor of a scan")
    assert event.startswith(">")
    assert "kind='expire'" in event
