"""The checker's own process takes a history that is larger than a pipe, and tells a violation before the end."""

import asyncio

import pytest
from dkv_harness.experiment.online_checker import SubprocessChecker
from dkv_harness.history.events import Event, EventType, Header
from dkv_harness.history.records import Validity


@pytest.mark.slow
@pytest.mark.asyncio
@pytest.mark.parametrize(("read", "validity"), [("v2999", Validity.VALID), ("v7", Validity.INVALID)])
async def test_the_checker_subprocess_judges_every_event_of_a_large_history(read: str, validity: Validity) -> None:
    checker = SubprocessChecker()
    operations = [*(("write", f"v{number}", f"v{number}") for number in range(3000)), ("read", None, read)]
    for at_s, (f, sent, got) in enumerate(operations):
        checker.feed(Event(type=EventType.INVOKE, process=0, f=f, key="k", value=sent, time_s=at_s))
        checker.feed(Event(type=EventType.OK, process=0, f=f, key="k", value=got, time_s=at_s + 0.5))
    running = asyncio.create_task(checker.run(Header(workload="register")))
    if validity is Validity.INVALID:
        await checker.violated.wait()
    (check,) = await checker.finish()
    await running
    assert (check.validity, checker.report.judged) == (validity, 2 * len(operations))
