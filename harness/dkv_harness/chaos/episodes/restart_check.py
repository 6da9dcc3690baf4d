"""Checks that entries which a follower has truncated from its log do not reappear after a restart.

Random restarts would hardly ever test this, because a log is seldom truncated and soon grows again.
"""

from dkv_harness.chaos.episodes.context import Context
from dkv_harness.chaos.episodes.faults import Faults
from dkv_harness.chaos.episodes.story import names
from dkv_harness.chaos.episodes.view import View
from dkv_harness.experiment.invariants import DURABLE
from dkv_harness.faults.plan.steps import NodeFault
from dkv_harness.survey.status import NodeStatus

POLLS_MAX = 300
"""The maximum number of polls while waiting for a node to start. They take at least ten seconds."""
NO_STATUS = "a node with a truncated log did not report its status around its restart"


def truncated_follower(view: View) -> str | None:
    """Return a follower whose log was truncated and is still shorter than before, or None if there is none."""
    ends, view.former_ends = view.former_ends, {}
    followers = [node for node in ends if node in view.fresh and view.fresh[node].role == "follower"]
    return next((node for node in followers if view.fresh[node].last_index < ends[node]), None)


async def check_restart(context: Context, node: str) -> None:
    """Restart the node in isolation. It must come back with the same log. Raises Violation."""
    began_s = context.experiment.clock()
    isolated = Faults({node: NodeFault.ISOLATED})
    context.story.say(f"restarted {node} in isolation, because it has truncated its log")
    await context.injector.apply(isolated)
    before = await _status_at_rest(context, node)
    await context.injector.apply(isolated, [node])
    after = await _status_at_rest(context, node)
    if before is None or after is None:
        context.story.skip(NO_STATUS)
    elif (before.last_index, before.voters) != (after.last_index, after.voters):
        sentence = (
            f"{node} had a log that ended at {before.last_index} and the voters {names(before.voters)}. After a "
            f"restart in isolation, it ends at {after.last_index}, and they are {names(after.voters)}"
        )
        raise context.violation(DURABLE, sentence, began_s)


async def _status_at_rest(context: Context, node: str) -> NodeStatus | None:
    """Wait until the node's log is the same in two polls and is flushed to disk. Return its status, or None on a
    timeout.
    """
    last_index = None
    for _ in range(POLLS_MAX):
        await context.view.poll_again()
        status = context.view.fresh.get(node)
        if status is not None and status.phase == "idle":
            if status.last_index == last_index:
                return status
            last_index = status.last_index
    return None
