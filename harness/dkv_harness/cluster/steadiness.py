"""The last step of starting a cluster: waits until no election, transfer or reconnection is running or imminent.

Without this wait, a ``status`` right after ``up`` could report the cluster as unhealthy.
"""

from collections.abc import Sequence

from dkv_harness.cluster.cluster import Cluster
from dkv_harness.cluster.verbs import moves
from dkv_harness.runtime.awake_clock import AwakeClock
from dkv_harness.survey.catch_up_deadline import CatchUpDeadline
from dkv_harness.survey.status import LINK_DOWN, NO_LEADER, NO_VOTE
from dkv_harness.survey.survey import Survey

TIMEOUT_S = 15.0
REBALANCING_S = 1.5
"""How long the group leaders of a restarted sharded cluster must stay unchanged before it counts as stable.

After a restart, elections place the leaders at random, but the stored shard table still says that they are balanced.
This wait gives the balancer time to notice: it polls every 0.5 s, and waits up to 0.5 s for the nodes' reports.
"""
TRANSIENT_TROUBLES = frozenset({NO_LEADER, "group_no_leader", NO_VOTE, LINK_DOWN, "snapshot", "lag"})
"""The health problems that are normal while a cluster starts. The start waits until they are gone.

It does not wait for other problems, such as a nearly full disk, because those would not go away.
"""


def wait(cluster: Cluster, names: Sequence[str], *, is_resumed: bool) -> None:
    """Wait until no election, leadership transfer or reconnection is under way among the named nodes.

    Raises the same errors as ``Cluster.wait``.
    """
    steadiness = Steadiness(is_resumed=is_resumed)
    clock = AwakeClock()
    deadline = CatchUpDeadline(TIMEOUT_S)
    cluster.wait_until(lambda survey: steadiness.is_reached(survey, clock()), deadline, "steady leaders", names)


class Steadiness:
    """Decides from successive status polls whether a starting cluster has become stable. No I/O.

    ``is_resumed`` says that the cluster started from stored data.
    """

    def __init__(self, *, is_resumed: bool) -> None:
        self._is_resumed = is_resumed
        self._leaders: dict[int, str | None] | None = None
        """The leader of each Raft group. None while the cluster is starting.

        These leaders have not changed since the time ``_since``.
        """
        self._since = 0.0

    def is_reached(self, survey: Survey, now: float) -> bool:
        if _is_starting(survey):
            self._leaders = None
            return False
        if survey.group_leaders != self._leaders:
            self._leaders = survey.group_leaders
            self._since = now
        may_rebalance = self._is_resumed and bool(survey.groups)
        return not may_rebalance or now - self._since >= REBALANCING_S


def _is_starting(survey: Survey) -> bool:
    if survey.leader is None or len(survey.statuses) < len(survey.members) or not moves.is_settled(survey):
        return True
    return any(trouble.code in TRANSIENT_TROUBLES for _, trouble in survey.troubles)
