"""The manual's ``lead`` runs as it is printed: its work ends with the lock, and its lock with the work."""

import asyncio
import re

import pytest

from dkv.client import AsyncClient
from tests.paths import DOCS
from tests.system.processes import PATIENCE_S

pytestmark = [pytest.mark.slow, pytest.mark.asyncio]

BLOCKS = re.findall(r"```python\n(.*?)```", (DOCS / "python-client.md").read_text(), re.DOTALL)
[CODE] = [block for block in BLOCKS if "async def lead" in block]


def lead_with(work):
    names = {"asyncio": asyncio, "AsyncClient": AsyncClient, "work_of_the_test": work}
    exec(CODE.replace("asyncio.sleep(3600)", "work_of_the_test()"), names)
    return names["lead"]


async def test_the_leader_election_example_stops_its_work_when_the_lock_is_lost(start, capsys):
    steps = []

    async def finish():
        steps.append("finished")

    async def lose_the_lock():
        try:
            await client.unlock("scheduler")
            await asyncio.Event().wait()
        finally:
            steps.append("stopped")

    async with AsyncClient(start("n1").ready["rest"], PATIENCE_S) as client, asyncio.timeout(2 * PATIENCE_S):
        await lead_with(finish)(client)
        assert (steps, capsys.readouterr().out) == (["finished"], "")
        await lead_with(lose_the_lock)(client)
        assert steps == ["finished", "stopped"]
        assert "the lock is lost" in capsys.readouterr().out
