"""What owners and scripts make of refusals, doubt and slowness."""

import math
from contextlib import nullcontext
from dataclasses import replace
from unittest.mock import AsyncMock, Mock

import pytest
from dkv_harness.errors import HarnessError
from dkv_harness.workloads.owners import restores
from dkv_harness.workloads.owners.caller import NO_REPLY, NOT_SENT
from dkv_harness.workloads.owners.model.operations import Command
from dkv_harness.workloads.owners.model.promises import Broken, Promise
from dkv_harness.workloads.owners.model.timeline import Timeline
from dkv_harness.workloads.owners.owner import Owner
from dkv_harness.workloads.owners.scripts import clients, tokens
from dkv_harness.workloads.owners.scripts.script import Inconclusive, Script
from dkv_harness.workloads.owners.wire import Response, request
from dkv_harness.workloads.owners.writer import Unsettled, Writer

from dkv.errors import BadRequest, Forbidden, NoLeader
from tests.harness.workloads.owners.sessions import session_with

pytestmark = pytest.mark.asyncio

DONE = Response(200, {"val": "1", "revision": 5, "found": False})
FORGOTTEN = Response(410, {"code": "MARK_EXPIRED", "outcome": "unknown"})


async def write(node: Mock, *, has_ids: bool = True) -> Timeline:
    session = session_with(node)
    timeline = Timeline(session.shared.tally)
    await Writer(session, timeline, has_ids=has_ids).write(Command("set", "key", "1"))
    return timeline


async def test_a_refused_write_is_treated_as_not_applied() -> None:
    assert (await write(Mock(side_effect=[NOT_SENT, DONE]))).row("key") is None


async def test_an_uncertain_write_is_retried_with_the_same_id_until_it_is_answered() -> None:
    node = Mock(side_effect=[NO_REPLY, NOT_SENT, DONE])
    assert (await write(node)).row("key").revision == 5
    assert len({call.args[0].headers["Idempotency-Key"] for call in node.call_args_list}) == 1


@pytest.mark.parametrize(("responses", "has_ids"), [([NO_REPLY], False), ([FORGOTTEN], True), ([NO_REPLY] * 99, True)])
async def test_a_writer_gives_up_if_the_outcome_of_its_write_cannot_be_determined(
    responses: list[Response], has_ids: bool
) -> None:
    with pytest.raises(Unsettled):
        await write(Mock(side_effect=[*responses, DONE]), has_ids=has_ids)


@pytest.mark.parametrize(
    ("error", "reason"),
    [(Inconclusive(), "too slow or unanswered"), (NoLeader(""), "outage"), (Forbidden(""), "FORBIDDEN")],
)
async def test_a_script_that_an_error_ends_is_counted_by_the_reason(error, reason) -> None:
    session = session_with(Mock())
    await Script(session, Mock()).perform(AsyncMock(side_effect=error))
    assert session.shared.tally.inconclusive == {reason: 1}
    session.shared.report.assert_not_called()


@pytest.mark.parametrize(
    "error",
    [BadRequest("no"), ExceptionGroup("", [Inconclusive(), NoLeader(""), ExceptionGroup("", [BadRequest("")])])],
)
async def test_a_script_whose_valid_call_is_rejected_is_a_violation(error) -> None:
    session = session_with(Mock())
    await Script(session, Mock()).perform(AsyncMock(side_effect=error))
    assert session.shared.report.call_args.args[0].promise is Promise.REQUESTS
    assert not session.shared.tally.inconclusive


@pytest.mark.parametrize(
    ("code", "counted"),
    [("COMPACTED", 1), ("INTERNAL", 1), ("NO_LEADER", 0), ("KEY_NOT_FOUND", 0), ("WAIT_TIMEOUT", 0)],
)
async def test_a_reply_that_is_neither_a_result_nor_an_outage_is_counted(code, counted) -> None:
    session = session_with(lambda _: Response(409, {"code": code, "outcome": "not_applied"}))
    await session.send_valid(request("GET", "/v1/kv/key"))
    assert session.shared.tally.inconclusive.total() == counted


@pytest.mark.parametrize(("told", "end"), [([], Inconclusive), (["one"], Inconclusive), (["two"], Broken)])
async def test_a_watch_that_lacks_an_event_does_not_pass_the_script_of_calls(told, end) -> None:
    client = Mock(
        watching=lambda **_: nullcontext(),
        call=AsyncMock(side_effect=[1, "one", 2, True]),
        take=AsyncMock(return_value=[Mock(val=value) for value in told]),
    )
    with pytest.raises(end):
        await clients.calls(Script(session_with(Mock()), Mock(clients=[client])))


async def test_a_script_is_inconclusive_after_a_write_with_an_unknown_outcome() -> None:
    with pytest.raises(Inconclusive):
        await Script(session_with(Mock(side_effect=[NO_REPLY, DONE])), Mock()).set("key", "1")


@pytest.mark.parametrize(
    ("until_s", "clocks_right_until_s", "end"),
    [(9, math.inf, Broken), (0, math.inf, Inconclusive), (9, 0, Inconclusive)],
)
async def test_a_failed_expectation_is_inconclusive_if_the_script_ran_past_its_time_limit(
    until_s, clocks_right_until_s, end
) -> None:
    script = Script(session_with(Mock(), clocks_right_until_s), Mock())
    script.rely_on_time(until_s)
    with pytest.raises(end):
        script.expect(Promise.LOCK_HOLDER, "the holder", "bob", "ann")


async def test_a_script_past_its_time_limit_stays_inconclusive_after_waiting_for_a_token_change(monkeypatch) -> None:
    monkeypatch.setattr(tokens, "SHARDED_CHANGE_S", 0)
    session = session_with(Mock())
    session.shared = replace(session.shared, is_sharded=True)
    script = Script(session, Mock())
    script.rely_on_time(1)
    await tokens.Bearer(script).wait_changed("is revoked")
    with pytest.raises(Inconclusive):
        script.expect_that(Promise.TOKEN_REVOCATION, False, "it got the lock, which may have expired before")


async def test_a_violation_report_lists_the_latest_operations_and_earlier_ones_on_the_same_key() -> None:
    session = session_with(lambda _: DONE)
    for number in range(30):
        await session.send(request("GET", f"/v1/kv/own/{number}", headers={"Authorization": "secret"}))
    with session.reporting():
        raise Broken(Promise.READS, "a read shows 'own/1' as missing")
    _, key, lines = session.shared.report.call_args.args
    assert key == "own/1"
    assert [int(line.split("…/")[1].split()[0]) for line in lines] == [1, *range(22, 30)]
    assert "secret" not in str(lines)


@pytest.mark.parametrize(("timeouts", "end"), [(3, Broken), (restores.SCANS_MAX, HarnessError)])
async def test_the_restore_check_rejects_an_empty_backup_even_if_scans_time_out(timeouts, end, monkeypatch) -> None:
    monkeypatch.setattr(restores, "SCAN_PAUSE_S", 0)
    empty = Response(200, {"items": [], "next": None})
    session = session_with(Mock(side_effect=[DONE, *[NO_REPLY] * timeouts, empty]))
    owner = Owner(session, Mock(), has_ids=False, has_bulk=False)
    await owner.writer.write(Command("set", "own/key", "1"))
    with pytest.raises(end):
        await restores.check_keys(owner, session, began_s=100, ended_s=101)
