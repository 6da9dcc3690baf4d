"""The script for batches over several groups, against a store in which one key may lag."""

import asyncio
import json
from unittest.mock import Mock
from urllib.parse import urlsplit

import pytest
from dkv_harness.workloads.owners.model.promises import Promise
from dkv_harness.workloads.owners.scripts.script import Script
from dkv_harness.workloads.owners.scripts.transactions import atomic_visibility
from dkv_harness.workloads.owners.wire import Response

from tests.harness.workloads.owners.sessions import session_with

pytestmark = pytest.mark.asyncio


async def performed(*, lags):
    """Return what the session shared. With ``lags``, a batch's first key is written only when the batch returns."""
    values = {}

    async def exchange(request, node, timeout_s):
        await asyncio.sleep(0)
        if request.method == "GET":
            value = values.get(urlsplit(request.path).path.removeprefix("/v1/kv/"))
            return Response(200, {"val": value}) if value else Response(404, {"code": "KEY_NOT_FOUND"})
        batch = [(each["key"], each["val"]) for each in json.loads(request.body)]
        values.update(batch[lags:])
        for _ in range(5):
            await asyncio.sleep(0)
        values.update(batch)
        return Response(200, {})

    session = session_with(Mock())
    session.shared.caller._exchange = exchange
    with session.reporting():
        await atomic_visibility(Script(session, Mock()))
    return session.shared


async def test_atomically_visible_batches_cause_no_violation():
    shared = await performed(lags=False)
    assert shared.tally.counts[Promise.ATOMIC_VISIBILITY] > 0
    shared.report.assert_not_called()


async def test_a_partly_visible_batch_is_reported_as_an_atomicity_violation():
    shared = await performed(lags=True)
    assert shared.report.call_args.args[0].promise is Promise.ATOMIC_VISIBILITY
