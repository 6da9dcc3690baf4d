"""A wait for a leader's answer ends when another node leads, and disturbs its task in no other way."""

import asyncio

import pytest

from dkv.cluster.leader_changes import CHECK_S, GRACE_S, LeaderChanges
from dkv.errors import LeadershipLost

pytestmark = pytest.mark.asyncio


def after_a_change():
    return LeaderChanges(lambda group: "n2")


async def test_waiting_for_the_leaders_reply_raises_leadership_lost_if_the_leader_changes():
    with pytest.raises(LeadershipLost, match="n1 was replaced"):
        await after_a_change().while_leading(1, "n1", asyncio.Event().wait())

    assert asyncio.current_task().cancelling() == 0


async def test_a_leader_change_does_not_interrupt_a_task_that_already_has_the_reply():
    answer = asyncio.get_running_loop().create_future()

    def leader_of(group):
        answer.set_result("done")
        return "n2"

    assert await LeaderChanges(leader_of).while_leading(1, "n1", answer) == "done"
    await asyncio.sleep(GRACE_S + CHECK_S)


async def test_a_task_cancellation_is_not_lost_if_it_coincides_with_a_leader_change():
    async def cancelled_twice():
        try:
            await asyncio.Event().wait()
        finally:
            waiting.cancel()

    waiting = asyncio.create_task(after_a_change().while_leading(1, "n1", cancelled_twice()))

    with pytest.raises(asyncio.CancelledError):
        await waiting
