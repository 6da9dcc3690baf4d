"""Which errors and results are a client's fault, and which are the testbed's or the machine's."""

import asyncio
import errno
from unittest.mock import AsyncMock, Mock

import pytest
from dkv_harness.workloads import client_defects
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
    check = client_defects.wrong_error(BaseExceptionGroup("", [ValueError(), BaseExceptionGroup("", [raised])]))
    assert (check and check.sentence) == (
        f"Raising.{method} raised {error!r}, which is no DkvError" if is_wrong else None
    )


@pytest.mark.parametrize(
    "call",
    [lambda: rejection(None), lambda: Raising().get(), lambda: Raising().calling_back(client_defects._first_argument)],
)
def test_a_bug_of_the_testbed_is_not_blamed_on_the_client(call):
    assert client_defects.wrong_error(raised_by(call)) is None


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
    assert [result for result in (*right, *wrong) if client_defects.wrong_result(method, result)] == wrong


@pytest.mark.asyncio
async def test_a_script_reports_a_clients_foreign_error():
    async def steps(_):
        async with asyncio.TaskGroup():
            Raising().get(KeyError("k"))

    session = session_with(Mock())
    await Script(session, Mock()).perform(steps)
    assert session.shared.report.call_args.args[0].promise is CallPromise.ERRORS


@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("item", "promise"), [(StopAsyncIteration, Promise.WATCHES), ("no event", CallPromise.RESULTS)]
)
async def test_an_owners_watch_that_ends_without_an_error_is_a_violation(item, promise):
    session = session_with(Mock())
    client = Mock(watch=lambda *_: Mock(__anext__=AsyncMock(side_effect=[item]), aclose=AsyncMock()))
    watcher = Watcher(session, Timeline(session.shared.tally), client, "own/", "steady", is_key=False)
    with pytest.raises(Broken) as raised:
        await watcher.follow(None)
    assert raised.value.promise is promise


@pytest.mark.asyncio
async def test_a_blocking_watch_that_ends_without_an_error_is_a_violation():
    with pytest.raises(Broken, match="ended without an error") as raised:
        await EitherClient(Raising()).next_event(iter(()))
    assert raised.value.promise is ServicePromise.WATCH_CATCHES_UP
