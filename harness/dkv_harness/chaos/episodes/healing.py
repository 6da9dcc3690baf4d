"""``Healing`` ends an episode: it heals all faults, and brings the cluster back to its size, as an operator would.

So every episode begins alike, and a failing one can be run alone.
"""

from dkv_harness.chaos.episodes.context import CHANGE_S, Context
from dkv_harness.chaos.episodes.faults import Faults
from dkv_harness.survey.status import NodeStatus

UNSETTLED = "the healed cluster did not come to rest, which ended the episodes"
BOUNDS = 2
"""The time limit for healing the cluster after an episode, as a multiple of the time limit for a recovery.

Healing gets more time because it may have to remove one node and add another.
"""


class Healing:
    def __init__(self, context: Context) -> None:
        self._context = context
        self._view = context.view
        self._world = context.experiment.world
        self._last_index: int | None = None
        """The log index that all nodes must apply before the cluster counts as healed.

        It is fixed once and not updated, because under load the nodes never all reach the newest index.
        """

    async def run(self) -> bool:
        """Heal the cluster, and return whether it became stable in time. If not, the run's final checks judge it."""
        context = self._context
        clock = context.experiment.clock
        began_s = clock()
        await context.injector.apply(Faults())
        await self._view.poll()
        while not await self._advance():
            if clock() > began_s + BOUNDS * context.bound_s:
                context.story.skip(UNSETTLED)
                context.show()
                return False
            await self._view.poll_again(clock() - began_s)
        return True

    async def _advance(self) -> bool:
        """Make the next change that healing needs, if one is due. Return whether the cluster is fully healed."""
        view = self._view
        await self._context.injector.start_dead()
        leader = view.leader(view.nodes)
        if leader is None:
            return False
        status = view.fresh[leader]
        size = self._context.experiment.plan.nodes
        if unfinished := self._unfinished_removals(status):
            await self._remove(unfinished[0], leader)
        elif not view.fresh.keys() == set(status.voters) == set(view.nodes):
            return False
        elif len(status.voters) > size:
            await self._remove(next(node for node in view.nodes if node != leader), leader)
        elif len(status.voters) < size:
            await self._add()
        else:
            return self._have_caught_up(status)
        return False

    def _unfinished_removals(self, leader: NodeStatus) -> list[str]:
        """Return the nodes whose removal was requested, and has to be completed before the cluster counts as healed.

        A node that is still a voter can normally just stay. In a sharded cluster it is included anyway, because after a
        failed removal the cluster gives that node no replicas for a minute.
        """
        asked = [node for node in self._world.system.nodes if node in self._world.leaving]
        return [node for node in asked if node not in leader.voters or len(leader.groups) > 1]

    def _have_caught_up(self, leader: NodeStatus) -> bool:
        if not self._context.experiment.target.log_indexes:
            return True
        if self._last_index is None:
            self._last_index = leader.last_index
        statuses = self._view.fresh.values()
        has_applied = all(status.applied_index >= self._last_index for status in statuses)
        if not has_applied and leader.last_index < self._last_index:  # A new leader has a shorter log.
            self._last_index = None
        return has_applied

    async def _remove(self, node: str, leader: str) -> None:
        """Ask the cluster to remove ``node``. If it refuses, the caller retries after the next poll."""
        self._world.leaving.add(node)
        system = self._context.dkv
        if node == leader:
            await system.ask_leave(node, CHANGE_S)
        elif await system.ask_removal(leader, node, CHANGE_S):
            await system.forget(node)
            self._context.story.say(f"removed {node}")

    async def _add(self) -> None:
        node = await self._context.dkv.start_joiner()
        self._context.story.say(f"added {node}")
        await self._context.injector.started([node])
