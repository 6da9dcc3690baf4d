"""A wait for a leader's answer ends when another node leads, and disturbs its task in no other way."""

import asyncio

import pytest

from dkv.cluster.leader_changes import CHECK_S, GRACE_S, LeaderChanges
from dkv.errors import LeadershipLost

pytestmark = pytest.mark.asyncio


def after_a_change():
    return LeaderChanges(lambda group: "n2")


async def test_a_replaced_leader_ends_the_wait_and_leaves_the_task_uncancelled():
    with pytest.raises(LeadershipLost, match="n1 was replaced"):
        await after_a_change().while_leading(1, "n1", asyncio.Event().wait())

    assert asyncio.current_task().cancelling() == 0


async def test_a_reply_that_arrives_before_the_leader_change_causes_no_later_interrupt():
    answer = asyncio.get_running_loop().create_future()

    def leader_of(group):
        answer.set_result("done")
        return "n2"

    assert await LeaderChanges(leader_of).while_leading(1, "n1", answer) == "done"
    await asyncio.sleep(GRACE_S + CHECK_S)


async def test_a_cancellation_together_with_the_interrupt_is_not_swallowed():
    async def cancelled_twice():
        try:
            await asyncio.Event().wait()
        finally:
            waiting.cancel()

    waiting = asyncio.create_task(after_a_change().while_leading(1, "n1", cancelled_twice()))

    with pytest.raises(asyncio.CancelledError):
        await waiting
