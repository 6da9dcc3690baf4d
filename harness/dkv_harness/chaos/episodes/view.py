"""``View`` holds the nodes' latest statuses for the episodes.

It polls through the run's observer, which also records and checks each status.
"""

import asyncio

import msgspec

from dkv_harness.chaos.episodes.story import States
from dkv_harness.experiment.experiment import Experiment
from dkv_harness.survey.status import NodeStatus
from dkv_harness.survey.survey import State

POLL_S = 0.03
"""The pause between two polls of the nodes. It is about as long as one stage of a Raft activity such as an election."""


class View:
    """The latest known status of each node, as the episodes see it.

    ``fresh`` has the statuses from the last poll, for the nodes that answered it. ``known`` has each node's latest
    status, however old. ``dead`` are the nodes without a process, and ``gone`` are those of them that exited after
    leaving the cluster. If a node's log was seen to get shorter, ``former_ends`` has the index at which it ended
    before.
    """

    def __init__(self, experiment: Experiment) -> None:
        self._experiment = experiment
        self.fresh: dict[str, NodeStatus] = {}
        self.known: dict[str, NodeStatus] = {}
        self.dead: set[str] = set()
        self.gone: set[str] = set()
        self.former_ends: dict[str, int] = {}
        self.states = States()

    @property
    def nodes(self) -> list[str]:
        """The nodes that run, or can be started again."""
        return [node for node in self._experiment.target.system.nodes if node not in self.gone]

    async def poll(self) -> None:
        for sample in await self._experiment.observer.poll(digests=False):
            self.states.feed(sample)
        survey = self._experiment.world.survey
        self.fresh = {node: self._completed(status) for node, status in survey.statuses.items()}
        for node, status in self.fresh.items():
            if status.last_index < self.known.get(node, status).last_index:
                self.former_ends[node] = self.known[node].last_index
        ended = [member for member in survey.members if member.state not in (State.RUNNING, State.PAUSED)]
        self.dead = {member.name for member in ended}
        self.gone = {member.name for member in ended if member.exit_code == 0} & self._experiment.world.leaving
        nodes = self.nodes
        self.known = {node: status for node, status in (self.known | self.fresh).items() if node in nodes}

    async def poll_again(self, waited_s: float = 0.0) -> None:
        """Sleep briefly, and poll the nodes again.

        The sleep grows with ``waited_s``, the time that the caller has already waited, to leave CPU time to the nodes.
        """
        await asyncio.sleep(POLL_S + waited_s / 20)
        await self.poll()

    def leader(self, among: list[str]) -> str | None:
        """Return the one of these nodes that leads in the highest term."""
        leaders = [node for node in among if node in self.fresh and self.fresh[node].role == "leader"]
        return max(leaders, key=lambda node: self.fresh[node].term, default=None)

    def _completed(self, status: NodeStatus) -> NodeStatus:
        """Return ``status`` with the voters and the last log index filled in, if the system is not dkv.

        Other stores report neither of the two, and their voters never change.
        """
        if not self._experiment.world.survey.is_adapted:
            return status
        return msgspec.structs.replace(status, voters=tuple(self.nodes), last_index=status.commit_index)
