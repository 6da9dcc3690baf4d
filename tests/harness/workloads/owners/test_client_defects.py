"""Which errors and results are a client's fault, and which are the testbed's or the machine's."""

import asyncio
import errno
from unittest.mock import AsyncMock, Mock

import pytest
from dkv_harness.systems.clients import dkv_defects
from dkv_harness.systems.clients.dkv_default_clients import DefaultClient
from dkv_harness.workloads.owners.model.promises import Broken, CallPromise, Promise, ServicePromise
from dkv_harness.workloads.owners.model.timeline import Timeline
from dkv_harness.workloads.owners.scripts.either_client import EitherClient
from dkv_harness.workloads.owners.scripts.script import Script
from dkv_harness.workloads.owners.watcher import Watcher
from dkv_harness.workloads.unexpected import rejection

from dkv.client import Client, Row
from dkv.errors import NoLeader
from tests.harness.workloads.owners.sessions import session_with


class Raising(Client):
    def __init__(self):
        pass

    def get(self, error):
        raise error

    def wrapped(*arguments):
        raise arguments[1]

    def calling_back(self, callback):
        callback(None)


def raised_by(call, *arguments):
    with pytest.raises(BaseException) as raised:
        call(*arguments)
    return raised.value


@pytest.mark.parametrize("method", ["get", "wrapped"])
@pytest.mark.parametrize(
    ("error", "is_wrong"),
    [
        (KeyError("k"), True),
        (TimeoutError(), True),
        (ConnectionResetError(errno.ECONNRESET, ""), True),
        (RuntimeError("no loop"), True),
        (NoLeader(""), False),
        (asyncio.CancelledError(), False),
        (MemoryError(), False),
        (OSError(errno.EMFILE, ""), False),
        (RuntimeError("can't start new thread"), False),
    ],
)
def test_a_client_may_raise_only_dkvs_errors_and_those_of_an_exhausted_machine(method, error, is_wrong):
    raised = raised_by(getattr(Raising(), method), error.with_traceback(None))
    check = dkv_defects.violation_of(BaseExceptionGroup("", [ValueError(), BaseExceptionGroup("", [raised])]))
    assert (check and check.sentence) == (
        f"Raising.{method} raised {error!r}, which is no DkvError" if is_wrong else None
    )


@pytest.mark.parametrize(
    "call",
    [lambda: rejection(None), lambda: Raising().get(), lambda: Raising().calling_back(dkv_defects._first_argument)],
)
def test_a_bug_of_the_testbed_is_not_blamed_on_the_client(call):
    assert dkv_defects.violation_of(raised_by(call)) is None


@pytest.mark.parametrize(
    ("method", "right", "wrong"),
    [
        ("get", [None, "", b""], [0, Row("", 1, 1, None)]),
        ("set", [7], [None, "7"]),
        ("delete", [True, False], [None, 1]),
        ("wait", [None, Row("", 1, 1, None)], ["value"]),
        ("batch", [[], [NoLeader("")]], [None, [None]]),
        ("unlisted", [None, 1], []),
    ],
)
def test_a_client_returns_the_types_of_its_manual(method, right, wrong):
    for result in right:
        dkv_defects.check_result(method, result)
    for result in wrong:
        check = dkv_defects.violation_of(raised_by(dkv_defects.check_result, method, result))
        assert check.sentence == f"a client's {method} returned {result!r}"


@pytest.mark.asyncio
async def test_a_script_reports_a_clients_foreign_error():
    async def steps(_):
        async with asyncio.TaskGroup():
            Raising().get(KeyError("k"))

    session = session_with(Mock())
    await Script(session, Mock()).perform(steps)
    assert session.shared.report.call_args.args[0].promise is CallPromise.RESULTS


@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("item", "promise"), [(StopAsyncIteration, Promise.WATCHES), ("no event", CallPromise.RESULTS)]
)
async def test_an_owners_watch_that_ends_without_an_error_is_a_violation(item, promise):
    session = session_with(Mock())
    client = Mock(watch=lambda *_: Mock(__anext__=AsyncMock(side_effect=[item]), aclose=AsyncMock()))
    watcher = Watcher(session, Timeline(session.shared.tally), client, "own/", "steady", is_key=False)
    with session.reporting():
        await watcher.follow(None)
    assert session.shared.report.call_args.args[0].promise is promise


@pytest.mark.asyncio
async def test_a_blocking_watch_that_ends_without_an_error_is_a_violation():
    with pytest.raises(Broken, match="ended without an error") as raised:
        await EitherClient(Raising()).next_event(iter(()))
    assert raised.value.promise is ServicePromise.WATCH_CATCHES_UP


@pytest.mark.asyncio
async def test_a_scan_that_yields_no_item_is_a_violation():
    client = EitherClient(Raising())
    with pytest.raises(dkv_defects.WrongResult, match="next returned 7"):
        await client.take(iter(["key", 7]), 2)
    await client.close()


@pytest.mark.asyncio
async def test_the_workload_client_judges_results_too():
    shared = Mock(asynchronous=Mock(get_row=AsyncMock(return_value="no row")))
    with pytest.raises(dkv_defects.WrongResult, match="get_row returned 'no row'"):
        await DefaultClient(shared, blocks=False).read("key")
